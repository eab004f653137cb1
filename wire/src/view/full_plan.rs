//! A plan of moves with its notes in a form for programs.
//!
//! In JSON and OpenAPI this type is [`PlanView`] with more fields.

use super::{Fact, FactKind, PlanView};
use schemars::JsonSchema;
use serde::Serialize;
use std::ops::Deref;

/// The moves that the rebalance planner would start now, and what holds back the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
#[schemars(rename = "PlanView")]
#[non_exhaustive]
pub struct FullPlanView {
    /// The moves, and the sentences for people.
    #[serde(flatten)]
    pub plan: PlanView,
    /// What `notes` and `blocked` say, with each obstacle only once. If the leader or the node that
    /// is asked is of a release before 0.20.0, most have the kind `other`.
    pub facts: Vec<Fact>,
}

impl FullPlanView {
    /// A plan that has nothing but a sentence for people.
    #[doc(hidden)]
    pub fn of_remark(text: String) -> Self {
        let mut plan = Self::default();
        plan.add(Fact::new(FactKind::Other, text));
        plan
    }

    /// Adds a note, or what blocks a drain. The sentences keep their repeats, since earlier
    /// releases look for some in both lists.
    #[doc(hidden)]
    pub fn add(&mut self, fact: Fact) {
        let is_repeat = if fact.blocks {
            self.plan.blocked.push(fact.text.clone());
            self.facts
                .retain(|note| note.blocks || !note.is_repeated_by(&fact));
            false
        } else {
            self.plan.notes.push(fact.text.clone());
            self.blockers().any(|blocker| fact.is_repeated_by(blocker))
        };

        if !is_repeat {
            self.facts.push(fact);
        }
    }

    /// The obstacles that an operator must remove before a drain can end.
    pub fn blockers(&self) -> impl Iterator<Item = &Fact> {
        self.facts.iter().filter(|fact| fact.blocks)
    }

    /// The blockers to show to people. One that holds up every drain alike is listed only once.
    #[doc(hidden)]
    pub fn distinct_blockers(&self) -> Vec<String> {
        let mut shown: Vec<&Fact> = Vec::new();

        for blocker in self.blockers() {
            let is_common = matches!(
                blocker.kind,
                FactKind::Paused
                    | FactKind::NoReceiver
                    | FactKind::MinVoters
                    | FactKind::OtherDrains
            );
            if !is_common || shown.iter().all(|earlier| earlier.kind != blocker.kind) {
                shown.push(blocker);
            }
        }
        shown.into_iter().map(|fact| fact.text.clone()).collect()
    }

    /// The other facts to show to people. That a dead node reports no sizes goes without saying.
    #[doc(hidden)]
    pub fn remarks(&self) -> impl Iterator<Item = &Fact> {
        let follows_from_death = |fact: &Fact| {
            let is_death = |other: &Fact| other.kind == FactKind::Dead && other.node == fact.node;
            fact.kind == FactKind::SizesUnreported && self.blockers().any(is_death)
        };

        let notes = self.facts.iter().filter(|fact| !fact.blocks);
        notes.filter(move |fact| !follows_from_death(fact))
    }

    /// The first fact of a kind.
    pub fn find(&self, kind: FactKind) -> Option<&Fact> {
        self.facts.iter().find(|fact| fact.kind == kind)
    }

    /// Whether the leader has all reports, so that `total_bytes` is the whole size and not a lower
    /// bound.
    pub fn are_all_sizes_known(&self) -> bool {
        self.find(FactKind::SizesUnreported).is_none()
    }
}

impl Deref for FullPlanView {
    type Target = PlanView;

    fn deref(&self) -> &PlanView {
        &self.plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_core::ids::NodeId;
    use narad_core::planner::{BlockerNeedingOperator, NodeRemovalObstacle as Obstacle, PlanNote};

    fn node(id: &str) -> NodeId {
        NodeId(id.into())
    }

    fn blocker(id: &str, obstacle: Obstacle) -> Fact {
        Fact::of_blocker(&node(id), &BlockerNeedingOperator::Hold(obstacle))
    }

    fn dead_owner(id: &str) -> PlanNote {
        PlanNote::OwnerDead {
            node: node(id),
            partitions: 2,
        }
    }

    #[test]
    fn an_obstacle_is_one_fact_although_both_lists_have_a_sentence_for_it() {
        for (note, obstacle) in [
            (PlanNote::Paused, Obstacle::Paused),
            (PlanNote::NoReceiver, Obstacle::NoReceiver),
            (dead_owner("n1"), Obstacle::Dead),
        ] {
            let mut plan = FullPlanView::default();
            plan.add(Fact::from(&note));
            plan.add(blocker("n1", obstacle.clone()));
            plan.add(Fact::from(&note));

            assert_eq!(plan.facts, [blocker("n1", obstacle)]);
            assert_eq!((plan.notes.len(), plan.blocked.len()), (2, 1));
        }
    }

    #[test]
    fn people_read_of_one_pause_but_of_each_dead_node() {
        let mut plan = FullPlanView::default();
        for id in ["n1", "n2"] {
            plan.add(Fact::from(&PlanNote::Unreported {
                node: node(id),
                partitions: 2,
            }));
            plan.add(blocker(id, Obstacle::Paused));
            plan.add(blocker(id, Obstacle::Dead));
        }

        assert_eq!(
            (plan.distinct_blockers().len(), plan.remarks().count()),
            (3, 0)
        );
    }

    #[test]
    fn the_same_trouble_of_another_node_stays() {
        let mut plan = FullPlanView::default();
        plan.add(Fact::from(&dead_owner("n2")));
        plan.add(blocker("n1", Obstacle::Dead));

        assert_eq!(plan.facts.len(), 2);
    }
}
