//! The two-slot files `meta` and `acked` keep their bytes, and their behaviour on a newer version.
//!
//! `tests/fixtures/v1-slots` holds the files as release 0.3.1 wrote them.

use crate::common::*;
use narad_core::fanout::Cursor;
use narad_core::ids::{AttachEpoch, Offset, TopicId};
use narad_core::leases::OffsetRange;
use narad_storage::limits::{ACKED_SLOT_BYTES, META_SLOT_BYTES};
use narad_storage::{Log, StorageError};
use std::fs;
use std::path::{Path, PathBuf};

fn acked(save: u64) -> Vec<OffsetRange> {
    let run = |from, to| OffsetRange {
        from: Offset(from),
        to: Offset(to),
    };
    vec![run(3, 4), run(5, 5 + save)]
}

/// Saves twice, so that both slots of both files are used. Returns the copy's directory.
async fn write(root: &Path) -> PathBuf {
    let log = Log::create(root, copy(1), &options()).await.unwrap();
    log.append(records(0, 10, 20), None).await.unwrap();
    for save in 1..=2 {
        log.set_frontier(Offset(save));
        log.set_cursor(Cursor::new(TopicId(8), AttachEpoch(save), Offset(save)));
        log.persist_meta().await.unwrap();
    }
    let dir = log.dir().to_owned();
    log.abandon().await;
    write_acked(&dir, [acked(1), acked(2)]);
    dir
}

/// The number of the save that each file yields: `meta`, then `acked`.
async fn found(root: &Path) -> Result<(u64, u64), StorageError> {
    let (log, _) = Log::open(root, copy(1), &options()).await?;
    let saves = (log.frontier().0, log.acked()[1].to.0 - 5);
    log.abandon().await;
    Ok(saves)
}

/// Raises the version of the slot at `start`, and repairs the checksum at `crc_at` in it, if given.
fn raise_version(file: &Path, start: usize, crc_at: Option<usize>) {
    patch(file, start as u64 + 8, &[2]);
    if let Some(at) = crc_at {
        let crc = crc32c::crc32c(&fs::read(file).unwrap()[start..start + at]);
        patch(file, (start + at) as u64, &crc.to_le_bytes());
    }
}

#[test]
fn both_files_have_the_bytes_of_version_1() {
    run("slots-bytes", |root| async move {
        let saved = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/v1-slots");
        let dir = write(&root).await;
        for name in ["meta", "acked"] {
            // The disk's block size decides how many zeros follow the last slot.
            let [written, expected] = [&dir, &saved].map(|dir| {
                let mut bytes = fs::read(dir.join(name)).unwrap();
                bytes.resize(bytes.len().next_multiple_of(4096), 0);
                bytes
            });
            assert!(written == expected, "{name} has changed");
        }
        assert_eq!(found(&root).await.unwrap(), (2, 2));
    });
}

#[test]
fn a_newer_slot_is_skipped_in_acked_and_refused_in_meta() {
    run("slots-newer", |root| async move {
        let dir = write(&root).await;
        raise_version(&dir.join("acked"), ACKED_SLOT_BYTES, Some(80));
        assert_eq!(found(&root).await.unwrap(), (2, 1));
        // A version counts only under a matching checksum.
        raise_version(&dir.join("meta"), 0, None);
        assert_eq!(found(&root).await.unwrap(), (1, 1));
        raise_version(&dir.join("meta"), 0, Some(META_SLOT_BYTES - 4));
        let refused = found(&root).await;
        assert!(
            matches!(refused, Err(StorageError::NewerVersion { found: 2, .. })),
            "{refused:?}"
        );
    });
}
