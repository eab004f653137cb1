//! Computes a shard's part of each topic's metrics. The work happens only during a scrape.

use crate::clock::{mono_ms, wall_ms};
use crate::metrics::Depth;
use crate::shard::Shard;
use crate::shard::partition::Partition;
use narad_core::ids::TopicId;
use narad_core::leases::Run;
use narad_core::retention::Retention;
use narad_wire::client::PartitionView;
use std::time::{Duration, Instant};

/// How long one scrape may read records to learn their times. The times are cached, so the next
/// scrape gets further.
const READING: Duration = Duration::from_millis(500);

impl Partition {
    async fn depth(&self, may_read: bool) -> Depth {
        let figures = self.figures(Retention::default());
        let backlog = figures.backlog;
        let waiting = self.leases.borrow().first_waiting(
            Run {
                from: figures.frontier,
                to: figures.hwm,
            },
            mono_ms(),
        );
        let known = || {
            self.first_waiting
                .get()
                .filter(|(offset, _)| *offset == waiting.from && waiting.from < waiting.to)
        };
        if may_read
            && waiting.from < waiting.to
            && known().is_none()
            && let Ok(batch) = self.log.read(waiting.from, 1, 1).await
        {
            self.first_waiting.set(
                batch
                    .records
                    .first()
                    .map(|(_, record)| (waiting.from, record.get().time)),
            );
        }
        Depth {
            waiting: PartitionView {
                hwm: figures.hwm.0,
                frontier: figures.frontier.0,
                backlog,
                ..PartitionView::default()
            }
            .waiting(),
            in_flight: backlog.in_flight,
            bytes: figures.bytes,
            oldest_ms: known().map_or(0, |(_, time)| wall_ms().0.saturating_sub(time.0)),
        }
    }
}

impl Shard {
    pub(in crate::shard) async fn depths(&self) -> Vec<(TopicId, Depth)> {
        for (topic, flow) in self.flows.borrow().iter() {
            self.ctx.metrics.topics.count(*topic, flow);
        }
        let (began, mut depths) = (Instant::now(), Vec::new());
        for partition in self.open_partitions() {
            if partition.may_consume() {
                depths.push((
                    partition.key().topic,
                    partition.depth(began.elapsed() < READING).await,
                ));
            }
            glommio::yield_if_needed().await;
        }
        depths
    }
}
