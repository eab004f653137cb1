//! The records that a redrive leaves in the dead-letter topic, and when it stops waiting for more.
//!
//! A record that cannot be moved stays leased until the redrive ends. Released at once, it would be
//! delivered again next; and in an ordered topic its lease holds back later records of its key.
//! Releasing it does not count as a delivery.

use super::limits::{
    REDRIVE_EMPTY_POLLS_MAX, REDRIVE_HELD_LEASES_MAX, REDRIVE_LEASE_MS, REDRIVE_SKIP_REASONS_MAX,
    UNCERTAIN_EMPTY_POLLS_MAX,
};
use narad_base::clock::mono_ms;
use narad_base::messages::{DeliveredRecord, LeaseRef, Settle};
use narad_core::ids::{MonoMs, Offset, PartitionIndex};
use narad_core::leases::Block;
use narad_core::meta::Topic;
use narad_shard::Shard;
use narad_shard::consumers::guard::LeaseGuard;
use narad_shard::consumers::owners;
use narad_wire::limits::BATCH_MAX_RECORDS;
use narad_wire::view::PartitionView;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

const PUT_BACK: &str = "Another consumer took them, and may have put them at the end, as a filtered narad topic redrive does. Start again.";

pub(super) struct RedriveSkippedRecords {
    shard: Rc<Shard>,
    topic: Arc<Topic>,
    held: BTreeMap<(PartitionIndex, Offset), LeaseRef>,
    /// Guards that release the leases if the node stops.
    guards: Vec<LeaseGuard>,
    renewed_at: MonoMs,
    /// Counts of the skipped records that stay leased, by skip reason.
    pub(super) reasons: BTreeMap<String, u64>,
    /// An earlier runner or a failed call may have left leases, which only their timeout ends.
    pub(super) may_have_lost_leases: bool,
    /// Number of waiting records that arrived after the redrive began.
    pub(super) later: u64,
    /// Polling rounds since the redrive last received a record.
    idle_rounds: u32,
    /// The latest idle rounds in which nothing suggested that more records would come.
    quiet_rounds: u32,
}

impl RedriveSkippedRecords {
    pub(super) fn new(shard: Rc<Shard>, topic: Arc<Topic>, is_resumed: bool) -> Self {
        Self {
            shard,
            topic,
            held: BTreeMap::new(),
            guards: Vec::new(),
            renewed_at: mono_ms(),
            reasons: BTreeMap::new(),
            may_have_lost_leases: is_resumed,
            later: 0,
            idle_rounds: 0,
            quiet_rounds: 0,
        }
    }

    /// Keeps records leased. A record without a reason arrived after the redrive began, and is not
    /// counted.
    pub(super) fn keep_leased(&mut self, staying: Vec<(&DeliveredRecord, Option<String>)>) {
        let mut records = Vec::new();
        for (letter, why) in staying {
            records.push(letter.clone());
            let place = (letter.lease.partition, letter.lease.offset);
            if let (None, Some(mut why)) = (self.held.insert(place, letter.lease), why) {
                if self.reasons.len() >= REDRIVE_SKIP_REASONS_MAX
                    && !self.reasons.contains_key(&why)
                {
                    why = "There were further reasons.".into();
                }
                *self.reasons.entry(why).or_default() += 1;
            }
        }
        if !records.is_empty() {
            let guard = LeaseGuard::new(&self.shard, self.topic.id, &records, None);
            self.guards.push(guard);
        }
    }

    pub(super) fn is_at_lease_limit(&self) -> bool {
        self.held.len().max(self.guards.len()) >= REDRIVE_HELD_LEASES_MAX
    }

    /// Settles the held leases without authorisation, since the user may have lost the grant. A
    /// missed lease simply expires.
    async fn settle(&self, how: Settle) {
        let name = self.topic.name.as_str();
        let verdict = how.into();
        for leases in Vec::from_iter(self.held.values().copied()).chunks(BATCH_MAX_RECORDS) {
            drop(owners::settle_leases_at_owners(&self.shard, name, &verdict, leases, false).await);
        }
    }

    pub(super) async fn renew_leases(&mut self) {
        let visibility_ms = u64::from(REDRIVE_LEASE_MS);
        if mono_ms().since(self.renewed_at) >= visibility_ms / 3 {
            self.renewed_at = mono_ms();
            self.settle(Settle::Extend { visibility_ms }).await;
        }
    }

    pub(super) async fn release_leases(&mut self) {
        self.settle(Settle::Undeliver).await;
        self.held.clear();
        self.guards.drain(..).for_each(LeaseGuard::disarm);
    }

    fn with_others(&self, partition: &PartitionView) -> u64 {
        let index = PartitionIndex(partition.index);
        let held = self
            .held
            .range((index, Offset(0))..=(index, Offset(u64::MAX)));
        partition
            .backlog
            .in_flight
            .saturating_sub(held.count() as u64)
    }

    pub(super) const fn reset_idle_rounds(&mut self) {
        self.idle_rounds = 0;
        self.quiet_rounds = 0;
    }

    /// Counts an empty polling round, and returns whether the redrive should poll again.
    pub(super) fn should_poll_again(&mut self, open: &[PartitionView], ends: &[Offset]) -> bool {
        let is_in_doubt = open.iter().any(|partition| {
            let later = partition
                .hwm
                .saturating_sub(ends[partition.index as usize].0);
            partition.ready() > later
                || partition.backlog.blocked_by == Some(Block::Handover)
                || (self.may_have_lost_leases && self.with_others(partition) > 0)
        });
        self.idle_rounds += 1;
        self.quiet_rounds = if is_in_doubt {
            0
        } else {
            self.quiet_rounds + 1
        };
        self.quiet_rounds < REDRIVE_EMPTY_POLLS_MAX && self.idle_rounds < UNCERTAIN_EMPTY_POLLS_MAX
    }

    /// Counts the records that were never handed out, of the `unmoved` ones. `open_partitions` is
    /// `None` after an early end.
    pub(super) fn count_undelivered(
        &mut self,
        unmoved: u64,
        open_partitions: Option<&[PartitionView]>,
    ) {
        let mut undelivered = unmoved.saturating_sub(self.reasons.values().sum());
        let mut reason = "The redrive stopped early.".to_owned();

        if let Some(open_partitions) = open_partitions {
            let sum = |figure: &dyn Fn(&PartitionView) -> u64| {
                open_partitions.iter().map(figure).sum::<u64>()
            };
            let leased_by_others = sum(&|partition| self.with_others(partition));
            // Other consumers or a purge may have acked some of the records.
            let acked_elsewhere =
                undelivered.saturating_sub(leased_by_others + sum(&PartitionView::waiting));
            undelivered -= acked_elsewhere;
            let put_back = acked_elsewhere.min(self.later);
            if put_back > 0 {
                self.reasons.insert(PUT_BACK.into(), put_back);
            }

            // Each cause explains as many of the remaining records as it can, and the last takes
            // all.
            let mut unexplained = undelivered;
            let mut causes = Vec::new();
            for (records, cause) in [
                (leased_by_others, "in flight"),
                (sum(&|partition| partition.backlog.delayed), "delayed"),
                (sum(&|partition| partition.backlog.spent), "spent"),
                (undelivered, "held back by earlier records"),
            ] {
                let records = records.min(unexplained);
                if records > 0 {
                    unexplained -= records;
                    causes.push(format!("{records} {cause}"));
                }
            }
            let causes = causes.join(", ");
            reason = format!("Not available: {causes}. Start again later.");
        }

        if undelivered > 0 {
            self.reasons.insert(reason, undelivered);
        }
    }
}
