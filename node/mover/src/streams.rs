//! The bulk streams of one move, and what has come over them or in their place.
//!
//! Invariants: the log is followed only while the state machine allows it. When that ends, the
//! download is handed out once more, for the bytes that have already arrived.

use crate::download::Download;
use narad_core::moves::tail::BufferedLogTail;
use narad_core::moves::target::SegmentByteRange;
use narad_storage::StageError;
use narad_wire::bulk::BulkStream;
use narad_wire::runtime::tasks;
use std::cell::{Cell, RefCell};

/// A stream that is connecting; `None` if that fails.
pub(super) type Connecting = tasks::Task<Option<BulkStream>>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Following {
    #[default]
    Off,
    Allowed,
    /// It was allowed beside the last operation, and is not beside this one.
    JustEnded,
}

/// The streams of one move, between two uses.
#[derive(Default)]
pub(super) struct MoveStreams {
    idle: RefCell<Vec<BulkStream>>,
    /// The first stream, which connects while the session opens.
    connecting: Cell<Option<Connecting>>,
    following: Cell<Following>,
    /// The download that follows the source's log.
    download: RefCell<Option<Download>>,
    /// What failed at the staging beside an operation. The next pass or the drain reports it.
    error: Cell<Option<StageError>>,
    /// The log's last bytes, which came with the capture.
    tail: Cell<Option<BufferedLogTail>>,
}

impl MoveStreams {
    /// Notes what the state machine allows beside the operation that begins.
    pub(super) fn allow_following(&self, is_allowed: bool) {
        self.following.update(|before| match (before, is_allowed) {
            (_, true) => Following::Allowed,
            (Following::Allowed, false) => Following::JustEnded,
            (Following::JustEnded | Following::Off, false) => Following::Off,
        });
    }

    pub(super) fn may_follow(&self) -> bool {
        self.following.get() == Following::Allowed
    }

    /// Whether a download follows the log now.
    pub(super) fn is_following(&self) -> bool {
        self.may_follow() && self.download.borrow().is_some()
    }

    /// The download that follows the log, to be given back with [`Self::keep_following`].
    pub(super) fn take_following(&self) -> Option<Download> {
        self.download.borrow_mut().take_if(|_| self.may_follow())
    }

    /// The download that followed the log beside the last operation, and may not any more.
    pub(super) fn take_just_ended(&self) -> Option<Download> {
        let has_just_ended = self.following.get() == Following::JustEnded;
        self.download.borrow_mut().take_if(|_| has_just_ended)
    }

    pub(super) fn keep_following(&self, download: Download) {
        self.download.replace(Some(download));
    }

    /// Closes a download that may not follow any more.
    pub(super) fn close_unless_following(&self) {
        if !self.may_follow() {
            self.download.take();
            self.error.take();
        }
    }

    pub(super) fn has_idle(&self) -> bool {
        !self.idle.borrow().is_empty()
    }

    pub(super) fn take_idle(&self) -> Vec<BulkStream> {
        self.idle.take()
    }

    pub(super) fn keep_idle(&self, streams: Vec<BulkStream>) {
        self.idle.replace(streams);
    }

    pub(super) fn begin_connecting(&self, connecting: Connecting) {
        self.connecting.set(Some(connecting));
    }

    pub(super) fn take_connecting(&self) -> Option<Connecting> {
        self.connecting.take()
    }

    pub(super) fn defer_error(&self, error: StageError) {
        self.error.set(Some(error));
    }

    pub(super) fn take_error(&self) -> Option<StageError> {
        self.error.take()
    }

    pub(super) fn keep_tail(&self, tail: Option<BufferedLogTail>) {
        self.tail.set(tail);
    }

    /// The capture's tail, if it has all of the last range.
    pub(super) fn take_tail_for(&self, ranges: &[SegmentByteRange]) -> Option<BufferedLogTail> {
        let tail = self.tail.take()?;
        let held = tail.segment_byte_range();
        let last = ranges.last()?;

        let covers = held.segment == last.segment && held.to == last.to && held.from <= last.from;
        covers.then_some(tail)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::download::DownloadSource;
    use narad_core::ids::{Epoch, MoveId, Offset, PartitionIndex, PartitionKey, TopicId};
    use narad_core::manifest::SegmentId;
    use narad_wire::bulk::RangeRequest;

    /// A download that has not connected yet.
    fn download() -> Download {
        let source = DownloadSource {
            addr: String::new(),
            tls: None,
            arriving_bytes: Default::default(),
            template: RangeRequest {
                key: PartitionKey {
                    topic: TopicId(1),
                    partition: PartitionIndex(0),
                },
                move_id: MoveId(1),
                token: 0,
                segment: SegmentId {
                    base: Offset(0),
                    epoch: Epoch(1),
                },
                from: 0,
                len: 0,
                drain: false,
            },
        };
        Download::new(source, Vec::new(), &[], true)
    }

    #[test]
    fn a_download_is_handed_out_while_following_is_allowed_and_once_after_that() {
        let streams = MoveStreams::default();
        let steps = [
            (true, true, false),
            (false, false, true),
            (false, false, false),
        ];
        for (is_allowed, follows, has_just_ended) in steps {
            streams.allow_following(is_allowed);

            streams.keep_following(download());
            assert_eq!(streams.take_following().is_some(), follows);

            streams.keep_following(download());
            assert_eq!(streams.take_just_ended().is_some(), has_just_ended);
        }
    }

    #[test]
    fn a_tail_is_handed_out_only_if_it_has_all_of_the_last_range() {
        let segment = |base| SegmentId {
            base: Offset(base),
            epoch: Epoch(1),
        };
        let tail = BufferedLogTail {
            segment: segment(5),
            from: 100,
            bytes: vec![0; 50],
        };

        let streams = MoveStreams::default();
        for (base, from, to, covers) in [
            (5, 100, 150, true),
            (5, 120, 150, true),
            (5, 99, 150, false),
            (5, 100, 149, false),
            (5, 100, 151, false),
            (6, 100, 150, false),
        ] {
            let range = SegmentByteRange {
                segment: segment(base),
                from,
                to,
            };
            streams.keep_tail(Some(tail.clone()));
            let taken = streams.take_tail_for(&[range]);
            assert_eq!(taken.is_some(), covers, "{range:?}");
        }
    }
}
