//! A pending request keeps a bounded number of its task's wakers.
//!
//! glommio 0.9 keeps one more waker for each poll of a pending request, and panics when a task has
//! 32,767. A `join` or `select` polls all its futures whenever one is woken, so a stalled disk
//! beside a busy socket would get there within seconds.
//!
//! Invariants: every request of a file, a blocking thread or a listener is awaited through this
//! module, unless it has a task of its own. Timers, locks, and reads and writes of sockets keep one
//! waker, and need nothing.

use futures::channel::oneshot;
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;

/// Nearly every request ends within so many polls, and then costs no allocation.
const DIRECT_POLLS: u32 = 8;

/// Awaits a request. After a few polls it is polled only when it has woken its task itself.
pub async fn bounded<F: Future>(request: F) -> F::Output {
    let mut request = pin!(request);
    let mut polls = 0;
    let direct = poll_fn(|cx| {
        polls += 1;
        match polls > DIRECT_POLLS {
            true => Poll::Ready(None),
            false => request.as_mut().poll(cx).map(Some),
        }
    });
    if let Some(output) = direct.await {
        return output;
    }

    let mut output = None;
    poll_when_woken(pin!(request.map(|ended| output = Some(ended)))).await;
    output.expect("the request has ended")
}

/// Not generic, so that all kinds of requests share its machine code.
#[inline(never)]
fn poll_when_woken<'a>(
    request: Pin<&'a mut (dyn Future<Output = ()> + 'a)>,
) -> LocalBoxFuture<'a, ()> {
    Box::pin(FuturesUnordered::from_iter([request]).collect())
}

/// Runs `work` on the executor's blocking thread.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let (answer, mut answered) = oneshot::channel();
    run_blocking(Box::new(|| {
        let _ = answer.send(work());
    }))
    .await;

    let output = answered.try_recv().ok().flatten();
    output.expect("the work has ended")
}

/// Not generic, as [`poll_when_woken`].
#[inline(never)]
fn run_blocking(work: Box<dyn FnOnce() + Send>) -> LocalBoxFuture<'static, ()> {
    Box::pin(bounded(glommio::executor().spawn_blocking(work)))
}

#[cfg(test)]
mod tests {
    use super::blocking;
    use glommio::LocalExecutor;

    #[test]
    fn a_stalled_request_outlasts_a_busy_neighbour_in_its_task() {
        LocalExecutor::default().run(async {
            let (go_on, stall) = std::sync::mpsc::channel();
            let busy = async {
                for _ in 0..40_000 {
                    glommio::executor().yield_now().await;
                }
                go_on.send(7).unwrap();
            };
            let (answer, ()) = futures::join!(blocking(move || stall.recv()), busy);
            assert_eq!(answer, Ok(7));
        });
    }
}
