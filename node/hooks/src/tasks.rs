//! Tasks whose memory is freed when they are cancelled.
//!
//! glommio 0.9 never frees a task that is cancelled while it waits. It schedules such a task once
//! more to drop its future, takes two references for that, and gives back only one. A task that is
//! scheduled already is cancelled correctly. So a [`Task`] keeps a waker, and wakes its task just
//! before it cancels it. The future is not polled again.
//!
//! Clippy refuses glommio's own ways to start a task (`.clippy.toml`).

use futures::FutureExt as _;
use futures::future::{join, lazy};
use glommio::task::JoinHandle;
use std::cell::Cell;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

thread_local! {
    /// Passes a new task's waker to [`spawn`] without an allocation.
    static NEW_WAKER: Cell<Option<Waker>> = const { Cell::new(None) };
}

/// A running task, and a future of its output. Dropping it cancels the task.
#[derive(Debug)]
#[must_use = "a task is cancelled when it is dropped, unless it is detached"]
pub struct Task<T> {
    // Fields are dropped in this order, so the task is woken before it is cancelled.
    waker: WakeOnDrop,
    task: glommio::Task<T>,
}

#[derive(Debug)]
struct WakeOnDrop(Option<Waker>);

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        if let Some(waker) = self.0.take() {
            waker.wake();
        }
    }
}

/// Starts a task on this executor. It runs at once, up to its first wait.
pub fn spawn<T: 'static>(work: impl Future<Output = T> + 'static) -> Task<T> {
    // The work is polled first, because the tasks that it starts use the same cell.
    let work = join(work, lazy(pass_waker)).map(|(output, ())| output);

    #[expect(clippy::disallowed_methods, reason = "this is its one wrapper")]
    let task = glommio::spawn_local(work);
    let waker = take_waker();
    Task { waker, task }
}

fn pass_waker(cx: &mut Context<'_>) {
    NEW_WAKER.set(Some(cx.waker().clone()));
}

fn take_waker() -> WakeOnDrop {
    let waker = NEW_WAKER.take().expect("glommio polls a new task at once");
    WakeOnDrop(Some(waker))
}

impl<T> Task<T> {
    /// Lets the task run to its end. The handle may be awaited or dropped.
    pub fn detach(mut self) -> JoinHandle<T> {
        self.waker.0 = None;
        self.task.detach()
    }

    /// Cancels the task, and waits until its future is dropped. Returns its output if it had ended.
    pub async fn cancel(self) -> Option<T> {
        drop(self.waker);
        self.task.cancel().await
    }
}

impl<T> Future for Task<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        self.task.poll_unpin(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::spawn;
    use glommio::LocalExecutor;
    use glommio::timer::sleep;
    use std::alloc::{GlobalAlloc, Layout, System};
    use std::cell::Cell;
    use std::time::Duration;

    thread_local!(static LIVE: Cell<i64> = const { Cell::new(0) });

    struct Counting;

    #[global_allocator]
    static ALLOCATOR: Counting = Counting;

    // SAFETY: every call is passed on to the system's allocator.
    unsafe impl GlobalAlloc for Counting {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            LIVE.set(LIVE.get() + 1);
            // SAFETY: the caller keeps the same contract.
            unsafe { System.alloc(layout) }
        }

        unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
            LIVE.set(LIVE.get() - 1);
            // SAFETY: as above.
            unsafe { System.dealloc(block, layout) }
        }
    }

    #[test]
    fn a_task_is_freed_however_it_ends() {
        let sleeper = || spawn(sleep(Duration::from_secs(3_600)));
        let short = || spawn(async { glommio::executor().yield_now().await });

        LocalExecutor::default().run(async {
            let before = LIVE.get();
            for _ in 0..1_000 {
                drop(sleeper());
                drop(spawn(async move { sleeper().await }));
                drop(spawn(std::future::pending::<()>()));
                drop(spawn(async {}));
                drop(short());
                short().detach();
                assert_eq!(sleeper().cancel().await, None);
                short().await;
            }

            let leaked = LIVE.get() - before;
            assert!(leaked < 100, "{leaked}");
        });
    }

    #[test]
    fn a_cancelled_task_is_not_polled_again() {
        LocalExecutor::default().run(async {
            let task = spawn(async { futures::pending!() });
            assert_eq!(task.cancel().await, None);
        });
    }
}
