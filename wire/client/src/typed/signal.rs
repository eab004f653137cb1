//! The signals with which a service manager or a terminal stops a worker.

use std::io;

/// A future that completes at the first SIGINT or SIGTERM, for [`Worker::run`](crate::Worker::run).
///
/// From this call on, those signals no longer end the process, so the program must end by itself.
///
/// ```no_run
/// # async fn example() -> anyhow::Result<()> {
/// let stop = narad_client::shutdown_signal()?;
/// stop.await;
/// # Ok(()) }
/// ```
///
/// # Errors
/// The system has refused the signal handlers.
///
/// # Panics
/// Outside a tokio runtime with I/O enabled.
pub fn shutdown_signal() -> io::Result<impl Future<Output = ()> + Send + 'static> {
    #[cfg(unix)]
    let (mut interrupt, mut terminate) = {
        use tokio::signal::unix::{SignalKind, signal};
        let interrupt = signal(SignalKind::interrupt())?;
        (interrupt, signal(SignalKind::terminate())?)
    };
    #[cfg(windows)]
    let (mut interrupt, mut terminate) = {
        let interrupt = tokio::signal::windows::ctrl_c()?;
        (interrupt, tokio::signal::windows::ctrl_break()?)
    };

    Ok(async move {
        let interrupted = std::pin::pin!(interrupt.recv());
        futures::future::select(interrupted, std::pin::pin!(terminate.recv())).await;
    })
}
