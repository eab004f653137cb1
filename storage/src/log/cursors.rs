//! The cursors of a topic's children in one partition's log.
//!
//! Invariants: cursors are saved in the same slot as a durable end that covers them.

use super::Log;
use crate::error::StorageError;
use narad_core::fanout::{self, CHILD_TOPICS_MAX, Cursor};
use narad_core::ids::{AttachEpoch, Offset, TopicId, WallMs};

impl Log {
    /// How far each child has received this log.
    pub fn cursors(&self) -> Vec<Cursor> {
        self.0.state.borrow().meta.cursors().to_vec()
    }

    /// The cursor of one attachment.
    pub fn cursor(&self, epoch: AttachEpoch) -> Option<Cursor> {
        fanout::find_child_cursor(self.0.state.borrow().meta.cursors(), epoch)
    }

    /// Replaces all cursors; durable with the next [`Self::persist_meta`].
    pub fn set_cursors(&self, cursors: Vec<Cursor>) {
        assert!(
            cursors.len() <= CHILD_TOPICS_MAX,
            "more cursors than a slot holds"
        );
        self.0.state.borrow_mut().meta.set_cursors(cursors);
    }

    /// Replaces or adds the cursor of one attachment.
    pub fn set_cursor(&self, cursor: Cursor) {
        let mut cursors = self.cursors();
        match cursors.iter_mut().find(|old| old.epoch == cursor.epoch) {
            Some(old) => *old = cursor,
            None => cursors.push(cursor),
        }
        self.set_cursors(cursors);
    }

    /// The first offset that may have been stored at `time` or later.
    pub async fn stored_since(&self, time: WallMs) -> Result<Offset, StorageError> {
        let mut low = self.start();
        let mut high = self.hwm();
        while low < high {
            let middle = Offset(low.0.midpoint(high.0));
            match self.read(middle, 1, 1).await?.records.first() {
                Some((at, record)) if record.stored().unwrap_or_default() < time => {
                    low = at.plus(1)
                }
                _ => high = middle,
            }
        }
        Ok(low)
    }

    /// Takes back the acks of records that a child has not received, so that a salvage includes
    /// them. For a child without a cursor in this copy, the given time says from when it is owed
    /// records.
    pub async fn unack_for_children(
        &self,
        children: impl IntoIterator<Item = (TopicId, AttachEpoch, WallMs)>,
    ) -> Result<(), StorageError> {
        let mut cursors = Vec::new();
        for (child, epoch, since) in children.into_iter().take(CHILD_TOPICS_MAX) {
            cursors.push(match self.cursor(epoch) {
                Some(cursor) => cursor,
                None => Cursor::new(child, epoch, self.stored_since(since).await?),
            });
        }
        if let Some(from) = cursors.iter().map(|cursor| cursor.next).min() {
            let mut state = self.0.state.borrow_mut();
            state.meta.unack_from(from);
            state.acked.unack_from(from);
        }
        self.set_cursors(cursors);
        Ok(())
    }

    /// Estimates the bytes of the records from `from` on, assuming equal sizes within a segment.
    pub fn bytes_from(&self, from: Offset) -> u64 {
        let state = self.0.state.borrow();
        let later = state
            .segments
            .iter()
            .rev()
            .take_while(|segment| segment.totals.end > from);
        later
            .map(|segment| {
                let all = segment
                    .totals
                    .end
                    .0
                    .saturating_sub(segment.id.base.0)
                    .max(1);
                let left = all.min(segment.totals.end.0 - from.0);
                (u128::from(segment.totals.len) * u128::from(left) / u128::from(all)) as u64
            })
            .sum()
    }

    /// Whether the disk is within one extent of its reserve, at which appends are refused.
    pub async fn is_near_reserve(&self) -> Result<bool, StorageError> {
        Ok(self.0.usable_bytes().await? < self.0.options.extent_bytes)
    }
}
