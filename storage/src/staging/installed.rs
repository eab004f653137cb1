//! What an installed copy is, as the staging that it was knows.
//!
//! What this file keeps true: it says of a directory what a look into it would find, so that opening a
//! copy right after its install asks nothing of the disk; it is plain data and may cross executors.

use crate::format::acked::Acked;
use crate::format::meta::Meta;
use narad_core::ids::CopyId;
use narad_core::manifest::SegmentId;

/// A copy that was installed a moment ago: hand it to [`crate::Log::open_installed`]. It holds as long as
/// nobody has opened, rolled back or deleted the copy.
#[derive(Clone, Debug)]
pub struct Installed {
    pub(crate) copy: CopyId,
    /// Segments, and up to where their bytes are known, in offset order.
    pub(crate) segments: Vec<(SegmentId, u64)>,
    pub(crate) list: Vec<u8>,
    pub(crate) meta: Vec<u8>,
    pub(crate) acked: Vec<u8>,
}

impl Installed {
    pub(super) fn new(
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

    /// Which copy.
    #[must_use]
    pub const fn copy(&self) -> CopyId {
        self.copy
    }
}
