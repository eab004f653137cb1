//! Reads a segment's file through the frame scanner.

use crate::disk::DiskFile;
use crate::error::StorageError;
use crate::extents;
use crate::format::list::Totals;
use crate::format::segment::SegmentIdent;
use crate::limits::{FORMAT_VERSION, IO_CHUNK_BYTES, IO_DEPTH, PAGE_BYTES, READ_WINDOW_BYTES};
use crate::scan::{FrameScanner, ScanError, ScanEvent};
use futures::StreamExt as _;
use futures::future::LocalBoxFuture;
use narad_hooks::slices::give_way;
use std::ops::Range;
use std::path::Path;
use std::rc::Rc;

/// Scans the bytes `from.len..upto` of a file; also returns the bytes read. Unwritten preallocated
/// space is fed as zeros without a read.
pub(crate) fn scan_file<'a>(
    file: &'a Rc<DiskFile>,
    ident: SegmentIdent,
    from: Totals,
    upto: u64,
    sink: &'a mut dyn FnMut(ScanEvent),
) -> LocalBoxFuture<'a, Result<(FrameScanner, u64), StorageError>> {
    Box::pin(async move {
        let mut scanner = FrameScanner::resume(ident, from);
        let fail = |e| scan_error(file.path(), ident, &e);
        let upto = upto.min(file.len()?);

        let written_ranges = extents::written(file.path(), from.len, upto).await?;
        let mut reads = futures::stream::iter(read_requests(&written_ranges))
            .map(|(pos, len)| async move { file.read(pos, len).await.map(|bytes| (pos, bytes)) })
            .buffered(IO_DEPTH);

        let mut read_bytes = 0;
        while let Some(read) = reads.next().await {
            let (pos, bytes) = read?;
            read_bytes += bytes.len() as u64;
            feed_zeros(&mut scanner, pos, sink).map_err(fail)?;
            let skip = scanner.fed().saturating_sub(pos) as usize;
            let end = upto.saturating_sub(pos).min(bytes.len() as u64) as usize;
            if skip < end {
                scanner.feed(&bytes[skip..end], sink).map_err(fail)?;
            }

            // A short scan may be part of a freeze, and does not pause.
            if read_bytes > READ_WINDOW_BYTES {
                give_way().await;
            }
        }

        feed_zeros(&mut scanner, upto, sink).map_err(fail)?;
        Ok((scanner, read_bytes))
    })
}

/// Aligned read requests of bounded length that cover `parts` in order.
fn read_requests(parts: &[Range<u64>]) -> Vec<(u64, usize)> {
    let mut out = Vec::new();
    let mut done = 0;
    for part in parts {
        let begin = part.start - part.start % PAGE_BYTES;
        let end = part.end.next_multiple_of(PAGE_BYTES);
        done = begin.max(done);
        while done < end {
            let len = (end - done).min(IO_CHUNK_BYTES as u64);
            out.push((done, len as usize));
            done += len;
        }
    }
    out
}

fn feed_zeros(
    scanner: &mut FrameScanner,
    upto: u64,
    sink: &mut dyn FnMut(ScanEvent),
) -> Result<(), ScanError> {
    static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
    while scanner.fed() < upto {
        let len = (upto - scanner.fed()).min(ZEROS.len() as u64) as usize;
        scanner.feed(&ZEROS[..len], sink)?;
    }
    Ok(())
}

pub(crate) fn scan_error(path: &Path, ident: SegmentIdent, error: &ScanError) -> StorageError {
    match error {
        ScanError::Newer(found) => StorageError::NewerVersion {
            path: path.to_path_buf(),
            found: *found,
            supported: FORMAT_VERSION,
        },
        ScanError::Foreign(found) => StorageError::Foreign {
            path: path.to_path_buf(),
            found: found.to_string(),
            expected: ident.to_string(),
        },
    }
}
