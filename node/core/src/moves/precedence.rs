//! Lets the moves into one node go one at a time once they fall behind.
//!
//! Moves that share a disk each get a part of it. If that part is below their write rates, none of
//! them catches up, and each freezes with a long tail, although each would converge alone. So a
//! move that falls behind asks for *precedence*, which one move of a node holds at a time. The
//! others then give way: they stop copying until the holder has ended or failed.
//!
//! Precedence lives in the target's memory. No record's safety depends on it.

use crate::ids::MoveId;
use alloc::collections::BTreeSet;

/// What a move has to share its target with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Standing {
    /// Nothing, so precedence would not make it faster.
    #[default]
    Alone,
    /// Other moves, none of which holds the precedence.
    SharingWithMoves,
    /// Producers that saturate the disk. No other move holds the precedence.
    SharingSaturatedDisk,
    /// This other move holds the precedence.
    Behind(MoveId),
}

/// The moves of one node that ask for precedence.
#[derive(Clone, Debug, Default)]
pub struct PrecedenceQueue {
    askers: BTreeSet<MoveId>,
    holder: Option<MoveId>,
}

impl PrecedenceQueue {
    /// Takes whether a move asks now. A holder stays one while it asks, and the oldest follows it.
    pub fn set_asking(&mut self, move_id: MoveId, asks: bool) {
        match asks {
            true => self.askers.insert(move_id),
            false => self.askers.remove(&move_id),
        };

        let staying = self.holder.filter(|holder| self.askers.contains(holder));
        self.holder = staying.or(self.askers.first().copied());
    }

    /// Whether any move holds the precedence.
    pub const fn is_held(&self) -> bool {
        self.holder.is_some()
    }

    /// The standing of one of the node's `move_count` inbound moves.
    pub fn standing_of(&self, move_id: MoveId, move_count: usize, is_saturated: bool) -> Standing {
        match self.holder {
            Some(holder) if holder != move_id => Standing::Behind(holder),
            _ if is_saturated => Standing::SharingSaturatedDisk,
            _ if move_count > 1 => Standing::SharingWithMoves,
            _ => Standing::Alone,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_holder_is_not_displaced_and_the_oldest_follows_it() {
        let mut queue = PrecedenceQueue::default();
        for id in [7, 5, 3] {
            queue.set_asking(MoveId(id), true);
        }
        let standing = |queue: &PrecedenceQueue| queue.standing_of(MoveId(5), 3, false);
        assert_eq!(standing(&queue), Standing::Behind(MoveId(7)));

        queue.set_asking(MoveId(7), false);
        assert_eq!(standing(&queue), Standing::Behind(MoveId(3)));

        queue.set_asking(MoveId(3), false);
        assert_eq!(standing(&queue), Standing::SharingWithMoves);
    }
}
