//! Groups the records of concurrent produce calls into log frames, by partition.
//!
//! Invariants: the frames of a partition keep the order of calls and records. A frame is the unit
//! of damage, so it takes no further call once it has [`FRAME_MERGE_LIMIT_BYTES`]. A call with
//! dedup ids shares no frame, because the ids may be refused or have to wait. For the same reason
//! its frames for one partition are appended in turn.

use super::call::{PendingProduce, ValidatedRecords};
use crate::limits::{APPEND_SPLIT_BYTES, FRAME_MERGE_LIMIT_BYTES};
use narad_core::ids::PartitionIndex;
use narad_core::overload::WriteKind;
use narad_storage::{Batch, Record, RecordRef};
use narad_wire::limits::BATCH_MAX_RECORDS;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use tokio::sync::Mutex;

/// For each record of a log frame: the produce call that it came from, and its index in that call.
#[derive(Default)]
pub(super) struct FrameProduceCalls(Vec<(Rc<PendingProduce>, Range<usize>)>);

impl FrameProduceCalls {
    fn ends_with(&self, call: &Rc<PendingProduce>) -> bool {
        self.0
            .last()
            .is_some_and(|(last, _)| Rc::ptr_eq(last, call))
    }

    fn push(&mut self, call: &Rc<PendingProduce>, index: usize) {
        match self.0.last_mut() {
            Some((last, run)) if Rc::ptr_eq(last, call) && run.end == index => run.end += 1,
            _ => self.0.push((call.clone(), index..index + 1)),
        }
    }

    /// Confirmed records are placed by themselves, so the calls of a frame are of one kind.
    pub(super) fn write_kind(&self) -> WriteKind {
        self.0[0].0.write_kind()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&PendingProduce, usize)> {
        let runs = self.0.iter();
        runs.flat_map(|(call, run)| run.clone().map(|index| (&**call, index)))
    }

    /// Regroups the records of a refused append by the produce call that they came from.
    pub(super) fn split_by_call(self, records: &[Record]) -> Vec<ValidatedRecords> {
        let mut records = records.iter().map(Record::as_ref);
        let calls = self
            .0
            .chunk_by(|caller, next| Rc::ptr_eq(&caller.0, &next.0));
        let divided = calls.map(|runs| {
            let indexes: Vec<_> = runs.iter().flat_map(|(_, run)| run.clone()).collect();
            ValidatedRecords {
                call: runs[0].0.clone(),
                batch: records.by_ref().take(indexes.len()).collect(),
                indexes: Some(indexes),
            }
        });
        divided.collect()
    }
}

/// The records of one append.
pub(super) struct PendingLogFrame {
    pub(super) partition: PartitionIndex,
    pub(super) batch: Batch,
    pub(super) callers: FrameProduceCalls,
    /// A fair lock that is held during the append, and shared with the frames that must not
    /// overtake it.
    pub(super) order_lock: Option<Rc<Mutex<()>>>,
}

#[derive(Default)]
struct Draft<'a> {
    partition: PartitionIndex,
    callers: FrameProduceCalls,
    /// One produce call's whole batch, used instead of `records` to avoid a copy.
    whole: Option<Batch>,
    records: Vec<RecordRef<'a>>,
    bytes: usize,
    has_ids: bool,
    order_lock: Option<Rc<Mutex<()>>>,
}

#[derive(Default)]
pub(super) struct LogFrameBuilder<'a> {
    drafts: Vec<Draft<'a>>,
    /// For each partition, the index of the unfinished frame that takes its next record.
    open: BTreeMap<PartitionIndex, usize>,
}

impl<'a> LogFrameBuilder<'a> {
    /// Makes a batch a frame of its own, without a copy.
    pub(super) fn add_batch_as_frame(
        &mut self,
        partition: PartitionIndex,
        call: &Rc<PendingProduce>,
        batch: Batch,
    ) {
        self.open.remove(&partition);
        self.drafts.push(Draft {
            partition,
            callers: FrameProduceCalls(vec![(call.clone(), 0..batch.len())]),
            whole: Some(batch),
            ..Draft::default()
        });
    }

    /// Adds a record to its partition's log frame. `has_ids` is true if any record of its produce
    /// call has a dedup id.
    pub(super) fn add_record(
        &mut self,
        partition: PartitionIndex,
        call: &Rc<PendingProduce>,
        index: usize,
        record: RecordRef<'a>,
        has_ids: bool,
    ) {
        let fits = |draft: &Draft<'_>| {
            let may_share = draft.bytes < FRAME_MERGE_LIMIT_BYTES && !draft.has_ids && !has_ids;
            (may_share || draft.callers.ends_with(call))
                && draft.bytes + record.bytes() <= APPEND_SPLIT_BYTES
                && draft.records.len() < BATCH_MAX_RECORDS
        };

        let open_index = self.open.entry(partition).or_insert(self.drafts.len());
        if !self.drafts.get(*open_index).is_some_and(fits) {
            // If a call with dedup ids spills into another frame, both frames share a lock, so that
            // the later cannot overtake.
            let previous = self.drafts.get_mut(*open_index);
            let previous = previous.filter(|draft| has_ids && draft.callers.ends_with(call));
            let order_lock = previous.map(|draft| draft.order_lock.get_or_insert_default().clone());
            *open_index = self.drafts.len();
            self.drafts.push(Draft {
                partition,
                order_lock,
                has_ids,
                ..Draft::default()
            });
        }

        let draft = &mut self.drafts[*open_index];
        draft.callers.push(call, index);
        draft.bytes += record.bytes();
        draft.records.push(record);
    }

    pub(super) fn finish(self) -> impl Iterator<Item = PendingLogFrame> {
        self.drafts.into_iter().map(|draft| PendingLogFrame {
            partition: draft.partition,
            batch: draft
                .whole
                .unwrap_or_else(|| Batch::from_iter(draft.records)),
            callers: draft.callers,
            order_lock: draft.order_lock,
        })
    }
}
