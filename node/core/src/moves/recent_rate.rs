//! The bandwidth of a long copy as operators see it. Its mean would show one stall for hours.

/// The rate covers one or two spans of this much copying.
const SPAN_US: u64 = 5_000_000;

#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    bytes: u64,
    us: u64,
}

/// The rate of a copy's last seconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecentRate {
    previous_span_start: Sample,
    span_start: Sample,
    latest: Sample,
}

impl RecentRate {
    /// Takes the bytes and the time of all copying so far. Returns bytes/s, once the copy is long
    /// enough for that to differ from its mean.
    pub fn observe(&mut self, bytes: u64, us: u64) -> Option<u64> {
        // A low throttle delivers its pieces far apart, so spans end only when bytes arrive.
        if bytes > self.latest.bytes {
            self.latest = Sample { bytes, us };
            if us.saturating_sub(self.span_start.us) >= SPAN_US {
                self.previous_span_start = core::mem::replace(&mut self.span_start, self.latest);
            }
        }

        let from = self.previous_span_start;
        let copied = u128::from(self.latest.bytes - from.bytes);
        let rate = copied * 1_000_000 / u128::from(self.latest.us.saturating_sub(from.us).max(1));
        u64::try_from(rate).ok().filter(|_| from.bytes > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;

    #[test]
    fn the_rate_is_back_six_seconds_after_a_stall_of_an_hour() {
        let mut rate = RecentRate::default();
        let mut bytes = 0;
        let rates = Vec::from_iter((1..=3_626).map(|second| {
            bytes += if (21..=3_620).contains(&second) {
                0
            } else {
                100
            };
            rate.observe(bytes, second * 1_000_000)
        }));

        assert_eq!(
            [rates[3], rates[19], rates[3_625]],
            [None, Some(100), Some(100)]
        );
    }
}
