//! The cluster's members, with their figures and their health.

use super::{Fact, LoadView, Unreached};
use narad_core::defaults::DISK_FULL_BYTES;
use narad_core::features::Feature;
use narad_core::health::{self, Symptoms};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, Serializer};

/// One member of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct MemberView {
    /// Node id.
    pub id: String,
    /// `host:port` of the node's Cap'n Proto listener.
    pub addr: String,
    /// `host:port` of the node's bulk listener, for partition copies.
    pub bulk_addr: String,
    /// `host:port` of the node's admin port; empty: none.
    pub http_addr: String,
    /// The node's liveness: `alive` or `dead`.
    pub status: String,
    /// Whether the node is being drained for removal.
    pub draining: bool,
    /// The node's Raft role: `leader`, `voter`, `learner` or `none`.
    pub role: String,
    /// Number of partitions that the node owns.
    pub owned: u32,
    /// Number of partitions moving to the node.
    pub inbound: u32,
    /// Number of partitions moving off the node.
    pub outbound: u32,
    /// Number of shard threads.
    pub shards: u32,
    /// The Narad version that the node runs.
    pub version: String,
    /// Free bytes on the node's data disk; unknown until the node reports to the current leader.
    pub disk_free_bytes: Option<u64>,
    /// Used bytes on the node's data disk; unknown until the node reports to the current leader.
    pub disk_used_bytes: Option<u64>,
    /// Records waiting in the node's ingress WALs, as last reported to the current leader; known
    /// only there.
    pub undispatched: Option<u64>,
    /// What blocks the removal of this draining node; empty if nothing does.
    pub held: String,
    /// Number of partitions that the node owns and cannot open, write or read, as last reported.
    #[serde(default)]
    pub failed_partitions: u32,
    /// Identifies this run of the node's process; it changes at each restart.
    pub incarnation: u64,
    /// Why the node's disk can lose confirmed records; absent if no reason is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_warning: Option<String>,
    /// Whether the node is alive but its disk ends no writes, so that it is not ready and refuses
    /// produce.
    #[serde(default)]
    pub disk_hung: bool,
    /// The living members that this one routes around, and why.
    #[serde(default)]
    pub suspects: Vec<Unreached>,
    /// The load of the partitions that the node owns; absent if it is dead or has not reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load: Option<LoadView>,
    /// The worst that is known about the node, also without a leader: `well`, `suspect`,
    /// `degraded`, `full`, `hung`, `unreachable` or `dead`. Absent in a list that was asked for
    /// with `local`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub health: String,
    /// What holds back the removal of this draining node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub facts: Vec<Fact>,
    /// Whether the node runs with `NARAD_FINALIZE=manual`; absent if not.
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

impl MemberView {
    /// Whether the node is alive but refuses records because its disk is full.
    pub fn is_disk_full(&self) -> bool {
        // A node that could not query its disk reports 0 for both free and used bytes.
        let free = self
            .disk_free_bytes
            .filter(|_| self.disk_used_bytes > Some(0));
        self.status == "alive" && free.is_some_and(|free| free < DISK_FULL_BYTES)
    }

    /// Features that the cluster does not use until this member is upgraded.
    pub fn features_awaiting_upgrade(&self) -> Vec<&'static str> {
        Feature::unsupported_by_version(&self.version).collect()
    }
}

/// The cluster's members and its Raft status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct MembersView {
    /// The members, by id. In JSON each also has `holds_back`, the features that await its upgrade.
    #[serde(serialize_with = "serialize_members")]
    #[schemars(with = "Vec<Member>")]
    pub members: Vec<MemberView>,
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
    /// The release up to which the stored formats are finalised; no older node can open them.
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

impl MembersView {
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

fn symptoms_of(member: &MemberView) -> Symptoms<'_> {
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

// The JSON of a member adds derived values, and the names that Narad's Go implementation uses.
#[derive(Serialize, JsonSchema)]
struct Member<'a> {
    #[serde(flatten)]
    view: &'a MemberView,
    /// Features that wait for this member's upgrade.
    holds_back: Vec<&'static str>,
    /// Whether the node refuses records because its disk is full.
    disk_full: bool,
    owned_partitions: u32,
    outbound_moves: u32,
}

fn serialize_members<S: Serializer>(members: &[MemberView], to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(members.iter().map(|view| Member {
        view,
        holds_back: view.features_awaiting_upgrade(),
        disk_full: view.is_disk_full(),
        owned_partitions: view.owned,
        outbound_moves: view.outbound,
    }))
}
