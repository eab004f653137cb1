//! The cluster's members with the warnings about their disks.
//!
//! In JSON and OpenAPI these types are [`MemberView`] and [`MembersView`] with more fields.

use super::{LoadView, MemberView, MembersView, Unreached, schemas};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::borrow::Borrow;
use std::ops::Deref;

/// One member of the cluster, and whether its disk hangs or can lose records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "MemberView")]
#[non_exhaustive]
pub struct FullMemberView {
    /// The member's addresses, role and figures.
    #[serde(flatten)]
    pub member: MemberView,
    /// Why the node's disk can lose confirmed records; absent if no reason is known. It takes
    /// release 0.16.0 on the node, and on the leader unless the node itself is asked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_warning: Option<String>,
    /// Whether the node is alive but its disk ends no writes, so that it is not ready and refuses
    /// produce. It takes release 0.17.0 on the node, and on the leader unless the node itself is
    /// asked.
    #[serde(default)]
    pub disk_hung: bool,
    /// The living members that this one routes around, and why. It takes release 0.18.0 on the
    /// node, and on the leader unless the node itself is asked.
    #[serde(default)]
    pub suspects: Vec<Unreached>,
    /// The load of the partitions that the node owns; absent if it is dead or has not reported. It
    /// takes release 0.19.0 on the leader, and on the node that is asked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load: Option<LoadView>,
}

impl From<MemberView> for FullMemberView {
    fn from(member: MemberView) -> Self {
        Self {
            member,
            disk_warning: None,
            disk_hung: false,
            suspects: Vec::new(),
            load: None,
        }
    }
}

impl Deref for FullMemberView {
    type Target = MemberView;

    fn deref(&self) -> &MemberView {
        &self.member
    }
}

impl Borrow<MemberView> for FullMemberView {
    fn borrow(&self) -> &MemberView {
        &self.member
    }
}

/// The cluster's members with the warnings about their disks, and its Raft status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "MembersView")]
#[non_exhaustive]
pub struct FullMembersView {
    /// The members, by id. In JSON each also has `holds_back`, the features that await its upgrade.
    #[serde(serialize_with = "schemas::serialize_members")]
    #[schemars(with = "Vec<schemas::Member<FullMemberView>>")]
    pub members: Vec<FullMemberView>,
    /// The leader's id; empty while there is none.
    pub leader: String,
    /// Raft term.
    pub term: u64,
    /// Last log index applied at the answering node.
    pub applied: u64,
    /// Whether the leader was unreachable, so that this is the called node's own metadata, which
    /// may be stale.
    #[serde(default)]
    pub local: bool,
}

/// Converts between the two lists, whose other fields are the same.
macro_rules! convert_members {
    ($from:ty => $to:ty, $each:expr) => {
        impl From<$from> for $to {
            fn from(view: $from) -> Self {
                Self {
                    members: view.members.into_iter().map($each).collect(),
                    leader: view.leader,
                    term: view.term,
                    applied: view.applied,
                    local: view.local,
                }
            }
        }
    };
}
convert_members!(MembersView => FullMembersView, FullMemberView::from);
convert_members!(FullMembersView => MembersView, |full| full.member);
