//! The state of a copy that was just installed, as its staging knows it.
//!
//! Invariants: the value equals the result of reading the directory, so opening the copy needs no
//! disk access. It is plain data and may cross executors.

use crate::format::acked::Acked;
use crate::format::meta::Meta;
use narad_core::ids::CopyId;
use narad_core::manifest::SegmentId;

/// A copy that was just installed, for [`crate::Log::open_installed`]. Valid until the copy is
/// opened, rolled back or deleted.
#[derive(Clone, Debug)]
pub struct InstalledCopy {
    pub(crate) copy: CopyId,
    /// The segments and their staged lengths, in offset order.
    pub(crate) segments: Vec<(SegmentId, u64)>,
    pub(crate) list: Vec<u8>,
    pub(crate) meta: Vec<u8>,
    pub(crate) acked: Vec<u8>,
}

impl InstalledCopy {
    pub(crate) fn new(
        copy: CopyId,
        mut segments: Vec<(SegmentId, u64)>,
        list: Vec<u8>,
        meta: &Meta,
        acked: &Acked,
    ) -> Self {
        segments.sort_unstable();
        Self {
            copy,
            segments,
            list,
            meta: meta.encode_file(),
            acked: acked.encode(meta.owner, meta.epoch),
        }
    }

    /// The identity of the copy.
    pub const fn copy(&self) -> CopyId {
        self.copy
    }
}
