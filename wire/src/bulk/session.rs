//! The bulk channel's table of copy sessions, which authorizes each range.
//!
//! The shards own the sessions and share the table with the serving threads.
//!
//! Invariants: a range is granted only while its session is open, with the right token, and below
//! the last published durable length; a segment's published length never shrinks, and is final once
//! a later segment is published.

use super::header::{BulkStatus, RangeRequest};
use super::pacer::SendRateLimiter;
use crate::limits;
use narad_core::ids::{MoveId, PartitionKey};
use narad_core::manifest::SegmentId;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

/// A segment file that a move's target may download in its copy session.
#[derive(Clone, Debug)]
struct PublishedFile {
    path: Arc<PathBuf>,
    durable_len: u64,
}

/// What the threads that send a session's bytes watch without the table's lock.
#[derive(Debug, Default)]
pub(super) struct SessionSignals {
    /// Bytes were published, or the session has ended.
    changed: Condvar,
    is_frozen: AtomicBool,
}

impl SessionSignals {
    /// Whether appends wait for the session's bytes, so that no limit applies to them.
    pub(super) fn is_frozen(&self) -> bool {
        self.is_frozen.load(Ordering::Relaxed)
    }
}

#[derive(Debug)]
struct Session {
    token: u64,
    segments: BTreeMap<SegmentId, PublishedFile>,
    unreadable: HashSet<SegmentId>,
    /// The position up to which all records lie below the high-watermark, if a group has raised it.
    hwm_position: Option<(SegmentId, u64)>,
    signals: Arc<SessionSignals>,
    /// A thread waits for new bytes. Without one, a durable group costs its shard no system call.
    is_awaited: bool,
}

impl Session {
    fn wake_senders(&mut self) {
        if std::mem::take(&mut self.is_awaited) {
            self.signals.changed.notify_all();
        }
    }

    /// Finds a position that counts from the start of the segment `first`, through the later ones.
    fn locate(&self, first: SegmentId, mut position: u64) -> Result<LogPosition, BulkStatus> {
        if !self.segments.contains_key(&first) {
            return Err(BulkStatus::NoSegment);
        }

        let mut files = self.segments.range(first..).peekable();
        while let Some((segment, file)) = files.next() {
            if position < file.durable_len {
                return Ok(LogPosition::Durable {
                    segment: *segment,
                    from: position,
                    available_bytes: file.durable_len - position,
                    is_below_hwm: Some((*segment, file.durable_len)) <= self.hwm_position,
                });
            }

            let next_start = file
                .durable_len
                .next_multiple_of(limits::BULK_BLOCK_MAX_BYTES as u64);
            match position.checked_sub(next_start) {
                // The last segment may still grow, so no gap follows it yet.
                _ if files.peek().is_none() => {}
                Some(beyond) => position = beyond,
                None => return Ok(LogPosition::Gap(next_start - position)),
            }
        }
        Ok(LogPosition::Unwritten)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.wake_senders();
    }
}

/// What lies at a position of a request for pieces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LogPosition {
    Durable {
        segment: SegmentId,
        from: u64,
        available_bytes: u64,
        /// All records in the available bytes lie below the high-watermark.
        is_below_hwm: bool,
    },
    /// So many positions without bytes, up to the next segment.
    Gap(u64),
    Unwritten,
}

/// A segment that a shard publishes: its id, path and durable length.
pub type PublishedSegment = (SegmentId, PathBuf, u64);

/// No more copy sessions can be opened on this node now; try again when a move has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this node serves {0} copy sessions already; try again when a move has ended")]
pub struct TableFull(pub usize);

/// Permission to send a requested byte range, with the segment file that holds it.
#[derive(Clone, Debug)]
pub(super) struct AuthorizedSegmentRange {
    pub(crate) path: Arc<PathBuf>,
    pub(crate) durable_len: u64,
    /// Zeros are sent for blocks that cannot be read.
    pub(crate) unreadable: bool,
    pub(super) signals: Arc<SessionSignals>,
}

/// The copy sessions of one node. Shared by `Arc`; every method takes a short lock and does no I/O.
#[derive(Debug, Default)]
pub struct SessionTable {
    sessions: Mutex<Sessions>,
    /// The rate limit of all sessions. It is here because a freeze ends the waits for it.
    pub(super) pacer: SendRateLimiter,
}

type Sessions = HashMap<(PartitionKey, MoveId), Session>;

/// The session that a well-formed request may read.
fn session_of<'a>(
    sessions: &'a mut Sessions,
    request: &RangeRequest,
) -> Result<&'a mut Session, BulkStatus> {
    let aligned = request.from.is_multiple_of(limits::BULK_ALIGN)
        && request.len.is_multiple_of(limits::BULK_ALIGN);
    let fits = request.from.checked_add(request.len).is_some();
    if !aligned || !fits || request.len == 0 || request.len > limits::RANGE_MAX_BYTES {
        return Err(BulkStatus::BadRequest);
    }
    match sessions.get_mut(&(request.key, request.move_id)) {
        None => Err(BulkStatus::NoSession),
        Some(session) if session.token != request.token => Err(BulkStatus::WrongToken),
        Some(session) => Ok(session),
    }
}

impl SessionTable {
    /// Creates a table with no copy sessions.
    pub fn new() -> Self {
        Self::default()
    }

    fn lock(&self) -> MutexGuard<'_, Sessions> {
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
                segments: BTreeMap::new(),
                unreadable: HashSet::new(),
                hwm_position: None,
                signals: Arc::default(),
                is_awaited: false,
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

        let old_segments = std::mem::take(&mut session.segments);
        for (id, path, durable_len) in segments {
            let old_len = old_segments.get(&id).map_or(0, |file| file.durable_len);
            session.segments.insert(
                id,
                PublishedFile {
                    path: Arc::new(path),
                    durable_len: durable_len.max(old_len),
                },
            );
        }

        session.wake_senders();
        true
    }

    /// Whether [`Self::publish`] would change nothing, given these segments with their durable
    /// lengths, in order. That is far cheaper to tell than to make their paths.
    pub fn has_published(
        &self,
        key: PartitionKey,
        move_id: MoveId,
        segments: impl Iterator<Item = (SegmentId, u64)>,
    ) -> bool {
        self.lock().get(&(key, move_id)).is_some_and(|session| {
            let files = session.segments.iter();
            files.map(|(id, file)| (*id, file.durable_len)).eq(segments)
        })
    }

    /// Publishes the new durable length of the log's last segment, after a group. `path` is asked
    /// for a new segment.
    pub fn extend(
        &self,
        key: PartitionKey,
        move_id: MoveId,
        (segment, durable_len): (SegmentId, u64),
        path: impl FnOnce() -> Option<PathBuf>,
    ) {
        let mut sessions = self.lock();
        let Some(session) = sessions.get_mut(&(key, move_id)) else {
            return;
        };
        if let Some(file) = session.segments.get_mut(&segment) {
            file.durable_len = file.durable_len.max(durable_len);
        } else if let Some(path) = path().map(Arc::new) {
            session
                .segments
                .insert(segment, PublishedFile { path, durable_len });
        }
        session.wake_senders();
    }

    /// Says that every record up to this position lies below the high-watermark. Call it before
    /// [`Self::extend`], which wakes the senders of those bytes.
    pub fn raise_hwm(&self, key: PartitionKey, move_id: MoveId, position: (SegmentId, u64)) {
        if let Some(session) = self.lock().get_mut(&(key, move_id)) {
            session.hwm_position = session.hwm_position.max(Some(position));
        }
    }

    /// Says whether the partition is frozen. Its bytes are then exempt from all limits, also those
    /// that were asked for earlier.
    pub fn set_frozen(&self, key: PartitionKey, move_id: MoveId, is_frozen: bool) {
        if let Some(session) = self.lock().get(&(key, move_id)) {
            session
                .signals
                .is_frozen
                .store(is_frozen, Ordering::Relaxed);
        }
        self.pacer.wake_waiters();
    }

    /// Wakes all threads that wait for bytes or for the rate limit, so that they notice a stopping
    /// server.
    pub(super) fn wake_senders(&self) {
        self.lock().values_mut().for_each(Session::wake_senders);
        self.pacer.wake_waiters();
    }

    /// Marks a segment as having unreadable disk blocks, which its owner treats as zeros. The
    /// segment is then sent block by block, with the same zeros.
    pub fn declare_unreadable(&self, key: PartitionKey, move_id: MoveId, segment: SegmentId) {
        if let Some(session) = self.lock().get_mut(&(key, move_id)) {
            session.unreadable.insert(segment);
        }
    }

    /// Ends a copy session. Later requests for its bytes are refused, and a transfer in progress
    /// stops at its next chunk.
    pub fn close(&self, key: PartitionKey, move_id: MoveId) {
        self.lock().remove(&(key, move_id));
    }

    /// Ends every copy session of a partition.
    pub fn close_all(&self, key: PartitionKey) {
        self.lock().retain(|(of, _), _| *of != key);
    }

    /// Number of open copy sessions.
    pub fn len(&self) -> usize {
        self.lock().len()
    }

    /// Whether no copy session is open.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Checks that this range may be sent. A refusal includes the durable length, or 0 if unknown.
    pub(super) fn authorize_range(
        &self,
        request: &RangeRequest,
    ) -> Result<AuthorizedSegmentRange, (BulkStatus, u64)> {
        let mut sessions = self.lock();
        let session = session_of(&mut sessions, request).map_err(|status| (status, 0))?;
        let file = session
            .segments
            .get(&request.segment)
            .ok_or((BulkStatus::NoSegment, 0))?;
        if request.from + request.len > file.durable_len {
            return Err((BulkStatus::BeyondDurable, file.durable_len));
        }
        Ok(AuthorizedSegmentRange {
            path: file.path.clone(),
            durable_len: file.durable_len,
            unreadable: session.unreadable.contains(&request.segment),
            signals: session.signals.clone(),
        })
    }

    /// Finds what lies `skipped` positions into a request for pieces. If nothing does yet, it waits
    /// for a change, at most `patience`.
    pub(super) fn locate(
        &self,
        request: &RangeRequest,
        skipped: u64,
        patience: Duration,
    ) -> Result<LogPosition, BulkStatus> {
        let mut sessions = self.lock();
        let session = session_of(&mut sessions, request)?;
        let position = request.from + skipped;
        let found = session.locate(request.segment, position)?;
        if found != LogPosition::Unwritten || patience.is_zero() {
            return Ok(found);
        }
        session.is_awaited = true;
        let signals = session.signals.clone();
        let woken = signals.changed.wait_timeout(sessions, patience);
        let (mut sessions, _) = woken.expect("no holder of this lock can panic");
        session_of(&mut sessions, request)?.locate(request.segment, position)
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
    fn a_position_goes_on_through_later_segments_but_not_beyond_the_durable_end() {
        let table = SessionTable::new();
        table.open(key(), MoveId(5), 9).unwrap();
        let at = |position| table.locate(&ask(0, 1 << 20, 9), position, Duration::ZERO);
        let extend =
            |base, len| table.extend(key(), MoveId(5), (segment(base), len), || Some("/a".into()));
        let durable = |base, from, available_bytes| {
            Ok(LogPosition::Durable {
                segment: segment(base),
                from,
                available_bytes,
                is_below_hwm: false,
            })
        };

        assert_eq!(at(0), Err(BulkStatus::NoSegment));
        extend(0, 1_024);
        assert_eq!(at(512), durable(0, 512, 512));
        // The segment may still grow, so its rest is no gap.
        assert_eq!([at(1_024), at(8_192)], [Ok(LogPosition::Unwritten); 2]);

        extend(0, 4_608);
        extend(7, 1_024);
        assert_eq!(at(1_024), durable(0, 1_024, 3_584));
        assert_eq!(at(4_608), Ok(LogPosition::Gap(3_584)));
        assert_eq!(at(8_704), durable(7, 512, 512));
        assert_eq!(at(9_216), Ok(LogPosition::Unwritten));

        table.open(key(), MoveId(5), 10).unwrap();
        assert_eq!(at(0), Err(BulkStatus::WrongToken));
    }

    #[test]
    fn only_bytes_that_the_hwm_has_passed_lie_below_it() {
        let table = SessionTable::new();
        table.open(key(), MoveId(5), 9).unwrap();
        let extend =
            |base, len| table.extend(key(), MoveId(5), (segment(base), len), || Some("/a".into()));
        let is_below = |position| match table.locate(&ask(0, 1 << 20, 9), position, Duration::ZERO)
        {
            Ok(LogPosition::Durable { is_below_hwm, .. }) => is_below_hwm,
            other => panic!("{other:?}"),
        };

        extend(0, 4_096);
        assert!(!is_below(0));

        table.raise_hwm(key(), MoveId(5), (segment(7), 512));
        extend(7, 512);
        assert!(is_below(0) && is_below(4_096));

        extend(7, 1_024);
        assert!(is_below(0) && !is_below(4_608));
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
