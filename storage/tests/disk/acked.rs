//! The ranges acked above the frontier: recovery never finds more than was acked.

use crate::common::*;
use narad_core::ids::Offset;
use narad_core::leases::OffsetRange;
use narad_storage::Log;
use narad_storage::limits::ACKED_SLOT_BYTES;
use std::path::{Path, PathBuf};

fn ranges(to: u64) -> Vec<OffsetRange> {
    [(1, 3), (5, to)]
        .map(|(from, to)| OffsetRange {
            from: Offset(from),
            to: Offset(to),
        })
        .into()
}

/// Ten records, and both slots written.
async fn written(root: &Path) -> PathBuf {
    let log = Log::create(root, copy(1), &options()).await.unwrap();
    log.append(records(0, 10, 20), None).await.unwrap();
    write_acked(log.dir(), [ranges(7), ranges(10)]);
    log.clone().close().await.unwrap();
    log.dir().to_owned()
}

async fn found(root: &Path) -> Vec<OffsetRange> {
    let (log, _) = Log::open(root, copy(1), &options()).await.unwrap();
    log.clone().close().await.unwrap();
    log.acked()
}

#[test]
fn a_damaged_or_torn_slot_leaves_the_one_before() {
    run("acked-torn", |root| async move {
        let path = written(&root).await.join("acked");
        assert_eq!(found(&root).await, ranges(10));
        let whole = std::fs::read(&path).unwrap();
        // Header, two ranges, checksum.
        for at in ACKED_SLOT_BYTES..ACKED_SLOT_BYTES + 84 {
            let mut damaged = whole.clone();
            damaged[at] ^= 0x81;
            for bytes in [&damaged, &whole[..at]] {
                std::fs::write(&path, bytes).unwrap();
                assert_eq!(found(&root).await, ranges(7), "byte {at}");
            }
        }
    });
}

#[test]
fn offsets_that_are_given_again_do_not_count_as_acked() {
    run("acked-shorter", |root| async move {
        for file in written(&root).await.read_dir().unwrap().flatten() {
            if file.file_name() != "acked" {
                std::fs::remove_file(file.path()).unwrap();
            }
        }
        let (log, _) = Log::open(&root, copy(1), &options()).await.unwrap();
        log.append(records(0, 10, 20), None).await.unwrap();
        log.close().await.unwrap();
        assert_eq!(found(&root).await, []);
    });
}
