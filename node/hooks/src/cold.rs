//! Tasks and joins for code that no record passes.
//!
//! A task or a join is compiled anew for each type of future, which takes about 10 kB each time.
//! These box their futures and share one copy, at the price of an allocation.

use crate::tasks::{self, Task};
use futures::future::{FutureExt, LocalBoxFuture};
use std::cell::RefCell;

/// As [`tasks::spawn`].
pub fn spawn(work: impl Future<Output = ()> + 'static) -> Task<()> {
    spawn_boxed(Box::pin(work))
}

#[inline(never)]
fn spawn_boxed(work: LocalBoxFuture<'static, ()>) -> Task<()> {
    tasks::spawn(work)
}

/// Runs the futures at once, and returns their outputs in their order.
pub async fn join_all<F: Future>(futures: impl IntoIterator<Item = F>) -> Vec<F::Output> {
    let outputs = RefCell::new(Vec::new());

    let mut boxed = Vec::new();
    for future in futures {
        let index = boxed.len();
        let outputs = &outputs;
        outputs.borrow_mut().push(None);

        let keep = move |output| outputs.borrow_mut()[index] = Some(output);
        boxed.push(future.map(keep).boxed_local());
    }
    join_boxed(boxed).await;

    outputs.into_inner().into_iter().flatten().collect()
}

#[inline(never)]
fn join_boxed(futures: Vec<LocalBoxFuture<'_, ()>>) -> LocalBoxFuture<'_, Vec<()>> {
    Box::pin(futures::future::join_all(futures))
}

#[cfg(test)]
mod tests {
    use super::join_all;
    use futures::channel::oneshot;
    use glommio::LocalExecutor;

    #[test]
    fn a_join_keeps_the_order_of_futures_that_end_in_reverse() {
        let mut next = None;
        let mut chain = Vec::new();
        for number in 0..40 {
            let (sender, receiver) = oneshot::channel();
            let earlier = next.replace(sender);
            chain.push(async move {
                receiver.await.unwrap();
                earlier.map(|earlier: oneshot::Sender<()>| earlier.send(()));
                number
            });
        }
        next.unwrap().send(()).unwrap();

        let outputs = LocalExecutor::default().run(join_all(chain));
        assert_eq!(outputs, Vec::from_iter(0..40));
    }
}
