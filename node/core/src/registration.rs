//! Decides whether a process may take the place of its node's registered one.
//!
//! A request to register can outlive its process: it waits for a majority, or in the network. The
//! ids of processes are random, so they do not tell which of two is the newer. If a killed process
//! were registered after its successor, the living one would count as replaced, and end.
//!
//! So the leader first calls the address that the request names. It handles one request of a node
//! at a time, so a process that answers has run after the registered one had asked. It is then
//! either the successor, or a second process that really runs.
//!
//! Invariants: a process that does not answer replaces only one that is marked dead.

use crate::ids::NodeIncarnation;
use crate::meta::{Member, MemberStatus};

/// What becomes of a process that asks to replace the registered one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Succession {
    /// Its registration is proposed.
    Allowed,
    /// It does not answer, and the registered process may still run. It has to ask again.
    Unproven,
    /// Another process of its node has its address. It has ended, or else it must end.
    AddressTaken,
}

impl Member {
    /// Whether registering `applicant` would replace this member's process. A repeated request
    /// changes nothing, and that of a process which was replaced before is refused.
    pub fn would_be_replaced_by(&self, applicant: NodeIncarnation) -> bool {
        applicant != self.incarnation && !self.past.contains(&applicant)
    }
}

impl Succession {
    /// `answering` is the process of the same node that answers at the applicant's address, if any.
    /// `registered` is the status of the process that would be replaced.
    pub fn decide(
        applicant: NodeIncarnation,
        answering: Option<NodeIncarnation>,
        registered: MemberStatus,
    ) -> Self {
        match (answering, registered) {
            (Some(process), _) if process == applicant => Self::Allowed,
            (Some(_), _) => Self::AddressTaken,
            (None, MemberStatus::Alive) => Self::Unproven,
            // A node with a wrong address must not stay out for good: others may find it by its id.
            (None, MemberStatus::Dead) => Self::Allowed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_process_that_answers_replaces_one_that_may_run() {
        let applicant = NodeIncarnation(1);
        let other = NodeIncarnation(2);

        for (answering, registered, expected) in [
            (Some(applicant), MemberStatus::Alive, Succession::Allowed),
            (Some(applicant), MemberStatus::Dead, Succession::Allowed),
            (Some(other), MemberStatus::Alive, Succession::AddressTaken),
            (Some(other), MemberStatus::Dead, Succession::AddressTaken),
            (None, MemberStatus::Alive, Succession::Unproven),
            (None, MemberStatus::Dead, Succession::Allowed),
        ] {
            let decided = Succession::decide(applicant, answering, registered);
            assert_eq!(decided, expected, "{answering:?}, {registered:?}");
        }
    }
}
