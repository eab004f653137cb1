//! The wait between attempts that doubles with each failure. Callers add their own jitter.

use core::time::Duration;

/// The bounds of a doubling wait.
#[derive(Clone, Copy, Debug)]
pub struct Doubling {
    /// The wait after the first failure.
    pub first: Duration,
    /// No wait is longer.
    pub longest: Duration,
}

impl Doubling {
    /// From bounds in ms.
    pub const fn from_ms(first_ms: u64, longest_ms: u64) -> Self {
        Self {
            first: Duration::from_millis(first_ms),
            longest: Duration::from_millis(longest_ms),
        }
    }

    /// The wait after this many failures in a row.
    pub fn wait(self, failures: u32) -> Duration {
        let factor = 2_u32.saturating_pow(failures.saturating_sub(1));
        self.first.saturating_mul(factor).min(self.longest)
    }

    /// As [`Self::wait`], in ms.
    pub fn wait_ms(self, failures: u32) -> u64 {
        self.wait(failures).as_millis() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_doubles_up_to_its_bound_and_stays_there() {
        let backoff = Doubling::from_ms(50, 300);
        let waits = [1, 2, 3, 4, 64, u32::MAX].map(|failures| backoff.wait_ms(failures));
        assert_eq!(waits, [50, 100, 200, 300, 300, 300]);
    }
}
