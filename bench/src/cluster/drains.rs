//! How long each node's drain would take, from its plan and the measured pairs.
//!
//! A drain sends to every other node, and most of those pairs were not measured. So a node is taken
//! to send no faster than it did as a source, and to receive no faster than it did as a target.

use super::pairs::Pair;
use crate::error::{RigError, call};
use crate::rig::moves::Mover;
use narad_wire::client::PlanView;
use serde::Serialize;

/// What the drain of a node would move.
pub(super) struct DrainPlan {
    node: String,
    view: PlanView,
}

impl DrainPlan {
    /// Asks for dry runs, which change nothing.
    pub(super) async fn of_all(mover: &Mover) -> Result<Vec<Self>, RigError> {
        let mut plans = Vec::new();
        for node in &mover.nodes {
            let is_cancel = false;
            let is_dry_run = true;
            let client = mover.servers.next();
            let view = client.decommission(&node.id, is_cancel, is_dry_run).await;
            plans.push(Self {
                node: node.id.clone(),
                view: call("previewing a drain", view)?,
            });
        }
        Ok(plans)
    }

    /// The bytes that go to this node. A long plan lists only its first steps, which then stand
    /// for all.
    fn bytes_to(&self, target: &str) -> f64 {
        let steps = || self.view.steps.iter().chain(&self.view.later);
        let listed_bytes: f64 = steps().map(|step| step.bytes as f64).sum();
        let to_target = steps().filter(|step| step.to == target);
        let target_bytes: f64 = to_target.map(|step| step.bytes as f64).sum();
        self.view.total_bytes as f64 * target_bytes / listed_bytes.max(1.0)
    }
}

#[derive(Debug, Serialize)]
pub(super) struct Drain {
    pub(super) node: String,
    pub(super) partitions: u64,
    pub(super) bytes: u64,
    /// Otherwise the bytes and the time are lower bounds.
    pub(super) are_all_sizes_known: bool,
    pub(super) estimated_ms: u64,
    /// Why the node could not leave, even when its partitions have.
    pub(super) blockers: Vec<String>,
}

impl Drain {
    /// `throttle` is the cluster's fixed one. Each partition also takes a freeze, however small.
    pub(super) fn estimate(
        plan: &DrainPlan,
        pairs: &[Pair],
        throttle: Option<u64>,
        freeze_us: u64,
    ) -> Self {
        let mut copy_s: f64 = 0.0;
        for pair in pairs {
            let bytes = match pair.from == plan.node {
                true => plan.view.total_bytes as f64,
                false => plan.bytes_to(&pair.to),
            };
            let bytes_per_s = pair.bytes_per_s.min(throttle.unwrap_or(u64::MAX));
            copy_s = copy_s.max(bytes / bytes_per_s as f64);
        }
        let freezes_ms = plan.view.total_steps.saturating_mul(freeze_us) / 1_000;

        Self {
            node: plan.node.clone(),
            partitions: plan.view.total_steps,
            bytes: plan.view.total_bytes,
            are_all_sizes_known: plan.view.are_all_sizes_known(),
            estimated_ms: ((copy_s * 1e3) as u64).saturating_add(freezes_ms),
            blockers: plan.view.distinct_blockers(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_wire::client::PlanStepView;

    /// The link from n1 to n2 carries 10 bytes a second, and the others 1,000.
    fn ring() -> [Pair; 3] {
        [("n1", "n2", 10), ("n2", "n3", 1_000), ("n3", "n1", 1_000)].map(|(from, to, rate)| Pair {
            from: from.into(),
            to: to.into(),
            bytes_per_s: rate,
            ..Pair::default()
        })
    }

    /// 500 bytes go to each of the two other nodes.
    fn plan(node: &str) -> DrainPlan {
        let mut view = PlanView::default();
        for to in ["n1", "n2", "n3"].into_iter().filter(|to| *to != node) {
            view.steps.push(PlanStepView {
                to: to.into(),
                bytes: 500,
                ..PlanStepView::default()
            });
        }
        view.total_steps = 2;
        view.total_bytes = 1_000;
        DrainPlan {
            node: node.into(),
            view,
        }
    }

    #[test]
    fn a_drain_is_as_slow_as_its_source_or_its_slowest_target() {
        let estimate = |node| Drain::estimate(&plan(node), &ring(), None, 0).estimated_ms;
        assert_eq!(["n1", "n2", "n3"].map(estimate), [100_000, 1_000, 50_000]);
    }

    #[test]
    fn a_fixed_throttle_lengthens_a_drain() {
        let drain = Drain::estimate(&plan("n2"), &ring(), Some(100), 0);
        assert_eq!(drain.estimated_ms, 10_000);
    }

    #[test]
    fn each_partition_adds_a_freeze() {
        let drain = Drain::estimate(&plan("n2"), &ring(), None, 5_000);
        assert_eq!(drain.estimated_ms, 1_010);
    }
}
