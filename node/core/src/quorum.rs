//! Counts the majority behind a read barrier or a lease (R10).
//!
//! Invariants: an answer counts only for the request that it answers, and only in that request's
//! term; during a change of voters, both the old and the new ones need a majority.

use alloc::collections::{BTreeMap, BTreeSet};

/// The fewest of so many voters that are a majority.
pub const fn majority_of(voters: usize) -> usize {
    voters / 2 + 1
}

/// The place of a request, or of a barrier's start, among all that one leader has numbered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestNumber(u64);

/// The latest request in which each peer accepted this node as its leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaderConfirmations<Id> {
    last: RequestNumber,
    /// The request, and the term in which it was sent.
    accepted: BTreeMap<Id, (RequestNumber, u64)>,
}

impl<Id: Clone + Ord> LeaderConfirmations<Id> {
    /// A number above those of all requests sent so far, and below those of all later ones.
    pub const fn next_number(&mut self) -> RequestNumber {
        self.last.0 += 1;
        self.last
    }

    /// Records that `peer` accepted `request`, which was sent in `term`.
    pub fn record(&mut self, peer: &Id, term: u64, request: RequestNumber) {
        match self.accepted.get_mut(peer) {
            Some(latest) => *latest = (request, term).max(*latest),
            None => {
                self.accepted.insert(peer.clone(), (request, term));
            }
        }
    }

    /// Whether a majority of each set of voters accepted `leader` in `term`, in requests that were
    /// sent after `began`. No other leader can then have committed anything before `began`.
    pub fn is_confirmed_since(
        &self,
        began: RequestNumber,
        leader: &Id,
        term: u64,
        voter_sets: &[BTreeSet<Id>],
    ) -> bool {
        let is_recent =
            |&(request, sent_in): &(RequestNumber, u64)| sent_in == term && request > began;
        let accepts = |id: &&Id| *id == leader || self.accepted.get(*id).is_some_and(is_recent);
        let has_majority = |voters: &BTreeSet<Id>| {
            voters.iter().filter(accepts).count() >= majority_of(voters.len())
        };

        !voter_sets.is_empty() && voter_sets.iter().all(has_majority)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_later_requests_of_the_same_term_confirm_a_leader() {
        let voters = [BTreeSet::from([0, 1, 2])];
        let mut confirmations = LeaderConfirmations::<u8>::default();
        let early = confirmations.next_number();
        let began = confirmations.next_number();
        let late = confirmations.next_number();

        confirmations.record(&1, 5, early);
        confirmations.record(&9, 5, late);
        assert!(!confirmations.is_confirmed_since(began, &0, 5, &voters));

        // An answer that is overtaken takes nothing back.
        confirmations.record(&1, 5, late);
        confirmations.record(&1, 4, early);
        assert!(confirmations.is_confirmed_since(began, &0, 5, &voters));
        assert!(!confirmations.is_confirmed_since(began, &0, 6, &voters));
        assert!(!confirmations.is_confirmed_since(began, &0, 5, &[]));
    }

    #[test]
    fn a_leader_that_leaves_does_not_count_among_the_new_voters() {
        let joint = [BTreeSet::from([0, 1, 2]), BTreeSet::from([1, 2])];
        let mut confirmations = LeaderConfirmations::<u8>::default();
        let began = confirmations.next_number();
        let request = confirmations.next_number();

        confirmations.record(&1, 1, request);
        assert!(!confirmations.is_confirmed_since(began, &0, 1, &joint));

        confirmations.record(&2, 1, request);
        assert!(confirmations.is_confirmed_since(began, &0, 1, &joint));
    }
}
