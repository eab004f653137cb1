//! Long computations run in time slices, with a pause for calls after each.
//!
//! glommio's `yield_if_needed` yields only when its preemption timer fires, because a socket that
//! becomes readable preempts nothing. A plain yield is not enough either: a produce takes about ten
//! turns of the executor, and would wait for a slice before each. In a short sleep, a call takes
//! all the turns that it can.
//!
//! All chores of an executor share the slices, and queue for them in order. Otherwise a hundred
//! partitions that load their dedup ids would take a hundred slices in a row.

use crate::tasks;
use futures::future::LocalBoxFuture;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// About the time of a sync, so a call hardly notices it.
const SLICE_MIN: Duration = Duration::from_millis(1);
/// A call on a saturated executor meets about four slices, and should lose at most 10 ms to them.
const SLICE_MAX: Duration = Duration::from_micros(2_500);
/// Enough for all turns of a small call. It slows a chore on an idle executor by a fifth.
const PAUSE: Duration = Duration::from_micros(200);
/// Calls stretch the pauses of a saturated executor. Slices grow with them, so that chores keep up.
const PAUSE_TO_SLICE: u32 = 3;

thread_local! {
    static SLICE_END: Cell<Option<Instant>> = const { Cell::new(None) };
    /// The queue of chores, with its executor's id. An executor that ends may leave it locked.
    static QUEUE: RefCell<Option<(usize, Rc<Mutex<()>>)>> = const { RefCell::new(None) };
}

/// Returns at once while the current slice lasts, and otherwise when the caller's next one begins.
///
/// Call it between steps that take well under a millisecond. Anything may have changed when it
/// returns: a partition may have frozen, moved, been purged or been deleted.
pub async fn give_way() {
    if is_slice_over() {
        next_slice().await;
    }
}

fn is_slice_over() -> bool {
    SLICE_END.get().is_none_or(|end| Instant::now() >= end)
}

#[inline(never)]
fn next_slice() -> LocalBoxFuture<'static, ()> {
    Box::pin(async {
        // A task does the waiting, because a caller that is not polled would block the queue.
        let paused_at = tasks::spawn(pause_in_turn()).await;

        let now = Instant::now();
        let slice = ((now - paused_at) / PAUSE_TO_SLICE).clamp(SLICE_MIN, SLICE_MAX);
        SLICE_END.set(Some(now + slice));
    })
}

/// Returns when the pause began.
async fn pause_in_turn() -> Instant {
    let queue = queue();
    let _guard = queue.lock().await;
    // The previous chore was woken together with this task. Its slice must not use up the pause.
    glommio::executor().yield_now().await;

    let began = Instant::now();
    glommio::timer::sleep(PAUSE).await;
    began
}

fn queue() -> Rc<Mutex<()>> {
    let executor = glommio::executor().id();

    QUEUE.with_borrow_mut(|queue| {
        queue.take_if(|(owner, _)| *owner != executor);
        let (_, lock) = queue.get_or_insert_with(|| (executor, Rc::default()));
        lock.clone()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tasks::{Task, spawn};
    use futures::{AsyncReadExt as _, AsyncWriteExt as _};
    use glommio::LocalExecutor;
    use glommio::net::UnixStream;

    /// Starts chores whose steps each outlast a slice, and lists the chore of each step.
    fn start_chores(count: usize) -> (Vec<Task<()>>, Rc<RefCell<Vec<usize>>>) {
        let steps = Rc::new(RefCell::new(Vec::new()));
        let start = |number| {
            let steps = steps.clone();
            spawn(async move {
                loop {
                    give_way().await;
                    std::thread::sleep(SLICE_MAX);
                    steps.borrow_mut().push(number);
                }
            })
        };
        ((0..count).map(start).collect(), steps)
    }

    #[test]
    fn a_socket_is_read_after_a_few_steps_however_many_chores_run() {
        LocalExecutor::default().run(async {
            let (_chores, steps) = start_chores(50);
            let (mut near, mut far) = UnixStream::pair().unwrap();

            for _ in 0..20 {
                let mut byte = [0];
                let (read, written) = futures::join!(far.read(&mut byte), near.write(b"x"));
                assert_eq!(read.unwrap(), written.unwrap());
            }
            assert!(steps.borrow().len() <= 20 * 4, "{steps:?}");
        });
    }

    #[test]
    fn chores_take_turns_on_a_busy_executor_beside_one_that_is_not_polled() {
        LocalExecutor::default().run(async {
            let mut forgotten = Box::pin(give_way());
            assert!(futures::poll!(&mut forgotten).is_pending());
            let (_chores, steps) = start_chores(3);

            while steps.borrow().len() < 9 {
                glommio::executor().yield_now().await;
            }
            assert_eq!(steps.borrow()[..9], [0, 1, 2].repeat(3));
        });
    }
}
