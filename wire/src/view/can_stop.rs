//! Whether a node may be stopped now.

use super::MembersView;
use crate::error::{ErrorCode, WireFault};
use narad_core::health::Health;
use narad_core::stopping::{self, MemberFacts, StopObstacle, StopProbe};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

const ENDS_QUORUM: &str = "the cluster has fewer than three voters, so it has no leader while this \
    node is stopped";

/// Whether a node may be stopped now. The answer reserves nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct CanStopView {
    /// The node's id.
    pub id: String,
    /// Whether it may be stopped.
    pub can_stop: bool,
    /// Why not; empty if it may.
    pub reasons: Vec<StopReasonView>,
    /// What stopping it costs, although it may be stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// One reason not to stop a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct StopReasonView {
    /// `no_leader`, `unwell`, `no_answer`, `certificate`, `not_serving`, `moving`, `draining` or
    /// `backup`.
    pub kind: String,
    /// The member that the reason is about; absent for `no_leader`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The reason, for people.
    pub message: String,
}

impl From<&StopObstacle> for StopReasonView {
    fn from(obstacle: &StopObstacle) -> Self {
        Self {
            kind: obstacle.kind().into(),
            node: obstacle.node().map(Into::into),
            message: obstacle.to_string(),
        }
    }
}

impl CanStopView {
    /// All reasons in one sentence.
    pub fn describe_refusal(&self) -> String {
        let reasons = Vec::from_iter(self.reasons.iter().map(|reason| reason.message.as_str()));
        format!("{} may not be stopped now: {}", self.id, reasons.join("; "))
    }

    /// Judges the member `id`. `probes` has the members' answers, in their order.
    ///
    /// # Errors
    /// `notMember` if there is no such member, or `unavailable` if no leader confirms that.
    #[doc(hidden)]
    pub fn judge(
        id: &str,
        view: &MembersView,
        probes: Vec<Option<StopProbe>>,
    ) -> Result<Self, WireFault> {
        let members = view.members.iter().zip(probes);
        let members = Vec::from_iter(members.map(|(member, probe)| MemberFacts {
            id: &member.id,
            health: Health::from_name(&member.health),
            is_voter: matches!(&*member.role, "leader" | "voter"),
            is_draining: member.draining,
            is_moving: member.inbound > 0 || member.outbound > 0,
            probe,
            certificate_problem: member.certificate_problem.as_deref(),
        }));

        let Some(node) = members.iter().find(|member| member.id == id) else {
            return Err(no_member(id, view.has_leader()));
        };
        let mut verdict = stopping::judge(node, &members, view.has_leader());
        if view.is_leader_untrusted() {
            verdict.obstacles.retain(|it| *it != StopObstacle::NoLeader);
        }

        Ok(Self {
            id: id.into(),
            can_stop: verdict.obstacles.is_empty(),
            reasons: verdict.obstacles.iter().map(Into::into).collect(),
            warning: verdict.ends_quorum.then(|| ENDS_QUORUM.into()),
        })
    }
}

fn no_member(id: &str, is_confirmed: bool) -> WireFault {
    let id = id.escape_debug();

    if is_confirmed {
        WireFault::new(ErrorCode::NotMember, format!("there is no member {id}"))
            .hint("see narad cluster members for the ids")
    } else {
        let message = format!("the node that was asked knows neither a member {id} nor a leader");
        WireFault::new(ErrorCode::Unavailable, message).hint("ask another node, or try again")
    }
}
