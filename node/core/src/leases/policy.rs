//! The settings of a topic that govern its deliveries.

use super::{Job, Queue};
use crate::defaults::LEASES_MAX;
use crate::ids::WallMs;
use crate::meta::Backoff;
use crate::meta::Topic;

/// The topic's delivery settings that a partition's lease table enforces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct DeliveryPolicy {
    /// The maximum number of records of the partition that may be leased at a time.
    pub max_leases: u32,
    /// Deliveries after which a record is exhausted.
    pub max_deliveries: Option<u32>,
    /// The retry backoff. With `None`, a failed record is due again at once.
    pub backoff: Option<Backoff>,
    /// A record is delivered only when the earlier ones of its key are done.
    pub ordered: bool,
    /// In an ordered topic, a consumer may [take](super::Purpose::SameKeyBatches) several
    /// records of one key.
    pub runs: bool,
    /// In an ordered topic, a record replaces the waiting jobs of its key.
    pub replaces: bool,
    /// The keys take turns.
    pub fair: bool,
    /// The most leases of one key. With a bound, the keys take turns too.
    pub key_max_leases: Option<u32>,
    /// The topic is paused, so no record is delivered.
    pub paused: bool,
    /// In an SQS queue, a record whose last lease has run out is exhausted only when it would next
    /// be delivered.
    pub exhausted_on_receive: bool,
    /// In an SQS FIFO queue: how long after they were sent its messages are due.
    pub queue_delay_ms: Option<u64>,
}

impl Default for DeliveryPolicy {
    fn default() -> Self {
        Self {
            max_leases: LEASES_MAX as u32,
            max_deliveries: None,
            backoff: None,
            ordered: false,
            runs: false,
            replaces: false,
            fair: false,
            key_max_leases: None,
            paused: false,
            exhausted_on_receive: false,
            queue_delay_ms: None,
        }
    }
}

impl DeliveryPolicy {
    /// Whether records that wait for a retry count toward the lease limit. A topic sets a low limit
    /// to get ordered delivery, which a new record overtaking a retry would break. In a fair topic,
    /// one key's retries would then hold up all other keys.
    pub(super) const fn counts_retries_as_leases(&self) -> bool {
        (self.max_leases as usize) < LEASES_MAX && !self.takes_turns()
    }

    /// Whether deliveries go by the turns of the keys, and not by the order of the log.
    pub const fn takes_turns(&self) -> bool {
        self.fair || self.key_max_leases.is_some()
    }

    /// Whether the next delivery depends on the keys of the waiting records.
    pub const fn needs_keys(&self) -> bool {
        self.ordered || self.takes_turns()
    }

    /// The due time of a record that carries `at`. For a message that was `sent` to a FIFO queue,
    /// the queue's present delay counts instead.
    pub fn due_time(&self, at: Option<WallMs>, sent: Option<WallMs>) -> Option<WallMs> {
        match sent.zip(self.queue_delay_ms) {
            None => at,
            Some((_, 0)) => None,
            // Add 1 ms, because `sent` is rounded down and the message must not be early.
            Some((sent, delay_ms)) => Some(WallMs(sent.0.saturating_add(delay_ms + 1))),
        }
    }

    /// Whether a job may have no further delivery.
    pub(super) fn is_at_delivery_limit(&self, job: &Job) -> bool {
        self.max_deliveries
            .is_some_and(|max| job.deliveries >= max || job.is_rejected())
    }

    /// Whether a waiting job is exhausted and must go to the dead-letter topic.
    pub(super) fn is_exhausted(&self, job: &Job) -> bool {
        self.is_at_delivery_limit(job) && !(self.exhausted_on_receive && job.is_undecided())
    }

    /// Where a job waits that has come back, unless its order of delivery parks it.
    pub(super) fn queue_for(&self, job: &Job) -> Queue {
        match self.is_exhausted(job) {
            true => Queue::Exhausted,
            false => Queue::Waiting,
        }
    }

    /// Whether a job is delivered in isolation, as a suspected poison message. One expired lease is
    /// common, as when a worker's machine fails, and isolation is slow. So it takes two, unless
    /// this is the job's last delivery.
    pub(super) fn needs_isolated_delivery(&self, job: &Job) -> bool {
        let is_last_delivery = self
            .max_deliveries
            .is_some_and(|max| job.deliveries.saturating_add(1) >= max);

        job.silences >= 2 || (job.silences == 1 && is_last_delivery)
    }

    /// The retry backoff of a failed job whose consumer gave no delay; 0 for an exhausted job.
    pub(super) fn backoff_ms(&self, job: &Job) -> u64 {
        let backoff = self.backoff.filter(|_| !self.is_exhausted(job));
        backoff.map_or(0, |backoff| backoff.delay_ms(job.deliveries, job.nonce.0))
    }
}

impl Topic {
    /// The settings that a lease table follows.
    pub fn delivery_policy(&self) -> DeliveryPolicy {
        let settings = &self.settings;
        let fifo = self.sqs_queue().filter(|_| settings.ordered);
        DeliveryPolicy {
            max_leases: settings.max_leases,
            max_deliveries: settings.max_deliveries,
            backoff: settings.retry_backoff,
            ordered: settings.ordered,
            runs: fifo.is_some(),
            replaces: settings.replace_waiting,
            fair: settings.fair,
            key_max_leases: settings.key_max_leases,
            paused: settings.paused,
            exhausted_on_receive: self.sqs_queue().is_some(),
            queue_delay_ms: fifo.map(|queue| u64::from(queue.delay_s) * 1_000),
        }
    }
}
