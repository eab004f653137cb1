//! Where a member is reached, and which process speaks for it.
//!
//! When all nodes get new addresses at once, none can register its own: that takes a leader. So an address that answers
//! with a member's id stands in for the registered one.
//!
//! What this file keeps true: such a detour is taken only after the registered address has failed, ends when the member
//! registers another one, and is never part of the metadata.

use crate::ids::{NodeId, NodeIncarnation};
use alloc::collections::BTreeMap;
use alloc::string::String;

/// Second ways to members; at most one each.
#[derive(Clone, Debug, Default)]
pub struct Detours {
    /// The registered address that failed, and the one that answered.
    known: BTreeMap<NodeId, (String, String)>,
}

impl Detours {
    /// Where to send to `id`.
    #[must_use]
    pub fn addr<'a>(&'a self, id: &NodeId, registered: &'a str) -> &'a str {
        match self.known.get(id) {
            Some((failed, found)) if failed == registered => found,
            _ => registered,
        }
    }

    /// A member could not be reached, and these addresses answer with its id. Whether it is sent to elsewhere now.
    pub fn searched(&mut self, id: &NodeId, registered: &str, answering: &[&str]) -> bool {
        // Of two processes under one id, the one that was spoken to stays.
        if answering.contains(&self.addr(id, registered)) {
            return false;
        }
        match answering.first() {
            Some(&found) if !answering.contains(&registered) => {
                self.known
                    .insert(id.clone(), (registered.into(), found.into()));
                true
            }
            _ => self.known.remove(id).is_some(),
        }
    }
}

/// Whether a Raft message of the process `sender` is taken. `speaker` is the process of the same id that is connected and
/// was heard a moment ago, if any: two under one id would each vote.
#[must_use]
pub fn may_speak(
    sender: NodeIncarnation,
    speaker: Option<NodeIncarnation>,
    registered: Option<NodeIncarnation>,
) -> bool {
    speaker.is_none_or(|speaker| speaker == sender) || registered == Some(sender)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_detour_stands_in_for_one_registered_address_while_it_answers() {
        let (mut detours, id) = (Detours::default(), NodeId("a".into()));
        assert!(!detours.searched(&id, "old", &["copy", "old"]));
        assert!(detours.searched(&id, "old", &["new"]));
        assert!(!detours.searched(&id, "old", &["copy", "new"]));
        assert_eq!(
            (detours.addr(&id, "old"), detours.addr(&id, "newer")),
            ("new", "newer")
        );
        assert!(detours.searched(&id, "old", &[]));
        assert_eq!(detours.addr(&id, "old"), "old");
    }

    #[test]
    fn a_second_process_waits_until_the_first_is_gone_or_replaced() {
        let [first, second] = [1, 2].map(NodeIncarnation);
        assert!(!may_speak(second, Some(first), Some(first)));
        assert!(!may_speak(second, Some(first), None));
        assert!(may_speak(second, None, Some(first)));
        assert!(may_speak(second, Some(first), Some(second)));
    }
}
