//! Reads the file `rerouted`, in which release 0.18.0 saved the done entries around its reroutes.
//!
//! A WAL that loses its tail uses sequences again, and an old file would then end new entries. The
//! file therefore names the WAL's last entry and its sender, and counts only if the WAL has both.
//!
//! Invariants: a file that is missing, damaged or old costs duplicates, never a record.

use super::Wal;
use crate::disk;
use crate::format::slots::SlotFormat;
use crate::format::u64_at;
use crate::layout::REROUTED_FILE;
use crate::limits::PLAIN_VERSION;
use narad_core::ids::WalSeq;

const FILE_MAX_BYTES: usize = 1 << 20;
const SENDER_AT: usize = 24;
const HEADER_BYTES: usize = 32;
const RANGE_BYTES: usize = 16;

/// The file is replaced as a whole, so it has one slot. Its generation is the WAL's last sequence.
const FORMAT: SlotFormat = SlotFormat {
    body_at: HEADER_BYTES,
    item_bytes: RANGE_BYTES,
    ..SlotFormat::new(b"NARADRRT", PLAIN_VERSION, FILE_MAX_BYTES)
};

impl Wal {
    pub(super) async fn restore_rerouted(&self) {
        let path = self.dir().join(REROUTED_FILE);
        let bytes = match disk::read_small(&path, FILE_MAX_BYTES).await {
            Ok(None) => return,
            read => read.ok().flatten().unwrap_or_default(),
        };

        let slots = FORMAT.decode_file(&bytes, |(last, header, body)| {
            Ok((WalSeq(last), u64_at(header, SENDER_AT), body.to_vec()))
        });
        let Some((last, sender, body)) = slots.ok().and_then(|slots| slots.newest) else {
            tracing::warn!(
                path = %path.display(),
                "failed to read the WAL's list of rerouted records; they may be stored twice"
            );
            return;
        };
        if last >= self.end() || self.sender_of(last).0 != sender {
            return;
        }

        for range in body.chunks_exact(RANGE_BYTES) {
            let done = u64_at(range, 0)..u64_at(range, 8).min(last.0);
            if !done.is_empty() {
                self.0.finish(&[done]);
            }
        }
    }
}
