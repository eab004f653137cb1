//! Shows operators which nodes are far above their share of the load, and the moves that would even
//! it out. The leader only plans these moves; the caller starts them.

use crate::ControlCore;
use crate::plans::{plan_request_fault, topic_name_of_partition};
use narad_core::meta::MetaState;
use narad_core::planner::{self, Cure, EvenOutObstacle, EvenOutPlan, EvenOutStep, NodeOutlook};
use narad_wire::client::{EvenOutView, Fact, FactKind, NodeOutlookView, PlanStepView};
use narad_wire::error::{ErrorCode, WireFault};
use std::sync::Arc;

impl ControlCore {
    pub(super) async fn even_out_view(&self, has_begun: bool) -> Result<EvenOutView, WireFault> {
        if let Some((leader, _forward_permit)) = self.whom_to_ask() {
            let response = self.fetch_even_out_plan(&leader, has_begun).await;
            return response.map_err(plan_request_fault);
        }

        self.require_leadership().await?;
        let state = self.state();
        let obstacle = match self.plan_even_out(state.clone(), has_begun).await {
            Ok(plan) => return Ok(plan_to_view(&state, &plan)),
            Err(obstacle) => obstacle,
        };

        let hint = match obstacle {
            EvenOutObstacle::Paused => "narad cluster resume ends the pause",
            EvenOutObstacle::Dead(_) | EvenOutObstacle::Draining(_) | EvenOutObstacle::Hung(_) => {
                "try again when it is healthy or has left; narad cluster moves shows any move that waits for it"
            }
            EvenOutObstacle::Moving | EvenOutObstacle::Unreported(_) => {
                let mut view = EvenOutView::default();
                view.waits_for = obstacle.to_string();
                return Ok(view);
            }
        };
        let message = format!("the load cannot be evened out while {obstacle}");
        Err(WireFault::new(ErrorCode::Refused, message).hint(hint))
    }

    /// The notes of `cluster plan` about nodes far above their share.
    pub(super) async fn skew_facts(&self, state: Arc<MetaState>) -> Vec<Fact> {
        let plan = self.plan_even_out(state, false).await.unwrap_or_default();

        let facts = plan.skews.iter().map(|skew| {
            let mut fact = Fact::new(FactKind::Skewed, format!("balanced by count, but {skew}"));
            fact.node.clone_from(&skew.node.0);
            fact
        });
        facts.collect()
    }

    /// Plans on a helper thread, so that Raft need not wait.
    async fn plan_even_out(
        &self,
        state: Arc<MetaState>,
        has_begun: bool,
    ) -> Result<EvenOutPlan, EvenOutObstacle> {
        let known = self.disk_usage();
        let limits = self.plan_limits();

        narad_wire::runtime::wakers::blocking(move || {
            planner::plan_even_out(&state, known.as_reported_usage(), limits, has_begun)
        })
        .await
    }
}

fn plan_to_view(state: &MetaState, plan: &EvenOutPlan) -> EvenOutView {
    let step_to_view = |step: &EvenOutStep| PlanStepView {
        topic: topic_name_of_partition(state, step.key),
        partition: step.key.partition.0,
        from: step.owner.0.clone(),
        to: step.target.0.clone(),
        bytes: step.bytes,
        reason: match step.is_manual {
            true => "evens out the load".into(),
            false => "keeps the counts equal".into(),
        },
    };
    let lasting_skews = plan.skews.iter().filter(|skew| skew.cure != Cure::EvenOut);

    let mut view = EvenOutView::default();
    view.steps = plan.steps.iter().map(step_to_view).collect();
    view.later = plan.later.iter().map(step_to_view).collect();
    view.nodes = plan.nodes.iter().map(outlook_to_view).collect();
    view.partial = plan.is_partial;
    view.notes = lasting_skews.map(ToString::to_string).collect();
    view
}

fn outlook_to_view(outlook: &NodeOutlook) -> NodeOutlookView {
    let mut view = NodeOutlookView::default();
    view.node = outlook.node.0.clone();
    view.fair = outlook.fair.into();
    view.now = outlook.now.into();
    view.after = outlook.after.into();
    view
}
