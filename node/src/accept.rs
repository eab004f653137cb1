//! The accept loop of a shard's listeners.

use crate::task;
use glommio::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Connections that one listener of a shard serves at once. Further ones wait in the kernel's backlog.
const CONNECTIONS_MAX: usize = 4_096;
/// Pause after a failed accept, which usually means that descriptors are used up.
const PAUSE: Duration = Duration::from_millis(50);

/// Serves each connection in a task of its own, until this future is dropped. A connection counts while its permit lives.
pub(crate) async fn each<F: Future<Output = ()> + 'static>(
    listener: TcpListener,
    serve: impl Fn(TcpStream, OwnedSemaphorePermit) -> F,
) {
    let room = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut refused = 0u64;
    while let Ok(permit) = room.clone().acquire_owned().await {
        match listener.accept().await {
            Ok(stream) if crate::process::files::is_reserved(&stream) => {
                refused += 1;
                if refused.is_power_of_two() {
                    tracing::warn!(
                        refused,
                        "connections are refused near the limit of open files; raise LimitNOFILE (ulimit -n)"
                    );
                }
            }
            Ok(stream) => task::spawn("a connection", serve(stream, permit)),
            Err(error) => {
                tracing::warn!(%error, "a connection could not be accepted");
                glommio::timer::sleep(PAUSE).await;
            }
        }
    }
}
