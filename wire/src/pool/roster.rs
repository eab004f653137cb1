//! A client's list of node addresses, and the check that each node belongs to the client's cluster.
//!
//! Invariants: a bootstrap address is never forgotten. A discovered address is used only if its
//! node reports the cluster's id or, while that is unknown, a member's incarnation. Behind a
//! tunnel, or after a node has left, such an address can lead to another cluster with the same node
//! and topic names.

use crate::limits::CLIENT_MAX_SERVERS;
use crate::view::{MemberView, NodeView};
use std::rc::Rc;

struct Member {
    id: String,
    addr: Rc<str>,
    incarnation: u64,
    is_dead: bool,
}

/// A bootstrap address that the user configured.
struct Given {
    addr: Rc<str>,
    /// The id of the node that last responded at this address.
    node: Option<String>,
}

/// The bootstrap addresses and cluster members that one client knows.
#[derive(Default)]
pub(crate) struct KnownNodes {
    given: Vec<Given>,
    members: Vec<Member>,
    /// Whether `members` is the complete member list, and not only the owners of some topics.
    is_whole: bool,
    /// Kept apart from `members`, since a producer asks for every record.
    has_dead_members: bool,
    /// The cluster's id; 0 until a node reports it.
    cluster: u64,
    /// The bootstrap addresses, followed by the discovered ones.
    servers: Vec<Rc<str>>,
    /// The index of the preferred server, which calls try first.
    current: usize,
}

impl KnownNodes {
    pub(crate) fn new(servers: &[String]) -> Self {
        let given = servers.iter().map(|addr| Given {
            addr: Rc::from(addr.as_str()),
            node: None,
        });
        let mut roster = Self {
            given: given.collect(),
            ..Self::default()
        };
        roster.list_servers();
        roster
    }

    pub(crate) fn addresses(&self) -> &[Rc<str>] {
        &self.servers
    }

    pub(crate) fn is_bootstrap_address(&self, addr: &str) -> bool {
        self.given.iter().any(|given| *given.addr == *addr)
    }

    pub(crate) fn has_dead_members(&self) -> bool {
        self.has_dead_members
    }

    /// Whether the cluster counts the node at `addr` as dead. A call there may wait out its
    /// timeout.
    pub(crate) fn is_dead(&self, addr: &str) -> bool {
        let mut there = self
            .members
            .iter()
            .filter(|member| *member.addr == *addr)
            .peekable();
        there.peek().is_some() && there.all(|member| member.is_dead)
    }

    /// The address that the member with this id advertises.
    pub(crate) fn address_of(&self, id: &str) -> Option<Rc<str>> {
        let member = self.members.iter().find(|member| member.id == id)?;
        Some(member.addr.clone()).filter(|addr| !addr.is_empty())
    }

    /// The id of the node that has last answered at `addr`, or else advertises it.
    pub(crate) fn node_at(&self, addr: &str) -> Option<&str> {
        let given = self.given.iter().find(|given| *given.addr == *addr);
        let member = self.members.iter().find(|member| *member.addr == *addr);
        given
            .and_then(|given| given.node.as_deref())
            .or(member.map(|member| member.id.as_str()))
    }

    /// The server `places` positions after the preferred one, wrapping around.
    pub(crate) fn nth_failover_address(&self, places: usize) -> Option<Rc<str>> {
        let at = (self.current + places).checked_rem(self.servers.len())?;
        Some(self.servers[at].clone())
    }

    /// Makes this server the one that calls try first.
    pub(crate) fn set_preferred_address(&mut self, addr: &str) {
        let at = self.servers.iter().position(|server| **server == *addr);
        self.current = at.unwrap_or(0);
    }

    /// Merges `members` into the known members, or with `is_whole` replaces the list.
    pub(crate) fn update_members(&mut self, members: &[MemberView], is_whole: bool) {
        // Ignore an empty member list, which comes from a node that is still joining.
        if is_whole && !members.is_empty() {
            self.is_whole = true;
            self.members.clear();
        }
        for told in members {
            let member = Member {
                id: told.id.clone(),
                addr: Rc::from(told.addr.as_str()),
                incarnation: told.incarnation,
                is_dead: told.status == "dead",
            };
            match self.members.iter().position(|member| member.id == told.id) {
                Some(at) => self.members[at] = member,
                None if self.members.len() < CLIENT_MAX_SERVERS => self.members.push(member),
                None => {}
            }
        }
        self.list_servers();
    }

    /// Whether the client may use the node that responded at `addr`. `cluster` is the cluster id
    /// that it reported, or 0.
    pub(crate) fn verify_membership(&mut self, addr: &str, node: &NodeView, cluster: u64) -> bool {
        let is_ours = self.is_ours(addr, node, cluster);
        let Some(at) = self.given.iter().position(|given| *given.addr == *addr) else {
            return is_ours;
        };
        // A bootstrap address defines which cluster the client uses, unless its node has left that
        // cluster.
        let has_left =
            |id: &String| self.is_whole && self.members.iter().all(|member| member.id != *id);
        if !is_ours && self.cluster != 0 && self.given[at].node.as_ref().is_some_and(has_left) {
            return false;
        }
        self.given[at].node = Some(node.id.clone());
        if cluster != 0 && std::mem::replace(&mut self.cluster, cluster) != 0 && !is_ours {
            self.is_whole = false;
            self.members.clear();
            self.list_servers();
        }
        true
    }

    fn is_ours(&self, addr: &str, node: &NodeView, cluster: u64) -> bool {
        if cluster != 0 && self.cluster != 0 {
            return cluster == self.cluster;
        }
        let members = || self.members.iter();
        members().any(|member| member.incarnation == node.incarnation)
            || !members().any(|member| *member.addr == *addr && member.incarnation != 0)
    }

    fn list_servers(&mut self) {
        self.has_dead_members = self.members.iter().any(|member| member.is_dead);

        let current = self.nth_failover_address(0);
        self.servers = self.given.iter().map(|given| given.addr.clone()).collect();
        for Member { addr, .. } in &self.members {
            if !addr.is_empty() && !self.servers.contains(addr) {
                self.servers.push(addr.clone());
            }
        }
        self.set_preferred_address(current.as_deref().unwrap_or_default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u64) -> NodeView {
        NodeView {
            id: format!("n{}", number % 10),
            incarnation: number,
            ..NodeView::default()
        }
    }

    fn members(numbers: &[u64]) -> Vec<MemberView> {
        let member = |number: &u64| MemberView {
            id: node(*number).id,
            addr: format!("a{}", number % 10),
            incarnation: *number,
            ..MemberView::default()
        };
        numbers.iter().map(member).collect()
    }

    /// Was given `a1`, and has learned `a2` and `a3`.
    fn roster(cluster: u64) -> KnownNodes {
        let mut roster = KnownNodes::new(&["a1".into()]);
        assert!(roster.verify_membership("a1", &node(1), cluster));
        roster.update_members(&members(&[1, 2, 3]), true);
        roster
    }

    #[test]
    fn members_come_and_go_and_the_given_address_stays() {
        let mut roster = roster(7);
        roster.set_preferred_address("a3");
        roster.update_members(&members(&[3, 4]), true);
        roster.update_members(&members(&[5]), false);
        roster.update_members(&members(&[]), true);
        assert_eq!(roster.addresses().join(" "), "a1 a3 a4 a5");
        assert_eq!(roster.nth_failover_address(0).as_deref(), Some("a3"));
    }

    #[test]
    fn a_learned_address_must_show_the_cluster_or_else_an_incarnation() {
        assert!(
            roster(7).verify_membership("a2", &node(12), 7),
            "it has restarted"
        );
        assert!(!roster(7).verify_membership("a2", &node(12), 8));
        for (ours, theirs) in [(0, 0), (7, 0), (0, 8)] {
            let mut roster = roster(ours);
            assert!(roster.verify_membership("a2", &node(2), theirs));
            assert!(!roster.verify_membership("a2", &node(12), theirs));
            roster.update_members(&members(&[12]), false);
            assert!(roster.verify_membership("a2", &node(12), theirs));
        }
    }

    #[test]
    fn the_given_address_leads_to_a_new_cluster_unless_its_node_has_left_the_old_one() {
        let mut anew = roster(7);
        assert!(anew.verify_membership("a1", &node(11), 8));
        assert_eq!(anew.addresses().join(" "), "a1");
        let mut drained = roster(7);
        drained.update_members(&members(&[2, 3]), true);
        assert!(!drained.verify_membership("a1", &node(11), 8));
        assert!(drained.verify_membership("a1", &node(14), 7));
    }
}
