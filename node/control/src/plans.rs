//! Formats rebalance and drain plans for operators: current and later moves with their sizes, and
//! what blocks others.
//!
//! Invariants: only a leader shows a plan, because only it knows the disks; a truncated list states
//! its total; topics are shown by name.

use crate::ControlCore;
use narad_base::limits;
use narad_core::defaults::SMALL_PARTITION_BYTES;
use narad_core::ids::{NodeId, PartitionKey};
use narad_core::meta::MetaState;
use narad_core::planner::{
    DrainTotals, NodeRemovalObstacle, PlanNote, PlannedMove, RebalancePlan,
    blockers_needing_operator, list_node_removal_obstacles, with_draining, write_dead_target_note,
};
use narad_core::plural::count_with_noun;
use narad_wire::client::{Fact, FactKind, PlanStepView, PlanView};
use narad_wire::error::{ErrorCode, WireError, WireFault};
use std::collections::{BTreeMap, BTreeSet};

/// The error for a plan request when no leader is known, or too many requests are being forwarded.
pub(super) fn no_leader_fault() -> WireFault {
    WireFault::new(
        ErrorCode::Unavailable,
        "no leader can be asked for the plan now",
    )
    .hint(
        "try again in a moment; narad cluster members shows whether a majority of the voters runs",
    )
    .retry_after_ms(500)
}

/// The error for a failed plan request: the leader's own error, or that the leader is unreachable.
pub(super) fn plan_request_fault(error: WireError) -> WireFault {
    match error {
        WireError::Fault(_) | WireError::Protocol { .. } => error.into_fault(),
        unreached => no_leader_fault().detail(unreached.to_string()),
    }
}

impl ControlCore {
    /// The plan for draining `nodes`, with everything that delays or blocks their removal.
    pub(super) fn drain_plan_view(&self, nodes: &[NodeId]) -> PlanView {
        // In a dry run the nodes are not draining yet, so the obstacles are found as if they were.
        let state = with_draining(&self.state(), nodes);
        let plan = self.preview_drain(&state);
        let reports = self.heartbeat_reports.borrow();
        let mut view = move_plan_to_view(&state, &plan, reports.partition_sizes());

        let totals = DrainTotals::new(&state, &plan, reports.partition_sizes());
        view.total_steps = totals.partitions as u64;
        view.total_bytes = totals.bytes;
        // The planner does not look at the sizes of partitions that have nowhere to go, or whose
        // owner is dead.
        if totals.unknown_sizes > 0 && view.are_all_sizes_known() {
            let dead = nodes.iter().find(|node| !state.is_alive(node));
            let node = dead.unwrap_or(&nodes[0]).clone();
            let partitions = totals.unknown_sizes;
            view.add(Fact::from(&PlanNote::Unreported { node, partitions }));
        }

        let steps = plan.steps.iter().chain(&plan.later);
        let sources = BTreeSet::from_iter(steps.clone().map(|step| &step.owner));
        let targets = BTreeSet::from_iter(steps.clone().map(|step| &step.target));
        let at_a_time = self
            .plan_limits()
            .moves_at_a_time(sources.len(), targets.len());
        if steps
            .filter(|step| step.bytes >= SMALL_PARTITION_BYTES)
            .count()
            > at_a_time
        {
            view.add(Fact::from(&PlanNote::AtATime(at_a_time)));
        }

        for node in nodes {
            self.add_removal_obstacles(&state, node, &plan, &mut view);
        }
        view
    }

    fn add_removal_obstacles(
        &self,
        state: &MetaState,
        node: &NodeId,
        plan: &RebalancePlan,
        view: &mut PlanView,
    ) {
        let reports = self.heartbeat_reports.borrow();
        let report = reports
            .latest_report(node, state)
            .map(|report| &report.drain);
        let group = self.raft_group_members();
        let mut obstacles =
            list_node_removal_obstacles(state, node, report, Some(plan), group.as_borrowed_view());

        let blockers = blockers_needing_operator(state, node, &obstacles, group.as_borrowed_view());
        for blocker in &blockers {
            view.add(Fact::of_blocker(node, blocker));
        }

        // Drop the blockers that the plan's notes already mention.
        obstacles.retain(|obstacle| {
            !matches!(
                obstacle,
                NodeRemovalObstacle::Paused
                    | NodeRemovalObstacle::Stuck(_)
                    | NodeRemovalObstacle::NoRoom { .. }
                    | NodeRemovalObstacle::AwaitsDisk { .. }
                    | NodeRemovalObstacle::NoPlace(_)
                    | NodeRemovalObstacle::SizesUnreported(_)
            )
        });
        for obstacle in worth_listing(&obstacles) {
            let mut note = Fact::of_obstacle(node, obstacle);
            note.text = obstacle.sentence_about(node);
            note.blocks = false;
            view.add(note);
        }
    }
}

/// Converts a move plan for display: at most [`limits::PLAN_LISTED_MOVES_MAX`] of its moves, and
/// their total number.
pub(super) fn move_plan_to_view(
    state: &MetaState,
    plan: &RebalancePlan,
    sizes: &BTreeMap<PartitionKey, u64>,
) -> PlanView {
    let bytes_of = |step: &PlannedMove| sizes.get(&step.key).copied().unwrap_or(0);
    let to_view = |step: &PlannedMove| PlanStepView {
        topic: topic_name_of_partition(state, step.key),
        partition: step.key.partition.0,
        from: step.owner.0.clone(),
        to: step.target.0.clone(),
        reason: step.reason.to_string(),
        bytes: bytes_of(step),
    };

    let later = plan.later.iter().chain(&plan.held);
    let all_steps = plan.steps.iter().chain(later.clone());
    let planned_count = all_steps.clone().count();

    let unreported_counts = plan.notes.iter().map(|note| match note {
        PlanNote::Unreported { partitions, .. } => *partitions,
        _ => 0,
    });
    let unplanned_count = plan.more + unreported_counts.sum::<usize>();

    let mut view = PlanView::default();
    let first_steps = plan.steps.iter().take(limits::PLAN_LISTED_MOVES_MAX);
    view.steps = first_steps.map(to_view).collect();
    let later = later.take(limits::PLAN_LISTED_MOVES_MAX - view.steps.len());
    view.later = later.map(to_view).collect();

    view.total_steps = (planned_count + unplanned_count) as u64;
    view.total_bytes = all_steps
        .map(bytes_of)
        .fold(plan.more_bytes, u64::saturating_add);

    add_notes(state, plan, &mut view);
    if planned_count > limits::PLAN_LISTED_MOVES_MAX {
        view.add(unlisted_fact(planned_count - limits::PLAN_LISTED_MOVES_MAX));
    }
    view
}

/// Adds the planner's notes and cancellations, with topic names in place of ids.
fn add_notes(state: &MetaState, plan: &RebalancePlan, view: &mut PlanView) {
    let label = |key| format!("{}/{}", topic_name_of_partition(state, key), key.partition);

    for note in &plan.notes {
        let mut fact = Fact::from(note);
        if let PlanNote::ManualTargetDead { key, target } = note {
            fact.text.clear();
            // Writing to a `String` cannot fail.
            let _ = write_dead_target_note(&mut fact.text, &label(*key), target);
        }
        view.add(fact);
    }

    for cancel in &plan.cancels {
        let text = format!(
            "{}: the running move or its handoff is taken back, because {}",
            label(cancel.key),
            cancel.reason
        );
        view.add(Fact::new(FactKind::Cancelled, text));
    }
}

fn unlisted_fact(count: usize) -> Fact {
    let steps = count_with_noun(count, "more step is", "more steps are");

    let mut fact = Fact::new(FactKind::Unlisted, format!("{steps} not shown"));
    fact.count = count as u64;
    fact
}

/// Describes the blockers of a drain.
pub(super) fn describe_drain_blockers(holds: &[NodeRemovalObstacle]) -> Vec<String> {
    worth_listing(holds).map(ToString::to_string).collect()
}

/// Leadership is transferred last, so it is listed only if nothing else blocks.
fn worth_listing(holds: &[NodeRemovalObstacle]) -> impl Iterator<Item = &NodeRemovalObstacle> {
    let last = |hold: &NodeRemovalObstacle| matches!(hold, NodeRemovalObstacle::Leader);
    let only = holds.iter().all(last);
    holds.iter().filter(move |hold| only || !last(hold))
}

/// The name of a partition's topic, or the topic's id if it was deleted.
pub fn topic_name_of_partition(state: &MetaState, key: PartitionKey) -> String {
    state
        .topics
        .get(&key.topic)
        .map_or_else(|| format!("t{}", key.topic), |topic| topic.name.0.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_core::ids::{Epoch, PartitionIndex, RaftIndex, TopicId};
    use narad_core::planner::MoveReason;

    fn steps(first: u32, count: u32) -> Vec<PlannedMove> {
        let step = |partition| PlannedMove {
            key: PartitionKey {
                topic: TopicId(7),
                partition: PartitionIndex(partition),
            },
            owner: NodeId("n1".into()),
            epoch: Epoch(1),
            replaces: None,
            seen: RaftIndex(1),
            target: NodeId("n2".into()),
            reason: MoveReason::Drain,
            bytes: 10,
        };
        (first..first + count).map(step).collect()
    }

    #[test]
    fn a_list_that_is_cut_short_says_how_much_there_is() {
        let plan = RebalancePlan {
            steps: steps(0, 8),
            later: steps(8, 492),
            held: steps(500, 2_500),
            more: 2_000,
            more_bytes: 20_000,
            notes: vec![PlanNote::Unreported {
                node: NodeId("n3".into()),
                partitions: 7,
            }],
            ..RebalancePlan::default()
        };

        let all = plan.steps.iter().chain(&plan.later).chain(&plan.held);
        let sizes = all.map(|step| (step.key, 10)).collect();
        let view = move_plan_to_view(&MetaState::default(), &plan, &sizes);

        assert_eq!((view.steps.len(), view.later.len()), (8, 992));
        assert_eq!((view.total_steps, view.total_bytes), (5_007, 50_000));
        assert_eq!(view.later[0].bytes, 10);
        assert!(
            view.notes
                .iter()
                .any(|note| note.starts_with("2000 more steps"))
        );
    }
}
