//! Tells operators when a drain is stuck, and why.
//!
//! Invariants: no decision of the controller depends on this.

use super::drain::NodeRemovalObstacle;
use crate::ids::{MonoMs, NodeId};
use alloc::vec::Vec;

/// One draining node, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DrainState {
    /// The node.
    pub node: NodeId,
    /// What keeps it in the cluster.
    pub obstacles: Vec<NodeRemovalObstacle>,
}

/// Times the drains since their obstacles last changed.
#[derive(Debug, Default)]
pub struct StuckDrains(Vec<(DrainState, MonoMs)>);

impl StuckDrains {
    /// Takes all drains, and returns each stuck one with the label of each of its reasons.
    pub fn observe(
        &mut self,
        drains: Vec<DrainState>,
        stuck_after_ms: u64,
        now: MonoMs,
    ) -> Vec<(NodeId, &'static str)> {
        let earlier = core::mem::take(&mut self.0);
        let mut stuck = Vec::new();

        for drain in drains {
            let same = earlier.iter().find(|(before, _)| *before == drain);
            let since = same.map_or(now, |(_, since)| *since);

            // Old copies, accepted records and Raft are dealt with last. They are overdue only when
            // no partition is left, and nothing has changed for a while.
            let has_partitions = drain.obstacles.iter().any(|obstacle| {
                matches!(
                    obstacle,
                    NodeRemovalObstacle::Owned(_) | NodeRemovalObstacle::Inbound(_)
                )
            });
            let is_unchanged = now >= since.plus_ms(stuck_after_ms);

            for obstacle in &drain.obstacles {
                let is_due = match obstacle {
                    NodeRemovalObstacle::Leader => drain.obstacles.len() == 1,
                    _ => !has_partitions || keeps_partitions(obstacle),
                };
                // A stuck move has been timed already.
                let is_overdue =
                    (is_due && is_unchanged) || matches!(obstacle, NodeRemovalObstacle::Stuck(_));
                if let Some(reason) = label(obstacle)
                    && (obstacle.needs_operator() || is_overdue)
                {
                    stuck.push((drain.node.clone(), reason));
                }
            }
            self.0.push((drain, since));
        }
        stuck
    }
}

const fn keeps_partitions(obstacle: &NodeRemovalObstacle) -> bool {
    matches!(
        obstacle,
        NodeRemovalObstacle::AwaitsDisk { .. }
            | NodeRemovalObstacle::NoPlace(_)
            | NodeRemovalObstacle::SizesUnreported(_)
    )
}

const fn label(obstacle: &NodeRemovalObstacle) -> Option<&'static str> {
    use NodeRemovalObstacle as Obstacle;

    Some(match obstacle {
        Obstacle::NotMember | Obstacle::NotDraining | Obstacle::Owned(_) | Obstacle::Inbound(_) => {
            return None;
        }
        Obstacle::Stuck(_) => "stuck_move",
        Obstacle::Dead => "dead",
        Obstacle::NoReceiver => "no_receiver",
        Obstacle::Paused => "paused",
        Obstacle::NoRoom { .. } => "no_room",
        Obstacle::AwaitsDisk { .. } => "target_disk",
        Obstacle::NoPlace(_) | Obstacle::EndedCopies(_) | Obstacle::HeldCopies(_) => "old_copy",
        Obstacle::SizesUnreported(_) | Obstacle::Unreported => "unreported",
        Obstacle::InboundFromDead { .. } | Obstacle::WaitingFor { .. } => "peer_dead",
        Obstacle::Undispatched(_) => "undispatched",
        Obstacle::Leader => "leader",
        Obstacle::LearnerFirst(_) | Obstacle::MinVoters { .. } | Obstacle::Quorum { .. } => {
            "voters"
        }
    })
}

#[cfg(test)]
mod tests {
    use super::NodeRemovalObstacle::{EndedCopies, Leader, NoPlace, Owned, Paused};
    use super::*;

    #[test]
    fn a_drain_is_stuck_if_it_needs_an_operator_or_its_last_steps_stand_still() {
        let mut drains = StuckDrains::default();
        let mut reasons = |seconds: u64, obstacles: &[NodeRemovalObstacle]| {
            let drain = DrainState {
                node: NodeId("n1".into()),
                obstacles: obstacles.to_vec(),
            };
            let stuck = drains.observe([drain].into(), 15_000, MonoMs(seconds * 1_000));
            Vec::from_iter(stuck.into_iter().map(|(_, reason)| reason))
        };

        assert_eq!(reasons(0, &[Owned(2), Paused, Leader]), ["paused"]);

        // One long move changes no obstacle.
        for seconds in [1, 3_600] {
            assert!(reasons(seconds, &[Owned(1), EndedCopies(1), Leader]).is_empty());
        }

        assert!(reasons(4_000, &[Owned(1), NoPlace(1)]).is_empty());
        assert_eq!(reasons(4_015, &[Owned(1), NoPlace(1)]), ["old_copy"]);

        assert!(reasons(5_000, &[EndedCopies(2)]).is_empty());
        assert!(reasons(5_020, &[EndedCopies(1)]).is_empty());
        assert_eq!(reasons(5_040, &[EndedCopies(1)]), ["old_copy"]);
    }
}
