//! Finds the facts in the sentences of nodes before 0.20.0.
//!
//! Such a node sends no facts, and drops those of a newer leader when it relays a response. So a
//! response without facts may still have obstacles. Only the kinds on which the command line acts
//! are recognised. No other code reads these sentences.

use super::{Fact, FactKind, FullPlanView, HoldKind, MemberView, PlanView};
use narad_core::planner::{AWAITS_REPORTS, GETS_OTHER_TARGET, NodeRemovalObstacle, RUN_AT_A_TIME};
use std::mem::take;

/// Words that occur only in the sentences of one kind.
const TELLING_WORDS: [(&str, FactKind); 8] = [
    (AWAITS_REPORTS, FactKind::SizesUnreported),
    ("balanced: ", FactKind::Balanced),
    ("balanced by count", FactKind::Skewed),
    ("rebalancing is paused", FactKind::Paused),
    ("no member is alive", FactKind::NoReceiver),
    ("no other node can take", FactKind::NoReceiver),
    ("no node has room", FactKind::NoRoom),
    ("no other node has disk room", FactKind::NoRoom),
];

fn read_note(text: String) -> Fact {
    let at_a_time = text.strip_suffix(RUN_AT_A_TIME);
    if let Some(count) = at_a_time.and_then(|count| count.parse().ok()) {
        return Fact {
            count,
            ..Fact::new(FactKind::AtATime, text)
        };
    }

    let row = TELLING_WORDS.iter().find(|(words, _)| text.contains(words));
    Fact::new(row.map_or(FactKind::Other, |(_, kind)| *kind), text)
}

/// A blocker's sentence begins with the id of its node.
fn read_blocker(text: String) -> Fact {
    Fact {
        node: text.split(' ').next().unwrap_or_default().into(),
        blocks: true,
        ..read_note(text)
    }
}

impl From<PlanView> for FullPlanView {
    fn from(mut plan: PlanView) -> Self {
        let notes = take(&mut plan.notes).into_iter().map(read_note);
        let blockers = take(&mut plan.blocked).into_iter().map(read_blocker);

        let mut full = Self {
            plan,
            facts: Vec::new(),
        };
        notes.chain(blockers).for_each(|fact| full.add(fact));
        full
    }
}

impl FullPlanView {
    /// A plan as it has arrived, with the facts that its sender may have left out.
    #[doc(hidden)]
    pub fn received(plan: PlanView, facts: Vec<Fact>) -> Self {
        match facts.is_empty() {
            true => plan.into(),
            false => Self { plan, facts },
        }
    }
}

impl PlanView {
    /// Whether the leader has all reports, so that `total_bytes` is the whole size and not a lower
    /// bound.
    pub fn are_all_sizes_known(&self) -> bool {
        !self.notes.iter().any(|note| note.ends_with(AWAITS_REPORTS))
    }
}

/// The obstacles to a member's removal. Their sentences cannot be told apart, so the first fact has
/// them all.
pub(crate) fn obstacles_of(member: &MemberView) -> Vec<Fact> {
    let owned = u64::from(member.owned);
    let only_owns = NodeRemovalObstacle::Owned(member.owned as usize).to_string();

    let mut facts = Vec::from_iter(member.holds.iter().map(|hold| match hold.kind {
        HoldKind::NoReceiver => Fact::of(FactKind::NoReceiver),
        HoldKind::MinVoters => {
            Fact::counting_records(FactKind::MinVoters, hold.count.saturating_sub(1))
        }
        HoldKind::Other => Fact::counting_records(FactKind::Other, hold.count),
    }));
    if member.held == only_owns {
        facts = vec![Fact::counting_records(FactKind::Owned, owned)];
    }
    if member.held.contains(GETS_OTHER_TARGET) {
        facts.push(Fact::of(FactKind::Retargeting));
    }

    for fact in &mut facts {
        fact.node.clone_from(&member.id);
        fact.blocks = matches!(fact.kind, FactKind::NoReceiver | FactKind::MinVoters);
    }
    if let Some(first) = facts.first_mut() {
        first.text.clone_from(&member.held);
    }
    facts
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_core::ids::NodeId;
    use narad_core::planner::{BlockerNeedingOperator, PlanNote};

    fn n1() -> NodeId {
        NodeId("n1".into())
    }

    #[test]
    fn a_plan_that_an_older_node_has_relayed_keeps_the_kinds_that_decide() {
        let unreported = PlanNote::Unreported {
            node: n1(),
            partitions: 3,
        };
        let paused = BlockerNeedingOperator::Hold(NodeRemovalObstacle::Paused);

        let mut sent = FullPlanView::default();
        for note in [
            PlanNote::Paused,
            PlanNote::NoReceiver,
            PlanNote::Balanced { moving: 0 },
            PlanNote::AtATime(4),
            unreported,
        ] {
            sent.add(Fact::from(&note));
        }
        sent.add(Fact::of_blocker(&n1(), &paused));

        let relayed = FullPlanView::received(sent.plan.clone(), Vec::new());
        let kinds = |plan: &FullPlanView| Vec::from_iter(plan.facts.iter().map(|fact| fact.kind));
        assert_eq!(relayed.plan, sent.plan);
        assert_eq!(kinds(&relayed), kinds(&sent));
        assert_eq!(relayed.find(FactKind::AtATime).unwrap().count, 4);
        assert_eq!(relayed.blockers().next().unwrap().node, "n1");
    }

    #[test]
    fn an_older_leaders_promise_of_another_target_is_understood() {
        let member = MemberView {
            held: format!("the move is stuck; it {GETS_OTHER_TARGET}"),
            ..MemberView::default()
        };

        assert_eq!(obstacles_of(&member)[0].kind, FactKind::Retargeting);
    }
}
