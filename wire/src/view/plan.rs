//! A plan of moves, with its notes for people and for programs.

use super::{Fact, FactKind};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// One move that the planner would start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlanStepView {
    /// Topic name.
    pub topic: String,
    /// Partition index.
    pub partition: u32,
    /// The node that owns the partition now.
    pub from: String,
    /// The node to which the partition would move.
    pub to: String,
    /// Why the planner chose this move.
    pub reason: String,
    /// The partition's size as last reported.
    #[serde(default)]
    pub bytes: u64,
}

/// The moves that the rebalance planner would start now, and what holds back the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct PlanView {
    /// Moves to start now.
    pub steps: Vec<PlanStepView>,
    /// Moves that wait until running ones end.
    #[serde(default)]
    pub later: Vec<PlanStepView>,
    /// Total number of planned moves, including those not listed. For a decommission, also the
    /// running ones and those that cannot be planned yet.
    #[serde(default)]
    pub total_steps: u64,
    /// Total bytes of those moves. It is a lower bound while a note says that sizes are not
    /// reported yet.
    #[serde(default)]
    pub total_bytes: u64,
    /// Reasons why moves are held back, one sentence each.
    pub notes: Vec<String>,
    /// For a decommission: the obstacles that an operator must remove before it can finish, one
    /// sentence each.
    #[serde(default)]
    pub blocked: Vec<String>,
    /// What `notes` and `blocked` say, for programs, with each obstacle only once.
    pub facts: Vec<Fact>,
}

impl PlanView {
    /// A plan that has nothing but a sentence for people.
    #[doc(hidden)]
    pub fn of_remark(text: String) -> Self {
        let mut plan = Self::default();
        plan.add(Fact::new(FactKind::Other, text));
        plan
    }

    /// Adds a note, or what blocks a drain. An obstacle may have a sentence in both lists.
    #[doc(hidden)]
    pub fn add(&mut self, fact: Fact) {
        let is_repeat = if fact.blocks {
            self.blocked.push(fact.text.clone());
            self.facts
                .retain(|note| note.blocks || !note.is_repeated_by(&fact));
            false
        } else {
            self.notes.push(fact.text.clone());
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
            let mut plan = PlanView::default();
            plan.add(Fact::from(&note));
            plan.add(blocker("n1", obstacle.clone()));
            plan.add(Fact::from(&note));

            assert_eq!(plan.facts, [blocker("n1", obstacle)]);
            assert_eq!((plan.notes.len(), plan.blocked.len()), (2, 1));
        }
    }

    #[test]
    fn people_read_of_one_pause_but_of_each_dead_node() {
        let mut plan = PlanView::default();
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
        let mut plan = PlanView::default();
        plan.add(Fact::from(&dead_owner("n2")));
        plan.add(blocker("n1", Obstacle::Dead));

        assert_eq!(plan.facts.len(), 2);
    }
}
