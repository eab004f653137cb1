//! `staged.json`: the progress of a copy, from which a restart resumes.
//!
//! Invariants: the file is replaced atomically, after the bytes that it describes are durable. Its
//! digests count only after they match the source's (rule R4), so a damaged file costs a new copy,
//! never a record.

use crate::error::StorageError;
use crate::format::list::{ListEntry, Marks, Totals};
use crate::limits::FORMAT_VERSION;
use narad_core::ids::{Epoch, Offset, WalId, WalSeq, WallMs};
use narad_core::manifest::{SegmentId, SegmentState};
use serde::{Deserialize, Serialize};
use std::path::Path;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Progress {
    version: u32,
    pub(crate) segments: Vec<SegmentProgress>,
    /// WAL, sequence, offset after the batch.
    marks: Vec<(u64, u64, u64)>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SegmentProgress {
    base: u64,
    epoch: u64,
    len: u64,
    digest: u32,
    end: u64,
    records: u64,
    missing: u64,
    first_time_ms: u64,
    last_time_ms: u64,
    /// `None` if no frame has extras.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last_due_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_ids: bool,
    /// The length and digest of all staged bytes, if they end inside a group, beyond `len`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) staged: Option<(u64, u32)>,
}

impl SegmentProgress {
    fn of(id: SegmentId, t: &Totals) -> Self {
        Self {
            base: id.base.0,
            epoch: id.epoch.0,
            len: t.len,
            digest: t.digest,
            end: t.end.0,
            records: t.records,
            missing: t.missing,
            first_time_ms: t.first_time.0,
            last_time_ms: t.last_time.0,
            has_ids: t.has_ids,
            last_due_ms: t.has_extras.then_some(t.last_due.0),
            staged: None,
        }
    }

    /// The progress of a segment whose scan can resume at `resume_point`.
    pub(crate) fn of_staged(state: SegmentState, resume_point: &Totals) -> Self {
        let has_rest = state.durable_len > resume_point.len;
        Self {
            staged: has_rest.then_some((state.durable_len, state.digest)),
            ..Self::of(state.id, resume_point)
        }
    }

    pub(crate) const fn id(&self) -> SegmentId {
        SegmentId {
            base: Offset(self.base),
            epoch: Epoch(self.epoch),
        }
    }

    pub(crate) fn totals(&self) -> Totals {
        Totals {
            len: self.len,
            digest: self.digest,
            end: Offset(self.end),
            records: self.records,
            missing: self.missing,
            first_time: WallMs(self.first_time_ms),
            last_time: WallMs(self.last_time_ms),
            has_ids: self.has_ids,
            has_extras: self.last_due_ms.is_some(),
            last_due: WallMs(self.last_due_ms.unwrap_or(0)),
        }
    }
}

impl Progress {
    pub(crate) fn new(segments: Vec<SegmentProgress>, marks: &Marks) -> Self {
        Self {
            version: crate::format::version(
                segments
                    .iter()
                    .map(|segment| (segment.id(), segment.last_due_ms.is_some())),
            ),
            segments,
            marks: marks.iter().map(|(w, (s, e))| (w.0, s.0, e.0)).collect(),
        }
    }

    /// The progress of a finished copy that returns to staging.
    pub(crate) fn of_list(entries: &[ListEntry], marks: &Marks) -> Self {
        let segments = entries.iter().map(|e| SegmentProgress::of(e.id, &e.totals));
        Self::new(segments.collect(), marks)
    }

    pub(crate) fn marks(&self) -> Marks {
        self.marks
            .iter()
            .map(|(w, s, e)| (WalId(*w), (WalSeq(*s), Offset(*e))))
            .collect()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Decodes the file. An unreadable file counts as nothing staged.
    pub(crate) fn decode(path: &Path, bytes: &[u8]) -> Result<Self, StorageError> {
        let mut saved: Self = match serde_json::from_slice(bytes) {
            Ok(saved) => saved,
            Err(error) => {
                tracing::warn!(
                    path = %path.display(), %error,
                    "failed to read the saved progress of a move; copying from the start"
                );
                return Ok(Self::default());
            }
        };
        if saved.version > FORMAT_VERSION {
            return Err(StorageError::NewerVersion {
                path: path.to_path_buf(),
                found: saved.version,
                supported: FORMAT_VERSION,
            });
        }
        let possible = |s: &SegmentProgress| s.totals().possible(s.id().base);
        saved.segments.retain(possible);
        Ok(saved)
    }
}
