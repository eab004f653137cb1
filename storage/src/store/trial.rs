//! Whether zeros ahead pay for groups of medium size.
//!
//! They save a metadata write and double the bytes. At 64 KiB one disk is a third faster with them and another a
//! third slower, so a log tries both now and then.

use std::time::Duration;

/// Groups of one try. The first half still meets what the other way has left, and is not timed.
const TRY_GROUPS: u64 = 48;
/// Groups after which both ways are tried again: the slower one gets a fortieth.
const ROUND_GROUPS: u64 = 40 * TRY_GROUPS;

#[derive(Debug, Default)]
pub(crate) struct Trial {
    groups: u64,
    /// Time taken without zeros, and with them.
    took: [Duration; 2],
}

impl Trial {
    pub(super) fn note(&mut self, took: Duration) {
        if let Some(sum) = self.took.get_mut((self.groups / TRY_GROUPS) as usize)
            && self.groups % TRY_GROUPS >= TRY_GROUPS / 2
        {
            *sum += took;
        }
        self.groups += 1;
        if self.groups == ROUND_GROUPS {
            *self = Self::default();
        }
    }

    pub(super) fn fills(&self) -> bool {
        match self.groups / TRY_GROUPS {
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
    fn the_slower_way_gets_only_its_try_also_when_the_disk_changes() {
        let mut trial = Trial::default();
        for zeros_pay in [true, false, true] {
            let mut slow = 0;
            for _ in 0..ROUND_GROUPS {
                let wrong = u64::from(trial.fills() != zeros_pay);
                slow += wrong;
                trial.note(Duration::from_micros(300 + 100 * wrong));
            }
            assert_eq!(slow, TRY_GROUPS);
        }
    }
}
