//! The bulk channel's table of copy sessions, which authorizes each range.
//!
//! The shards own the sessions and share the table with the serving threads.
//!
//! Invariants: a range is granted only while its session is open, with the right token, and below
//! the last published durable length; a segment's published length never shrinks.

use super::header::{BulkStatus, RangeRequest};
use crate::limits;
use narad_core::ids::{MoveId, PartitionKey};
use narad_core::manifest::SegmentId;
use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

/// A segment file that a move's target may download in its copy session.
#[derive(Clone, Debug)]
struct PublishedFile {
    path: Arc<PathBuf>,
    durable_len: u64,
}

#[derive(Debug)]
struct Session {
    token: u64,
    segments: HashMap<SegmentId, PublishedFile>,
    unreadable: HashSet<SegmentId>,
}

/// A segment that a shard publishes: its id, path and durable length.
pub type PublishedSegment = (SegmentId, PathBuf, u64);

/// No more copy sessions can be opened on this node now; try again when a move has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this node serves {0} copy sessions already; try again when a move has ended")]
pub struct TableFull(pub usize);

/// Permission to send a requested byte range, with the segment file that holds it.
#[derive(Clone, Debug)]
pub(crate) struct AuthorizedSegmentRange {
    pub(crate) path: Arc<PathBuf>,
    pub(crate) durable_len: u64,
    /// Zeros are sent for blocks that cannot be read.
    pub(crate) unreadable: bool,
}

/// The copy sessions of one node. Shared by `Arc`; every method takes a short lock and does no I/O.
#[derive(Debug, Default)]
pub struct SessionTable {
    sessions: Mutex<HashMap<(PartitionKey, MoveId), Session>>,
}

impl SessionTable {
    /// Creates a table with no copy sessions.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<(PartitionKey, MoveId), Session>> {
        self.sessions
            .lock()
            .expect("no holder of this lock can panic")
    }

    /// Opens or reopens a session. Published segments are kept if the token is unchanged, and
    /// dropped otherwise.
    ///
    /// # Errors
    /// [`TableFull`] when the node serves as many sessions as it can.
    pub fn open(&self, key: PartitionKey, move_id: MoveId, token: u64) -> Result<(), TableFull> {
        let mut sessions = self.lock();
        let known = sessions.get(&(key, move_id));
        if known.is_some_and(|session| session.token == token) {
            return Ok(());
        }
        if known.is_none() && sessions.len() >= limits::BULK_MAX_SESSIONS {
            return Err(TableFull(sessions.len()));
        }
        sessions.insert(
            (key, move_id),
            Session {
                token,
                segments: HashMap::new(),
                unreadable: HashSet::new(),
            },
        );
        Ok(())
    }

    /// Publishes exactly these segments with their durable lengths. An omitted segment, which
    /// retention has deleted, is withdrawn. A length below the previous one is ignored, since
    /// durable bytes never shrink. Returns false if the session is not open.
    pub fn publish(
        &self,
        key: PartitionKey,
        move_id: MoveId,
        segments: Vec<PublishedSegment>,
    ) -> bool {
        let mut sessions = self.lock();
        let Some(session) = sessions.get_mut(&(key, move_id)) else {
            return false;
        };
        let before = std::mem::take(&mut session.segments);
        for (id, path, durable_len) in segments {
            let known = before.get(&id).map_or(0, |file| file.durable_len);
            session.segments.insert(
                id,
                PublishedFile {
                    path: Arc::new(path),
                    durable_len: durable_len.max(known),
                },
            );
        }
        true
    }

    /// Marks a segment as having unreadable disk blocks, which its owner treats as zeros. The segment is then sent
    /// block by block, with the same zeros.
    pub fn declare_unreadable(&self, key: PartitionKey, move_id: MoveId, segment: SegmentId) {
        if let Some(session) = self.lock().get_mut(&(key, move_id)) {
            session.unreadable.insert(segment);
        }
    }

    /// Ends a copy session. Later requests for its bytes are refused, and a transfer in progress stops at its next
    /// chunk.
    pub fn close(&self, key: PartitionKey, move_id: MoveId) {
        self.lock().remove(&(key, move_id));
    }

    /// Ends every copy session of a partition.
    pub fn close_all(&self, key: PartitionKey) {
        self.lock().retain(|(of, _), _| *of != key);
    }

    /// Number of open copy sessions.
    #[must_use]
    pub fn len(&self) -> usize {
        self.lock().len()
    }

    /// Whether no copy session is open.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Checks that this range may be sent. A refusal includes the durable length, or 0 if unknown.
    pub(crate) fn authorize_range(
        &self,
        request: &RangeRequest,
    ) -> Result<AuthorizedSegmentRange, (BulkStatus, u64)> {
        let aligned = request.from.is_multiple_of(limits::BULK_ALIGN)
            && request.len.is_multiple_of(limits::BULK_ALIGN);
        if !aligned || request.len == 0 || request.len > limits::RANGE_MAX_BYTES {
            return Err((BulkStatus::BadRequest, 0));
        }
        let sessions = self.lock();
        let session = sessions
            .get(&(request.key, request.move_id))
            .ok_or((BulkStatus::NoSession, 0))?;
        if session.token != request.token {
            return Err((BulkStatus::WrongToken, 0));
        }
        let file = session
            .segments
            .get(&request.segment)
            .ok_or((BulkStatus::NoSegment, 0))?;
        let end = request
            .from
            .checked_add(request.len)
            .ok_or((BulkStatus::BadRequest, 0))?;
        if end > file.durable_len {
            return Err((BulkStatus::BeyondDurable, file.durable_len));
        }
        Ok(AuthorizedSegmentRange {
            path: file.path.clone(),
            durable_len: file.durable_len,
            unreadable: session.unreadable.contains(&request.segment),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_core::ids::{Epoch, Offset, PartitionIndex, TopicId};

    fn key() -> PartitionKey {
        PartitionKey {
            topic: TopicId(1),
            partition: PartitionIndex(0),
        }
    }

    fn segment(base: u64) -> SegmentId {
        SegmentId {
            base: Offset(base),
            epoch: Epoch(1),
        }
    }

    fn ask(from: u64, len: u64, token: u64) -> RangeRequest {
        RangeRequest {
            key: key(),
            move_id: MoveId(5),
            token,
            segment: segment(0),
            from,
            len,
            drain: false,
        }
    }

    fn status(table: &SessionTable, request: &RangeRequest) -> BulkStatus {
        table
            .authorize_range(request)
            .map_or_else(|(s, _)| s, |_| BulkStatus::Ok)
    }

    #[test]
    fn only_published_durable_bytes_of_an_open_session_are_granted() {
        let table = SessionTable::new();
        assert_eq!(status(&table, &ask(0, 512, 9)), BulkStatus::NoSession);
        table.open(key(), MoveId(5), 9).unwrap();
        assert_eq!(status(&table, &ask(0, 512, 9)), BulkStatus::NoSegment);
        assert!(table.publish(key(), MoveId(5), vec![(segment(0), "/a".into(), 1024)]));
        assert_eq!(status(&table, &ask(512, 512, 9)), BulkStatus::Ok);
        assert_eq!(status(&table, &ask(512, 512, 8)), BulkStatus::WrongToken);
        assert_eq!(
            status(&table, &ask(512, 1024, 9)),
            BulkStatus::BeyondDurable
        );
        for (from, len) in [(1, 512), (0, 100), (0, 0), (u64::MAX - 511, 512)] {
            assert_eq!(
                status(&table, &ask(from, len, 9)),
                BulkStatus::BadRequest,
                "{from}+{len}"
            );
        }
        assert_eq!(
            status(&table, &ask(0, limits::RANGE_MAX_BYTES + 512, 9)),
            BulkStatus::BadRequest
        );
        table.close(key(), MoveId(5));
        assert_eq!(status(&table, &ask(0, 512, 9)), BulkStatus::NoSession);
        assert!(!table.publish(key(), MoveId(5), vec![]));
    }

    #[test]
    fn lengths_grow_segments_can_be_withdrawn_and_a_new_token_forgets() {
        let table = SessionTable::new();
        table.open(key(), MoveId(5), 9).unwrap();
        table.publish(key(), MoveId(5), vec![(segment(0), "/a".into(), 2048)]);
        table.publish(key(), MoveId(5), vec![(segment(0), "/a".into(), 1024)]);
        assert_eq!(status(&table, &ask(1024, 1024, 9)), BulkStatus::Ok);
        table.open(key(), MoveId(5), 9).unwrap();
        assert_eq!(status(&table, &ask(0, 512, 9)), BulkStatus::Ok);
        table.publish(key(), MoveId(5), vec![]);
        assert_eq!(status(&table, &ask(0, 512, 9)), BulkStatus::NoSegment);
        table.publish(key(), MoveId(5), vec![(segment(0), "/a".into(), 2048)]);
        table.open(key(), MoveId(5), 10).unwrap();
        assert_eq!(status(&table, &ask(0, 512, 10)), BulkStatus::NoSegment);
    }

    #[test]
    fn the_table_is_bounded() {
        let table = SessionTable::new();
        for id in 0..limits::BULK_MAX_SESSIONS as u64 {
            table.open(key(), MoveId(id), 1).unwrap();
        }
        assert!(table.open(key(), MoveId(u64::MAX), 1).is_err());
        assert!(table.open(key(), MoveId(0), 1).is_ok());
        table.close_all(key());
        assert!(table.is_empty());
    }
}
