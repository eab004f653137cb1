//! The file of the newest segment disappears after a crash, and its loss is reported.

use crate::common::*;
use narad_core::ids::{Offset, PartitionIndex, TopicId};
use narad_storage::{Log, Wal, WalEntry, WalOptions, offline};
use std::fs;
use std::path::Path;

/// Copies a running log's directory as a crash leaves it, but without its newest segment.
fn crash_without_newest(dir: &Path, to: &Path) {
    copy_tree(dir, to);
    fs::remove_file(segment_files(to).pop().unwrap()).unwrap();
}

fn entry(n: u64) -> WalEntry {
    WalEntry {
        topic: TopicId(1),
        partition: PartitionIndex(0),
        pinned: true,
        record: record(n, 900),
    }
}

#[test]
fn a_wal_reports_its_newest_segment_once_entries_have_waited_there() {
    run("missing-newest-wal", |root| async move {
        let options = WalOptions {
            log: options(),
            ..WalOptions::default()
        };

        for segment_count in [1, 2] {
            let live = root.join(format!("live-{segment_count}"));
            let (wal, _) = Wal::open(&live, &options).await.unwrap();
            while wal.stats().segments < segment_count {
                wal.append(vec![entry(0)]).await.unwrap();
            }
            wal.append(vec![entry(1), entry(2)]).await.unwrap();

            // As the node's timer does. The second checkpoint finds that the entries have waited.
            for _ in 0..2 {
                if wal.needs_checkpoint() {
                    wal.checkpoint_lazily().await.unwrap();
                }
            }
            assert!(!wal.needs_checkpoint());

            let crashed = root.join(format!("crashed-{segment_count}"));
            crash_without_newest(&live, &crashed);
            assert!(!offline::verify(&crashed).unwrap().is_clean());

            let (wal, found) = Wal::open(&crashed, &options).await.unwrap();
            assert_eq!(found.pending.lost, 3, "{found:?}");
            wal.close().await.unwrap();
            assert!(!offline::verify(&crashed).unwrap().is_clean());
        }
    });
}

#[test]
fn a_partition_reports_its_newest_segment_once_an_end_in_it_is_saved() {
    run("missing-newest-log", |root| async move {
        for (segment_count, is_listed) in [(1, false), (1, true), (2, false), (2, true)] {
            let case = root.join(format!("{segment_count}-{is_listed}"));
            let live = case.join("live");
            let mut log = Log::create(&live, copy(1), &options()).await.unwrap();
            while log.stats().segments < segment_count {
                log.append(records(0, 1, 900), None).await.unwrap();
            }
            let base = Offset(log.end().0 - 1);
            assert!(log.has_unsaved_segment());

            // A close leaves a list that names the segment with its first record.
            log.close().await.unwrap();
            log = Log::open(&live, copy(1), &options()).await.unwrap().0;
            assert!(!log.has_unsaved_segment());
            log.append(records(1, 2, 900), None).await.unwrap();
            log.persist_meta().await.unwrap();

            let dir = case.join("partitions/t7-p3-e1");
            crash_without_newest(log.dir(), &dir);
            if !is_listed {
                fs::remove_file(dir.join("segments.list")).unwrap();
            }
            assert!(!offline::verify(&case).unwrap().is_clean());

            let (reopened, report) = Log::open(&case, copy(1), &options()).await.unwrap();
            let lost = report.damage.iter().map(|lost| (lost.from, lost.until));
            let lost = lost.filter(|(from, until)| from < until);
            assert_eq!(Vec::from_iter(lost), [(base, log.end())], "{case:?}");
            assert_eq!(reopened.end(), log.end());
        }
    });
}
