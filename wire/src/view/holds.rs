//! Machine-readable reasons why a draining node cannot be removed yet.

use narad_core::planner::NodeRemovalObstacle;
pub use narad_schema::client_capnp::hold::Kind as HoldKind;

/// One reason why a draining node is not removed yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DrainBlockerView {
    /// What blocks the node's removal. Only obstacles that need an operator have their own kind.
    pub kind: HoldKind,
    /// The number of partitions, records or copies that block the removal. A changing count shows
    /// progress.
    pub count: u64,
}

impl From<&NodeRemovalObstacle> for DrainBlockerView {
    fn from(hold: &NodeRemovalObstacle) -> Self {
        use NodeRemovalObstacle as H;
        let (kind, count) = match *hold {
            H::NoReceiver => (HoldKind::NoReceiver, 0),
            H::MinVoters { voters, .. } => (HoldKind::MinVoters, voters as u64),
            H::Stuck(ref route) => (HoldKind::Other, route.moves as u64),
            H::Owned(count)
            | H::NoRoom {
                partitions: count, ..
            }
            | H::AwaitsDisk {
                partitions: count, ..
            }
            | H::NoPlace(count)
            | H::SizesUnreported(count)
            | H::Inbound(count)
            | H::InboundFromDead { moves: count, .. }
            | H::EndedCopies(count)
            | H::Quorum { alive: count, .. } => (HoldKind::Other, count as u64),
            H::Undispatched(count)
            | H::WaitingFor { records: count, .. }
            | H::HeldCopies(count) => (HoldKind::Other, count),
            H::NotMember
            | H::NotDraining
            | H::Dead
            | H::Paused
            | H::Unreported
            | H::Leader
            | H::LearnerFirst(_) => (HoldKind::Other, 0),
        };
        Self { kind, count }
    }
}
