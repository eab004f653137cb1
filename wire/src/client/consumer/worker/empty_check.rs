//! Decides whether a worker's topics are empty, for the `until_empty` option.
//!
//! Invariants: an empty poll is no proof. The owners of all partitions must say that no record is
//! due.

use super::{JobId, Source, Worker};
use crate::client::is_drained;
use crate::error::{ErrorCode, WireError, WireFault};
use crate::limits::WORKER_WAIT_MS;
use crate::runtime::Runtime;
use crate::view::{Block, PartitionView, TopicView};
use narad_core::ids::{Offset, PartitionIndex};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// What it takes to unblock a partition's records, with the most persistent case first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Passes {
    WithACommand,
    Perhaps,
    WithOthersJobs,
    WithTime,
}

/// What keeps a partition's due records from a consumer whose poll was empty.
fn obstacle(
    topic: &TopicView,
    partition: &PartitionView,
    is_alive: bool,
) -> Option<(Passes, String)> {
    let index = partition.index;
    let owner = &partition.owner;
    let backlog = partition.backlog;
    let place = format!("partition {index} on {owner}");

    if !partition.failure.is_empty() {
        return Some((
            Passes::Perhaps,
            format!("{place} has failed: {}", partition.failure),
        ));
    }
    if !partition.known || !is_alive {
        return Some((Passes::Perhaps, format!("{place} cannot be reached")));
    }

    let due_count = partition.ready().saturating_add(backlog.blocked);
    let reported_cause = backlog.blocked_by.map_or_else(
        || "their owner does not deliver them".to_owned(),
        |cause| format!("they are {cause}"),
    );
    let (passes, why) = match (backlog.blocked, backlog.in_flight, backlog.behind_key) {
        _ if due_count == 0 => return None,
        _ if topic.settings.paused => (Passes::WithACommand, "the topic is paused"),
        _ if backlog.blocked_by == Some(Block::Rate) => (Passes::WithTime, &*reported_cause),
        (1.., 1.., _) => (
            Passes::WithOthersJobs,
            "they wait for records that other consumers hold",
        ),
        (_, _, 1..) if topic.settings.key_max_leases > 0 => {
            (Passes::Perhaps, "their key is at key_max_leases")
        }
        (_, _, 1..) => (
            Passes::Perhaps,
            "they wait for an earlier record of their key",
        ),
        _ => (Passes::Perhaps, &*reported_cause),
    };
    Some((
        passes,
        format!("{place} has due records ({due_count}), but {why}"),
    ))
}

fn not_empty(name: &str, why: &str) -> WireFault {
    let message = format!("{name} is not known to be empty: {why}");
    WireFault::new(ErrorCode::Unavailable, message).hint(format!(
        "narad topic describe {name} shows what is left; run the worker again later"
    ))
}

/// Decides how long a poll waits. A worker cannot exit during one, so it waits only briefly while
/// its last jobs may be about to end.
pub(super) struct PollWait {
    until_empty: bool,
    last_arrival: Instant,
    /// Since then, the topics' counts have failed to show that nothing more can come.
    is_in_doubt: bool,
}

impl PollWait {
    pub(super) fn new(until_empty: bool) -> Self {
        Self {
            until_empty,
            last_arrival: Instant::now(),
            is_in_doubt: false,
        }
    }

    /// Beside running jobs, the waits grow with their age. So they add at most a quarter to it.
    pub(super) fn next_ms(&self, may_end: bool) -> u32 {
        if !self.until_empty || self.is_in_doubt {
            return WORKER_WAIT_MS;
        }
        if may_end {
            return 1;
        }

        let quarter_ms = self.last_arrival.elapsed().as_millis() / 4;
        quarter_ms.clamp(1, WORKER_WAIT_MS.into()) as u32
    }

    pub(super) fn note_arrival(&mut self) {
        if self.until_empty {
            *self = Self::new(true);
        }
    }

    pub(super) const fn note_doubt(&mut self) {
        self.is_in_doubt = true;
    }
}

/// Tracks how long the worker has been idle although due records may remain. A delivery alone is no
/// progress: a job that is postponed again and again holds its key's records back as long as one
/// that never comes.
#[derive(Default)]
pub(super) struct BlockedRecordsTimer {
    idle_since: Option<Instant>,
    waited: Duration,
    /// The jobs that this worker had finished or failed, and the records that were blocked, at the
    /// last check.
    seen: Option<(u64, u64)>,
    has_warned: bool,
}

impl BlockedRecordsTimer {
    /// Stops the clock while jobs run.
    pub(super) fn pause(&mut self) {
        if let Some(since) = self.idle_since.take() {
            self.waited += since.elapsed();
        }
    }

    pub(super) fn resume(&mut self) {
        self.idle_since.get_or_insert_with(Instant::now);
    }

    /// Notes a check, and returns whether it is the first since the last progress.
    fn observe(&mut self, finished: u64, blocked: u64) -> bool {
        self.pause();
        self.resume();
        let before = self.seen.replace((finished, blocked));
        before.is_none_or(|(had_finished, were_blocked)| {
            finished > had_finished || blocked < were_blocked
        })
    }
}

/// Tracks how long the worker has only postponed the same jobs. With a short delay, they leave no
/// poll empty.
#[derive(Default)]
pub(super) struct RepeatedPostponements {
    /// The highest postponed offset of each topic's partitions. A job beyond it is new, which is
    /// progress.
    highest: BTreeMap<(usize, PartitionIndex), Offset>,
    since: Option<Instant>,
    /// The last job that ran when the deadline had passed. It and those before it may still
    /// succeed.
    awaited: Option<u64>,
}

impl<R: Runtime> Worker<R> {
    /// Notes a job's end. With `until_empty`, repeated postponements alone end the worker after the
    /// client's deadline.
    pub(super) fn watch_postponements(&self, id: JobId, is_postponed: bool) {
        if !self.options.until_empty || self.is_stopping() {
            return;
        }

        let mut postponements = self.postponements.borrow_mut();
        let partition_key = (id.source, id.lease.partition);
        let offset = id.lease.offset;
        if !is_postponed || postponements.highest.get(&partition_key) < Some(&offset) {
            // Any other end, or a job that is postponed for the first time, is progress.
            postponements
                .highest
                .extend(is_postponed.then_some((partition_key, offset)));
            postponements.since = None;
            postponements.awaited = None;
            return;
        }

        if postponements
            .since
            .get_or_insert_with(Instant::now)
            .elapsed()
            < self.client.options().deadline
        {
            return;
        }

        // Jobs that were running at the deadline may still succeed, so they are waited for.
        let running = Vec::from_iter(self.held.borrow().keys().copied());
        let last_awaited = *postponements
            .awaited
            .get_or_insert(running.last().copied().unwrap_or(id.number));
        if running
            .iter()
            .all(|number| *number == id.number || *number > last_awaited)
        {
            let name = &self.sources[id.source].topic;
            self.stop_with(not_empty(name, "its jobs are postponed again and again"));
        }
    }

    /// Whether the worker can exit without waiting for further records.
    pub(super) async fn topics_are_drained(&self) -> bool {
        self.wait_for_long_polls().await;
        for source in &self.sources {
            if !is_drained(&self.client, &source.topic, 0).await {
                return false;
            }
        }
        true
    }

    pub(super) async fn topics_are_empty(
        &self,
        stall: &mut BlockedRecordsTimer,
    ) -> Result<bool, WireError> {
        // A record that a long poll is giving back would not count as due.
        self.wait_for_long_polls().await;
        for source in &self.sources {
            if !self.is_empty(source, stall).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether the topic has no due record. Waits indefinitely for other consumers' jobs and for
    /// the topic's rate, and fails if another obstacle outlasts the client's deadline.
    async fn is_empty(
        &self,
        source: &Source<R>,
        stall_timer: &mut BlockedRecordsTimer,
    ) -> Result<bool, WireError> {
        let locator = source.locator();
        let name = &source.topic;
        locator.mark_stale();
        let (topic, placement) =
            futures::try_join!(self.client.describe_topic(name), locator.get_or_refresh())?;

        // Records for a dead owner wait on other nodes, even if its partition has no log yet.
        let is_alive = |partition: &PartitionView| {
            placement
                .owner_of_partition(PartitionIndex(partition.index))
                .is_some()
        };
        let partitions = topic.partitions.iter();
        let obstacles =
            partitions.filter_map(|partition| obstacle(&topic, partition, is_alive(partition)));
        // The most persistent obstacle sorts first.
        let Some((passes, why)) = obstacles.min() else {
            return Ok(true);
        };

        let stats = *self.worked.borrow();
        let blocked = topic
            .partitions
            .iter()
            .map(|partition| partition.backlog.blocked)
            .fold(0, u64::saturating_add);
        // The first check does not warn, because it may have seen a record that arrived just after
        // the poll.
        let is_first =
            stall_timer.observe(stats.acknowledged + stats.rejected + stats.failed, blocked);
        if is_first || passes >= Passes::WithOthersJobs {
            stall_timer.waited = Duration::ZERO;
        }

        let deadline = self.client.options().deadline;
        let is_overdue = stall_timer.waited >= deadline;
        if is_overdue || passes == Passes::WithACommand {
            return Err(not_empty(name, &why).into());
        }

        if !is_first && !std::mem::replace(&mut stall_timer.has_warned, true) {
            (self.warn)(&format!("waiting for {name}: {why}"));
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_behind_their_key_wait_for_its_bound_if_the_topic_has_one() {
        let mut partition = PartitionView {
            known: true,
            ..PartitionView::default()
        };
        partition.backlog.blocked = 1;
        partition.backlog.behind_key = 1;

        for (bound, cause) in [(0, "an earlier record"), (2, "is at key_max_leases")] {
            let mut topic = TopicView::default();
            topic.settings.key_max_leases = bound;

            let (_, why) = obstacle(&topic, &partition, true).unwrap();
            assert!(why.contains(cause), "{why}");
        }
    }
}
