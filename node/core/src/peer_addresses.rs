//! Finds the address at which a member is reachable, and decides which process may send Raft
//! messages under its id.
//!
//! When all nodes get new addresses at once, none can register its own: that takes a leader. So an
//! address that answers with a member's id stands in for the registered one.
//!
//! Invariants: such a fallback address is used only after the registered address has failed, ends
//! when the member registers another one, and is never part of the metadata.

use crate::ids::{NodeId, NodeIncarnation};
use crate::meta::{Member, MetaState};
use alloc::collections::BTreeMap;
use alloc::string::String;

/// Fallback addresses of members whose registered address has failed; at most one each.
#[derive(Clone, Debug, Default)]
pub struct FallbackAddresses {
    /// The registered address that failed, and the one that answered.
    known: BTreeMap<NodeId, (String, String)>,
}

impl FallbackAddresses {
    /// The address to use for member `id`: its fallback, or else the registered one.
    pub fn fallback_or_registered<'a>(&'a self, id: &NodeId, registered: &'a str) -> &'a str {
        match self.known.get(id) {
            Some((failed, found)) if failed == registered => found,
            _ => registered,
        }
    }

    /// Records which addresses respond with the id of an unreachable member. Returns whether its
    /// address has changed.
    pub fn record_discovered_addresses(
        &mut self,
        id: &NodeId,
        registered: &str,
        answering: &[&str],
    ) -> bool {
        // If two processes respond with the same node id, keep the one already in use.
        if answering.contains(&self.fallback_or_registered(id, registered)) {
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

impl MetaState {
    /// The member that registered last at `addr`. A dead member keeps its address in the metadata
    /// when another node takes it.
    pub fn member_at_address(&self, addr: &str) -> Option<&Member> {
        let members = self.members.values().map(|member| &**member);
        members
            .filter(|member| member.has_address() && member.addr == addr)
            .max_by_key(|member| member.registered)
    }
}

/// Whether to accept a Raft message from the process `sender`. `speaker` is the connected, recently
/// active process with the same node id, if any. Two processes under one id could vote twice.
pub fn accepts_raft_sender(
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
        let mut detours = FallbackAddresses::default();
        let id = NodeId("a".into());
        assert!(!detours.record_discovered_addresses(&id, "old", &["copy", "old"]));
        assert!(detours.record_discovered_addresses(&id, "old", &["new"]));
        assert!(!detours.record_discovered_addresses(&id, "old", &["copy", "new"]));
        assert_eq!(
            (
                detours.fallback_or_registered(&id, "old"),
                detours.fallback_or_registered(&id, "newer")
            ),
            ("new", "newer")
        );
        assert!(detours.record_discovered_addresses(&id, "old", &[]));
        assert_eq!(detours.fallback_or_registered(&id, "old"), "old");
    }

    #[test]
    fn a_second_process_waits_until_the_first_is_gone_or_replaced() {
        let [first, second] = [1, 2].map(NodeIncarnation);
        assert!(!accepts_raft_sender(second, Some(first), Some(first)));
        assert!(!accepts_raft_sender(second, Some(first), None));
        assert!(accepts_raft_sender(second, None, Some(first)));
        assert!(accepts_raft_sender(second, Some(first), Some(second)));
    }
}
