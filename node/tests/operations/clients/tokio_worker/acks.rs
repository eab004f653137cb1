//! How many calls a worker spends on acks.

use super::{calls, counted, queue, run, wait_in_flight};
use futures::future::{LocalBoxFuture, pending};
use narad_client::Task;
use narad_wire::client::{Client, ClientOptions};
use narad_wire::runtime::{Runtime, Tokio};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Tokio with a clock that stands still, so that no ack is overdue, however slow the machine is.
#[derive(Clone)]
struct StoppedClock(Instant);

impl Runtime for StoppedClock {
    type Stream = <Tokio as Runtime>::Stream;

    fn connect(
        &self,
        addr: &str,
        deadline: Duration,
    ) -> LocalBoxFuture<'static, std::io::Result<Self::Stream>> {
        Tokio.connect(addr, deadline)
    }

    fn sleep(&self, time: Duration) -> LocalBoxFuture<'static, ()> {
        Tokio.sleep(time)
    }

    fn now(&self) -> Instant {
        self.0
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        Tokio.spawn(task);
    }
}

#[test]
fn acks_go_with_the_next_poll_and_no_more_is_leased_than_can_run() {
    const JOBS: u64 = 200;
    for (concurrency, ahead) in [(1, 0), (8, 0), (1, 256), (8, 256)] {
        let (cluster, observer) = queue("worker-acks", "");
        let server = cluster.nodes[0].addr();
        crate::run(&server, &format!("produce t --count {JOBS} --size 3"));
        crate::wait_appended(&server, JOBS as usize);

        let places = Semaphore::new(concurrency as usize);
        let handler = async |task: Task| {
            let _place = places.try_acquire()?;
            tokio::task::yield_now().await;
            assert_eq!(task.deliveries, 1);
            Ok(())
        };
        let mut options = counted(concurrency, JOBS);
        options.ahead = ahead;

        run(async {
            let client = Client::with(
                StoppedClock(Instant::now()),
                ClientOptions::new(vec![server]),
            );
            let (worked, result) = client.worker("t", options).run(handler, pending()).await;
            result.unwrap();
            assert_eq!(
                (worked.acknowledged, worked.failed, worked.unsettled),
                (JOBS, 0, 0)
            );
            wait_in_flight(&observer, 0).await;
        });

        // Only the last jobs have no poll behind them. One call takes the acks that are queued
        // then, and each job that still runs sends its own.
        let acks = calls(&cluster, "Ack");
        assert!(
            acks <= 1 + u64::from(concurrency),
            "{acks} calls with {concurrency} slots and {ahead} ahead"
        );
    }
}
