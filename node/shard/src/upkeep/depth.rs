//! Computes a shard's part of each topic's metrics, and the age of its oldest records. The work
//! happens only on request.

use crate::Shard;
use crate::partition::Partition;
use crate::partition::scheduling::due_time_of_record;
use futures::future::{Either, select};
use glommio::timer::Timer;
use narad_base::clock::wall_ms;
use narad_base::metrics::PartitionDepth;
use narad_base::task;
use narad_core::ids::{Offset, TopicId};
use narad_core::retention::Retention;
use narad_wire::client::PartitionView;
use narad_wire::runtime::cold;
use narad_wire::runtime::slices::give_way;
use std::collections::HashSet;
use std::rc::{Rc, Weak};
use std::time::Duration;
use tokio::sync::Mutex;

impl Partition {
    fn first_fresh(&self) -> Option<Offset> {
        self.leases.borrow().first_undelivered(self.log.hwm())
    }

    /// The age of the first never-delivered record, at least 1; 0 if it is not known or not due.
    pub(crate) fn oldest_undelivered_age_ms(&self) -> u64 {
        let since = self
            .first_fresh()
            .and_then(|first| self.delivery.ready_since(first));
        let age_ms = since.and_then(|since| wall_ms().0.checked_sub(since.0));
        age_ms.map_or(0, |age_ms| age_ms.max(1))
    }

    /// The first never-delivered record, unless its age is known.
    fn first_of_unknown_age(&self) -> Option<Offset> {
        let first = self.first_fresh();
        if first.is_some_and(|first| self.delivery.ready_since(first).is_some()) {
            return None;
        }
        self.delivery.forget_ready_since();
        first
    }

    async fn read_first_stored(&self, turn: &Mutex<()>) {
        if self.first_of_unknown_age().is_none() {
            return;
        }

        // Another request may read the same record while this one waits.
        let _turn = turn.lock().await;
        if let Some(offset) = self.first_of_unknown_age()
            && let Ok(batch) = self.log.read(offset, 1, 1).await
            && let Some((_, record)) = batch.records.first()
        {
            let stored = record.stored().unwrap_or(record.get().time);
            let ready = stored
                .max(due_time_of_record(&self.leases.borrow(), offset, record).unwrap_or_default());
            self.delivery.remember_ready_since(offset, ready);
        }
    }
}

impl Shard {
    /// Reads the ages of these partitions' oldest records, and updates which records are due.
    pub(super) async fn load_oldest_record_ages(self: &Rc<Self>, partitions: &[Rc<Partition>]) {
        // The reading may take long, and must not keep closed partitions in memory.
        let partitions: Vec<_> = partitions.iter().map(Rc::downgrade).collect();
        let shard = self.clone();
        let reading = cold::spawn(async move {
            for partition in partitions.iter().filter_map(Weak::upgrade) {
                partition.finish_recomputing_due_times().await;
                partition.read_first_stored(&shard.upkeep.age_read).await;
                give_way().await;
            }
        });

        // The asking node must still wait for the answer. Later times are kept for its next call.
        let patience = Duration::from_millis(self.ctx.lateness().statistics_ms() / 3);

        // One late reading goes on, or each slow partition would take a scrape of its own.
        if let Either::Right((_, reading)) = select(reading, Timer::new(patience)).await
            && !self.upkeep.is_reading_ages.replace(true)
        {
            let shard = self.clone();
            task::spawn("reading the ages of jobs", async move {
                reading.await;
                shard.upkeep.is_reading_ages.set(false);
            });
        }
    }

    /// Publishes this shard's counts to the metrics, and returns the depth of each partition that
    /// it serves.
    pub(crate) async fn queue_depths(self: &Rc<Self>) -> Vec<(TopicId, PartitionDepth)> {
        for (topic, flow) in self.upkeep.flows.borrow().iter() {
            self.ctx.metrics.topics.add_counts(*topic, flow);
        }
        self.memory.publish_metrics(&self.ctx);
        self.ctx.metrics.work.add_thread_cost_counts();
        let partitions = self.all_open_partitions();
        let mut depths = Vec::new();
        self.load_oldest_record_ages(&partitions).await;

        let state = self.ctx.applied_metadata();
        let dead_letter_topics: HashSet<TopicId> = state
            .topics
            .values()
            .filter_map(|topic| {
                state
                    .names
                    .get(topic.settings.dead_letter.as_ref()?)
                    .copied()
            })
            .collect();

        for partition in partitions
            .iter()
            .filter(|partition| partition.may_consume())
        {
            let counters = partition.counters(Retention::default());
            let view = PartitionView {
                hwm: counters.hwm.0,
                frontier: counters.frontier.0,
                backlog: counters.backlog,
                ..PartitionView::default()
            };
            let depth = PartitionDepth {
                waiting: view.waiting(),
                ready: view.ready(),
                backlog: counters.backlog,
                bytes: counters.bytes,
                at_quota: state.at_quota.contains(&partition.key().topic),
                holds_dead_letters: dead_letter_topics.contains(&partition.key().topic),
                first_unfinished: (partition.key().partition.0, counters.frontier.0),
            };
            depths.push((partition.key().topic, depth));
            give_way().await;
        }
        depths
    }
}
