//! The cluster's members with the warnings about their disks.
//!
//! In JSON and OpenAPI these types are [`MemberView`] and [`MembersView`] with more fields.

use super::{Fact, LoadView, MemberView, MembersView, Unreached, older_sentences, schemas};
use narad_core::health::{self, Symptoms};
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
    /// The worst that is known about the node, also without a leader: `well`, `suspect`,
    /// `degraded`, `full`, `hung`, `unreachable` or `dead`. Absent in a list that was asked for
    /// with `local`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub health: String,
    /// What holds back the removal of this draining node. If the leader or the node that is asked
    /// is of a release before 0.20.0, most have the kind `other`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub facts: Vec<Fact>,
    /// Whether the node runs with `NARAD_FINALIZE=manual`; absent if not. It takes release 0.21.0
    /// on the node, and on the leader unless the node itself is asked.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub finalizes_manually: bool,
    /// The release that has made the node's data directory: 0.0.0 for one before 0.21.0, and empty
    /// if the node has not reported it.
    #[serde(skip)]
    pub first_release: String,
    /// Why the node's certificate is refused, for example because it has expired. Nodes do not
    /// report this: `narad cluster members` finds it out by connecting to each.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    pub certificate_problem: Option<String>,
}

impl From<MemberView> for FullMemberView {
    fn from(member: MemberView) -> Self {
        Self {
            facts: older_sentences::obstacles_of(&member),
            member,
            disk_warning: None,
            disk_hung: false,
            suspects: Vec::new(),
            load: None,
            health: String::new(),
            finalizes_manually: false,
            first_release: String::new(),
            certificate_problem: None,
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
    /// The oldest release that nodes can go back to; absent from a node before release 0.20.0.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub oldest_release: String,
    /// The features that wait until the upgrade is finalised.
    #[serde(default)]
    pub awaits_finalization: Vec<String>,
    /// The cluster's id in hexadecimal, if it is known.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cluster: String,
    /// The id of the node that was asked.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub answered_by: String,
    /// The user who has asked, if there is a login.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub user: String,
}

impl FullMembersView {
    /// Whether a leader has confirmed the list. A follower remembers its last leader, even if that
    /// one does not answer.
    pub fn has_leader(&self) -> bool {
        !self.local && !self.leader.is_empty()
    }

    /// Whether the last leader's certificate is refused. It goes on leading over its open
    /// connections, although no node can open another to ask it.
    #[doc(hidden)]
    pub fn is_leader_untrusted(&self) -> bool {
        let mut members = self.members.iter();
        members.any(|member| member.id == self.leader && member.certificate_problem.is_some())
    }

    /// Sets each member's `health`.
    #[doc(hidden)]
    pub fn judge_health(&mut self) {
        let symptoms = Vec::from_iter(self.members.iter().map(symptoms_of));
        let judged = health::judge(&symptoms);

        for (member, health) in self.members.iter_mut().zip(judged) {
            member.health = health.name().into();
        }
    }
}

fn symptoms_of(member: &FullMemberView) -> Symptoms<'_> {
    let suspects = member.suspects.iter();

    Symptoms {
        id: &member.id,
        is_dead: member.status != "alive",
        is_disk_hung: member.disk_hung,
        is_disk_full: member.is_disk_full(),
        has_failed_partitions: member.failed_partitions > 0,
        suspects: suspects.map(|peer| (&*peer.node, &*peer.reason)).collect(),
    }
}

impl From<MembersView> for FullMembersView {
    fn from(view: MembersView) -> Self {
        Self {
            members: view.members.into_iter().map(Into::into).collect(),
            leader: view.leader,
            term: view.term,
            applied: view.applied,
            local: view.local,
            ..Self::default()
        }
    }
}

impl From<FullMembersView> for MembersView {
    fn from(view: FullMembersView) -> Self {
        Self {
            members: view.members.into_iter().map(|full| full.member).collect(),
            leader: view.leader,
            term: view.term,
            applied: view.applied,
            local: view.local,
        }
    }
}
