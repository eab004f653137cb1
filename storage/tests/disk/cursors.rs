//! Cursors of children and the times at which frames were stored, also in a saved directory.

use crate::common::*;
use narad_core::fanout::Cursor;
use narad_core::ids::{AttachEpoch, Nonce, Offset, StreamId, TopicId, WallMs};
use narad_core::leases::{LeaseTable, OffsetRange};
use narad_storage::{Batch, Log, offline};
use std::path::Path;

const CURSOR: Cursor = Cursor {
    child: TopicId(8),
    epoch: AttachEpoch(9),
    next: Offset(25),
    stream: StreamId(77),
    stream_end: Offset(30),
};

/// Four frames of ten records: one without a time, then at 100, 200 and 300.
async fn write(root: &Path, record_bytes: usize) -> Log {
    let log = Log::create(root, copy(1), &options()).await.unwrap();
    log.append(records(0, 10, record_bytes), None)
        .await
        .unwrap();
    for n in 1..4 {
        let batch = Batch::from(records(10 * n, 10, record_bytes));
        log.append(batch.stamped(WallMs(100 * n)), None)
            .await
            .unwrap();
    }
    log.set_cursor(CURSOR);
    log
}

async fn check(root: &Path, record_bytes: usize) {
    assert!(offline::verify(root).unwrap().is_clean());
    let (log, _) = Log::open(root, copy(1), &options()).await.unwrap();
    assert_eq!(log.manifest().cursors, [CURSOR]);
    expect_numbers(&log, 0..40, record_bytes).await;
    for (time, offset) in [(0, 0), (1, 10), (200, 20), (201, 30), (301, 40)] {
        assert_eq!(
            log.stored_since(WallMs(time)).await.unwrap(),
            Offset(offset)
        );
    }
}

#[test]
fn cursors_and_times_are_found_again() {
    run("cursors", |root| async move {
        let saved = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/v1-fan-out");
        for record_bytes in [20, 30_000] {
            let root = root.join(record_bytes.to_string());
            write(&root, record_bytes).await.close().await.unwrap();
            if std::env::var_os("NARAD_WRITE_FIXTURES").is_some() && !saved.exists() {
                copy_tree(&root, &saved);
            }
            check(&root, record_bytes).await;
        }
        copy_tree(&saved, &root.join("saved"));
        check(&root.join("saved"), 20).await;
    });
}

#[test]
fn records_that_a_child_lacks_count_as_unacked_for_a_salvage() {
    run("unack", |root| async move {
        let log = write(&root, 20).await;
        log.set_frontier(Offset(22));
        let mut table = LeaseTable::new(Offset(0), Nonce(0));
        log.restore_leases(&mut table, Default::default()).await;
        table.mark_done(OffsetRange {
            from: Offset(23),
            to: Offset(40),
        });
        log.save_leases(&table.into(), Default::default)
            .await
            .unwrap();
        log.close().await.unwrap();

        let (log, _) = Log::open(&root, copy(1), &options()).await.unwrap();
        log.restore_acked().await;
        log.unack_for_children([(CURSOR.child, CURSOR.epoch, WallMs(0))])
            .await
            .unwrap();
        assert_eq!(log.frontier(), Offset(22));
        assert!(log.is_acked_ahead(Offset(24)) && !log.is_acked_ahead(Offset(25)));

        log.unack_for_children([(CURSOR.child, AttachEpoch(10), WallMs(200))])
            .await
            .unwrap();
        assert_eq!((log.frontier(), log.acked()), (Offset(20), vec![]));
    });
}
