//! The time budget for copies to wait for their node's durable writes.
//!
//! Invariants: copies wait for at most a third of the time, plus the saved budget, even if every
//! wait overshoots. So a node that always has a durable write in flight slows its copies but never
//! stops them.

/// The largest budget, and so the longest single wait. A durable write takes a few hundred µs on a
/// healthy disk, and a copy need not wait for a lagging one.
const BUDGET_MAX_US: i64 = 1_000;
/// Microseconds of work that earn one microsecond of waiting.
const WORK_PER_WAIT: i64 = 2;

/// A token bucket of waiting time, filled by copying.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopyWaitBudget {
    /// The waiting time left; negative after a wait that overshot.
    balance_us: i64,
}

impl CopyWaitBudget {
    /// Creates an empty budget.
    pub const fn new() -> Self {
        Self { balance_us: 0 }
    }

    /// Credits `us` µs of copying, and returns how many µs copies may wait.
    pub fn credit_work_time(&mut self, us: u64) -> u64 {
        let earned = signed(us) / WORK_PER_WAIT;
        self.balance_us = self.balance_us.saturating_add(earned).min(BUDGET_MAX_US);
        u64::try_from(self.balance_us).unwrap_or(0)
    }

    /// Charges `us` µs of waiting.
    pub fn charge_wait_time(&mut self, us: u64) {
        self.balance_us = self.balance_us.saturating_sub(signed(us));
    }
}

fn signed(us: u64) -> i64 {
    i64::try_from(us).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::{BUDGET_MAX_US, CopyWaitBudget};

    #[test]
    fn copies_wait_for_a_third_of_the_time_at_most() {
        // Pieces of many lengths, with a durable write always pending. Sleeps overshoot by
        // `late_us`.
        for (piece_us, late_us) in [
            (1, 60),
            (10, 0),
            (350, 0),
            (350, 60),
            (900, 4_000),
            (5_000, 60),
        ] {
            let mut budget = CopyWaitBudget::new();
            let mut worked = 0;
            let mut waited = 0;
            for _ in 0..100_000 {
                worked += piece_us;
                let allowed_us = budget.credit_work_time(piece_us);
                assert!(allowed_us <= BUDGET_MAX_US as u64);
                if allowed_us > 0 {
                    budget.charge_wait_time(allowed_us + late_us);
                    waited += allowed_us + late_us;
                }
            }

            assert!(
                waited * 2 <= worked + 2 * late_us,
                "{piece_us}: {waited} of {worked}"
            );
        }
    }

    #[test]
    fn a_write_now_and_then_is_waited_for_to_its_end() {
        let mut budget = CopyWaitBudget::new();
        // 500 writes a second of 0.4 ms each, between pieces of 0.35 ms.
        for _ in 0..100 {
            for _ in 0..4 {
                budget.credit_work_time(350);
            }
            assert!(budget.credit_work_time(200) >= 400);
            budget.charge_wait_time(400);
        }
    }
}
