//! Measures whether zero-filling pays for groups of medium size.
//!
//! Zero-filling saves a metadata write and doubles the bytes written. With groups of 64 KiB it made
//! one disk a third faster and another a third slower, so a log times both modes periodically.

use std::time::Duration;

/// Groups in the trial of one mode. The first half still sees effects of the other mode and is not
/// timed.
const TRIAL_GROUPS: u64 = 48;
/// Groups after which both modes are tried again; the slower mode gets a fortieth of them.
const ROUND_GROUPS: u64 = 40 * TRIAL_GROUPS;

#[derive(Debug, Default)]
pub(crate) struct FillTrial {
    groups: u64,
    /// Time taken without zeros, and with them.
    took: [Duration; 2],
}

impl FillTrial {
    pub(super) fn record(&mut self, took: Duration) {
        if let Some(sum) = self.took.get_mut((self.groups / TRIAL_GROUPS) as usize)
            && self.groups % TRIAL_GROUPS >= TRIAL_GROUPS / 2
        {
            *sum += took;
        }
        self.groups += 1;
        if self.groups == ROUND_GROUPS {
            *self = Self::default();
        }
    }

    pub(super) fn fills(&self) -> bool {
        match self.groups / TRIAL_GROUPS {
            0 => false,
            1 => true,
            _ => self.took[1] < self.took[0],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slower_mode_runs_only_for_its_trial_even_if_the_disk_changes() {
        let mut trial = FillTrial::default();
        for zeros_pay in [true, false, true] {
            let mut slow = 0;
            for _ in 0..ROUND_GROUPS {
                let wrong = u64::from(trial.fills() != zeros_pay);
                slow += wrong;
                trial.record(Duration::from_micros(300 + 100 * wrong));
            }
            assert_eq!(slow, TRIAL_GROUPS);
        }
    }
}
