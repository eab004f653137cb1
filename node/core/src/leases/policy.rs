//! The settings of a topic that govern its deliveries.

use super::Job;
use crate::defaults::LEASES_MAX;
use serde::{Deserialize, Serialize};

/// How long a failed record waits: `min_ms` after its first delivery, and twice as long after each
/// further one, up to `max_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Backoff {
    /// The shortest wait.
    pub min_ms: u64,
    /// The longest wait.
    pub max_ms: u64,
}

impl Backoff {
    /// The wait after a number of deliveries. `seed` moves it by up to a quarter within the two
    /// bounds, so that records that failed together do not return together.
    #[must_use]
    pub fn delay_ms(self, deliveries: u32, seed: u64) -> u64 {
        let factor = 1_u64 << deliveries.saturating_sub(1).min(63);
        let middle = self.min_ms.saturating_mul(factor).min(self.max_ms);
        let low = (middle - middle / 4).max(self.min_ms);
        let high = middle.saturating_add(middle / 4).min(self.max_ms);
        // Fibonacci hashing spreads consecutive seeds evenly.
        let fraction = u128::from(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        low + ((fraction * (u128::from(high.saturating_sub(low)) + 1)) >> 64) as u64
    }
}

/// The rules of one lease table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Policy {
    /// Records that consumers may hold at a time.
    pub max_leases: u32,
    /// Deliveries after which a record is spent.
    pub max_deliveries: Option<u32>,
    /// `None`: a failed record is due at once.
    pub backoff: Option<Backoff>,
    /// A record is delivered only when the earlier ones of its key are done.
    pub ordered: bool,
    /// In an ordered topic, a consumer may [take](super::LeaseTable::take_runs) several records of one key.
    pub runs: bool,
    /// Nothing is delivered.
    pub paused: bool,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            max_leases: LEASES_MAX as u32,
            max_deliveries: None,
            backoff: None,
            ordered: false,
            runs: false,
            paused: false,
        }
    }
}

impl Policy {
    /// Whether waiting records count as leases. A low bound is how a topic asks for order, which a
    /// fresh record that overtakes a retry would break.
    pub(super) const fn keeps_order(&self) -> bool {
        (self.max_leases as usize) < LEASES_MAX
    }

    pub(super) fn is_spent(&self, job: &Job) -> bool {
        self.max_deliveries.is_some_and(|max| job.deliveries >= max)
    }

    /// Whether a job's next delivery runs alone. One silence is common, as when a worker's machine
    /// fails, and running alone is slow. So it takes two, unless this is the job's last chance.
    pub(super) fn runs_alone(&self, job: &Job) -> bool {
        self.max_deliveries.is_some_and(|max| {
            job.silences >= 2 || (job.silences == 1 && job.deliveries.saturating_add(1) >= max)
        })
    }

    /// The wait of a job that has failed and names no delay. A spent job has nothing to wait for.
    pub(super) fn backoff_ms(&self, job: &Job) -> u64 {
        let backoff = self.backoff.filter(|_| !self.is_spent(job));
        backoff.map_or(0, |backoff| backoff.delay_ms(job.deliveries, job.nonce.0))
    }
}
