//! Hedged requests: asks one node at a time, and starts on the next early if an answer is slow.

use futures::future::{Either, select};
use futures::stream::{FuturesUnordered, StreamExt};
use std::future::Future;
use std::time::{Duration, Instant};

/// Returns the first non-empty answer. The next request starts when an answer is empty, or after
/// `hedge_delay` without an answer. Once all have started, they get `timeout` to finish. Unfinished
/// requests are dropped on return. The first request goes alone for `head_start` longer.
pub(crate) async fn first_nonempty_response<T, Q: Future<Output = Option<T>>>(
    requests: impl IntoIterator<Item = Q>,
    mut head_start: Duration,
    hedge_delay: Duration,
    timeout: Duration,
) -> Option<T> {
    let mut requests = requests.into_iter();
    let mut in_flight = FuturesUnordered::new();
    let mut deadline = None;

    loop {
        let pause = match requests.next() {
            Some(request) => {
                in_flight.push(request);
                hedge_delay + std::mem::take(&mut head_start)
            }
            None => {
                let deadline = *deadline.get_or_insert_with(|| Instant::now() + timeout);
                deadline.saturating_duration_since(Instant::now())
            }
        };

        let sleep = Box::pin(glommio::timer::sleep(pause));
        match select(in_flight.next(), sleep).await {
            Either::Left((Some(Some(answer)), _)) => return Some(answer),
            // One request has answered empty, so the next starts at once.
            Either::Left((Some(None), _)) => {}
            // All requests have answered empty.
            Either::Left((None, _)) => return None,
            // The timeout is over.
            Either::Right(_) if deadline.is_some() => return None,
            // The hedge delay is over, so the next request starts beside the slow ones.
            Either::Right(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::LocalBoxFuture;
    use glommio::LocalExecutor;
    use std::cell::Cell;

    const NEVER: Duration = Duration::from_secs(1_000_000);
    const SOON: Duration = Duration::from_millis(1);

    fn run<T>(work: impl Future<Output = T>) -> T {
        LocalExecutor::default().run(work)
    }

    #[test]
    fn requests_start_one_at_a_time_while_all_answer() {
        let started = Cell::new(0);
        let requests = [None, None, Some("found"), Some("too much")].map(|answer| {
            let started = &started;
            async move {
                started.set(started.get() + 1);
                answer
            }
        });
        // No timer fires, so only empty answers start further requests.
        let found = run(first_nonempty_response(
            requests,
            Duration::ZERO,
            NEVER,
            NEVER,
        ));
        assert_eq!((found, started.get()), (Some("found"), 3));
    }

    #[test]
    fn a_request_that_hangs_is_not_waited_for() {
        let hangs = || -> LocalBoxFuture<'_, Option<u8>> { Box::pin(std::future::pending()) };
        let says = |answer| -> LocalBoxFuture<'_, Option<u8>> { Box::pin(async move { answer }) };
        let requests = [hangs(), says(None), hangs(), says(Some(7))];
        assert_eq!(
            run(first_nonempty_response(
                requests,
                Duration::ZERO,
                SOON,
                NEVER
            )),
            Some(7)
        );
        // Requests that hang are abandoned at the timeout.
        assert_eq!(
            run(first_nonempty_response(
                [hangs(), says(None)],
                Duration::ZERO,
                SOON,
                SOON
            )),
            None
        );
        assert_eq!(
            run(first_nonempty_response(
                [says(None)],
                Duration::ZERO,
                SOON,
                NEVER
            )),
            None
        );
        assert_eq!(
            run(first_nonempty_response(
                Vec::<LocalBoxFuture<'_, Option<u8>>>::new(),
                Duration::ZERO,
                SOON,
                NEVER
            )),
            None
        );
    }
}
