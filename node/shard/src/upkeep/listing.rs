//! Tells which jobs this shard's partitions of a topic have, why they failed, and which keys have
//! the most.

use crate::partition::Partition;
use narad_base::clock::mono_ms;
use narad_base::messages::commands::{LISTED_JOBS_MAX, QueueCommandOutcome, RecordPosition};
use narad_core::ids::{Offset, PartitionIndex};
use narad_core::leases::{JobState, LISTED_KEYS_MAX, OffsetRange};
use narad_wire::runtime::slices::give_way;
use std::cmp::Reverse;
use std::rc::Rc;

/// Checks each partition when its turn comes, since it may have moved while the listing gave way.
/// The outcome must then not name it as covered.
pub(super) fn still_served(partitions: &[Rc<Partition>]) -> impl Iterator<Item = &Rc<Partition>> {
    partitions
        .iter()
        .filter(|partition| partition.accepts_operator_commands())
}

/// Lists up to `max` jobs by partition and offset, from one place to the end of partition `last`.
pub(super) async fn list_jobs(
    partitions: &[Rc<Partition>],
    state: Option<JobState>,
    from: RecordPosition,
    last: PartitionIndex,
    max: usize,
) -> QueueCommandOutcome {
    let mut outcome = QueueCommandOutcome::default();

    for partition in still_served(partitions) {
        let index = partition.key().partition;
        outcome.partitions.insert(index);
        let left = max.min(LISTED_JOBS_MAX + 1) - outcome.jobs.len();
        if (from.0..=last).contains(&index) {
            let first = if index == from.0 { from.1 } else { Offset(0) };
            partition.list_jobs(state, first, left, &mut outcome);
            give_way().await;
        }
    }

    outcome
}

/// Lists the last jobs of each partition that `below` names.
pub(super) async fn list_newest_jobs(
    partitions: &[Rc<Partition>],
    state: Option<JobState>,
    below: &[RecordPosition],
    max_each: usize,
) -> QueueCommandOutcome {
    let mut outcome = QueueCommandOutcome::default();

    for partition in still_served(partitions) {
        let index = partition.key().partition;
        outcome.partitions.insert(index);
        if let Some((_, end)) = below.iter().find(|place| place.0 == index) {
            let max = max_each.min(LISTED_JOBS_MAX - outcome.jobs.len());
            partition.list_newest_jobs(state, *end, max, &mut outcome);
            give_way().await;
        }
    }

    outcome
}

/// Lists the `max` keys with the most jobs, and counts the jobs whose keys are not indexed.
pub(super) async fn list_keys(partitions: &[Rc<Partition>], max: usize) -> QueueCommandOutcome {
    let max = max.min(LISTED_KEYS_MAX);
    let mut outcome = QueueCommandOutcome::default();
    let mut largest = Vec::new();

    for partition in still_served(partitions) {
        let now = mono_ms();
        partition.expire_leases(now);
        partition.change_leases().table().catch_up(now);

        outcome.partitions.insert(partition.key().partition);
        outcome.records += partition
            .leases
            .borrow()
            .unindexed_count(partition.log.hwm());
        let keys = partition.leases.borrow().largest_keys(max);
        largest.extend(
            keys.into_iter()
                .map(|(key, job_count)| (job_count, partition, key)),
        );

        largest.sort_by_key(|(job_count, ..)| Reverse(*job_count));
        largest.truncate(max);
        give_way().await;
    }

    for (_, partition, key) in largest {
        let jobs = partition.leases.borrow().job_counts_of_key(key, mono_ms());
        let index = partition.key().partition;
        outcome.keys.extend(jobs.map(|jobs| (index, jobs)));
        give_way().await;
    }
    outcome
}

pub(super) fn details(
    partitions: &[Rc<Partition>],
    places: &[RecordPosition],
) -> QueueCommandOutcome {
    let detail = |&(index, offset): &RecordPosition| {
        let mut partitions = partitions.iter();
        let partition = partitions.find(|partition| partition.key().partition == index)?;
        let detail = partition.leases.borrow().failure_detail(offset)?.to_owned();
        Some(((index, offset), detail))
    };

    let places = places.iter().take(LISTED_JOBS_MAX);
    QueueCommandOutcome {
        details: places.filter_map(detail).collect(),
        ..QueueCommandOutcome::default()
    }
}

impl Partition {
    pub(crate) fn accepts_operator_commands(self: &Rc<Self>) -> bool {
        self.may_consume() && self.leases.borrow().accepts_operator_commands()
    }

    fn list_jobs(
        &self,
        state: Option<JobState>,
        from: Offset,
        max: usize,
        into: &mut QueueCommandOutcome,
    ) {
        let now = mono_ms();
        self.expire_leases(now);

        let table = self.leases.borrow();
        let to = self.log.hwm();
        let within = OffsetRange { from, to };
        let jobs: Box<dyn Iterator<Item = _>> = match state {
            Some(JobState::InFlight) => Box::new(table.list_leased_jobs(from, now)),
            Some(JobState::Waiting) => Box::new(table.list_waiting_jobs(within, now)),
            Some(JobState::Delayed) => Box::new(table.list_unfinished_jobs(within, false, now)),
            None => Box::new(table.list_unfinished_jobs(within, true, now)),
        };

        let wanted = jobs.filter(|job| state.is_none_or(|state| state == job.state));
        for job in wanted.take(max) {
            into.add_job(self.key().partition, job, table.failure_reason(job.offset));
        }
    }

    fn list_newest_jobs(
        &self,
        state: Option<JobState>,
        below: Offset,
        max: usize,
        into: &mut QueueCommandOutcome,
    ) {
        let now = mono_ms();
        self.expire_leases(now);

        let table = self.leases.borrow();
        for job in table.list_newest_jobs(state, below.min(self.log.hwm()), max, now) {
            into.add_job(self.key().partition, job, table.failure_reason(job.offset));
        }
    }
}
