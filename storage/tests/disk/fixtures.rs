//! Directories in the formats 1 and 2, which every later release must open.
//!
//! `NARAD_WRITE_FIXTURES=1 cargo test -p narad-storage-tests --test disk fixtures::` writes those
//! of a new version; existing ones are never written again.

use crate::common::extras::{STORED, expect_mixed, mixed, stamped};
use crate::common::*;
use narad_core::ids::{
    MonoMs, MoveId, Nonce, Offset, Origin, PartitionIndex, TopicId, WalId, WalSeq,
};
use narad_core::leases::{DeliveryPolicy, LeaseTable, Settle};
use narad_core::manifest::InstallMark;
use narad_storage::{Log, Options, StageBuf, Staging, Wal, WalEntry, WalOptions, layout, offline};
use std::path::{Path, PathBuf};

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("fixtures")
        .join(name)
}

fn small() -> Options {
    Options {
        segment_bytes: 8 << 10,
        extent_bytes: 8 << 10,
        ..options()
    }
}

fn wal_options() -> WalOptions {
    WalOptions {
        cap_bytes: 1 << 20,
        reroute_bytes: 0,
        log: small(),
    }
}

fn entry(n: u64) -> WalEntry {
    WalEntry {
        topic: TopicId(7),
        partition: PartitionIndex(n as u32),
        pinned: n == 2,
        record: record(n, 50),
    }
}

async fn write(root: &Path) {
    let log = Log::create(root, copy(1), &small()).await.unwrap();
    for n in 0..60 {
        let origin = Some(Origin {
            wal: WalId(3),
            seq: WalSeq(n + 1),
        });
        log.append(records(n, 1, 250), origin).await.unwrap();
    }
    log.set_frontier(Offset(21));
    log.close().await.unwrap();
    let (log, _) = Log::open(root, copy(1), &small()).await.unwrap();

    // A promoted copy with hidden records, at another place.
    let other = root.join("other");
    let mut staging = Staging::open_or_create(&other, key(), MoveId(9), &small())
        .await
        .unwrap();
    let mut capture = log.manifest();
    for s in &capture.segments {
        let bytes = std::fs::read(log.segment_path(s.id).unwrap()).unwrap();
        let bytes = StageBuf::copy_of(&bytes[..s.durable_len as usize]);
        staging.write(s.id, 0, bytes).await.unwrap();
    }
    capture.hwm = Offset(55);
    staging.sync().await.unwrap();
    let mark = InstallMark {
        move_id: MoveId(9),
        handoff_id: None,
    };
    install(&mut staging, &other, 2, &capture).await;
    staging.finish(&capture, mark, copy(2)).await.unwrap();
    log.close().await.unwrap();

    let (wal, _) = Wal::open(&root.join("shards/0/wal"), &wal_options())
        .await
        .unwrap();
    wal.append((0..5).map(entry).collect()).await.unwrap();
    wal.done(&[WalSeq(1), WalSeq(2)]);
    wal.close().await.unwrap();
}

#[test]
fn version_1_is_readable() {
    run("fixture", |root| async move {
        if std::env::var_os("NARAD_WRITE_FIXTURES").is_some() && !fixture("v1").exists() {
            write(&root.join("new")).await;
            copy_tree(&root.join("new"), &fixture("v1"));
        }
        let root = root.join("v1");
        copy_tree(&fixture("v1"), &root);
        for at in [root.clone(), root.join("other")] {
            let report = offline::verify(&at).unwrap();
            assert!(report.is_clean() && !report.logs.is_empty(), "{report:?}");
        }
        let (log, report) = Log::open(&root, copy(1), &small()).await.unwrap();
        assert_eq!(
            (report.damage.len(), report.notes.len()),
            (0, 0),
            "{report:?}"
        );
        assert!(report.segments > 2);
        assert_eq!(
            (log.frontier(), log.mark(WalId(3))),
            (Offset(21), WalSeq(60))
        );
        expect_numbers(&log, 0..60, 250).await;

        let other = root.join("other");
        let found = layout::scan(&other).await.unwrap().copies;
        assert_eq!(found[0].install.unwrap().move_id, MoveId(9));
        let (log, _) = Log::open(&other, copy(2), &small()).await.unwrap();
        assert_eq!(
            (log.hwm(), log.end(), log.frontier()),
            (Offset(55), Offset(60), Offset(21))
        );
        expect_numbers(&log, 0..55, 250).await;

        let (wal, found) = Wal::open(&root.join("shards/0/wal"), &wal_options())
            .await
            .unwrap();
        assert_eq!(found.pending.records, 3);
        let left = wal.read(WalSeq(0), 10, 1 << 20).await.unwrap();
        let want: Vec<_> = (2..5).map(|n| (WalSeq(n + 1), entry(n))).collect();
        assert_eq!(left, want);
    });
}

const NOW: MonoMs = MonoMs(1_000);
const REASON: &str = "ValueError: größe";

fn entry_with_extras(n: u64) -> WalEntry {
    WalEntry {
        record: mixed(n, 50),
        ..entry(n)
    }
}

/// The restored table of a topic that allows one delivery.
async fn table_of(log: &Log) -> LeaseTable {
    let mut table = LeaseTable::new(Offset(0), Nonce(500));
    log.restore_leases(&mut table, (NOW, STORED)).await;
    table.set_policy(DeliveryPolicy {
        max_deliveries: Some(1),
        ..DeliveryPolicy::default()
    });
    table
}

async fn write_extras(root: &Path) {
    let log = Log::create(root, copy(1), &options()).await.unwrap();
    for n in (0..32).step_by(4) {
        log.append(stamped(n..n + 4, 250), None).await.unwrap();
    }
    let mut table = table_of(&log).await;
    let first = table.reserve_for_delivery(NOW, log.hwm(), 1, true)[0].from;
    let nonce = table.grant(first, NOW, 1).unwrap().nonce;
    let nack = Settle::Nack { delay_ms: 0 };
    table.settle(first, nonce, nack, NOW).unwrap();
    table.record_failure_reason(first, REASON);
    let table = table.into();
    let saved = log.save_leases(&table, || (NOW, STORED));
    assert!(!saved.await.unwrap().more);
    log.close().await.unwrap();

    let (wal, _) = Wal::open(&root.join("shards/0/wal"), &wal_options())
        .await
        .unwrap();
    for numbers in [8..11, 11..16] {
        let entries = numbers.map(entry_with_extras).collect();
        wal.append(entries).await.unwrap();
    }
    wal.close().await.unwrap();
}

#[test]
fn version_2_is_readable() {
    run("fixture-extras", |root| async move {
        let saved = fixture("v2-extras");
        if std::env::var_os("NARAD_WRITE_FIXTURES").is_some() && !saved.exists() {
            write_extras(&root.join("new")).await;
            copy_tree(&root.join("new"), &saved);
        }
        let root = root.join("v2");
        copy_tree(&saved, &root);
        let report = offline::verify(&root).unwrap();
        let counts: Vec<_> = report
            .logs
            .iter()
            .map(|l| (l.segments, l.records))
            .collect();
        assert!(
            report.is_clean() && counts == [(2, 32), (2, 8)],
            "{report:?}"
        );
        let (log, report) = Log::open(&root, copy(1), &options()).await.unwrap();
        assert!(
            report.damage.is_empty() && report.notes.is_empty(),
            "{report:?}"
        );
        expect_mixed(&log, 0..32, 250).await;
        let table = table_of(&log).await;
        assert_eq!(table.last_failure(Offset(0)), Some((1, Some(REASON))));

        let (wal, _) = Wal::open(&root.join("shards/0/wal"), &wal_options())
            .await
            .unwrap();
        let want: Vec<_> = (8..16)
            .map(|n| (WalSeq(n - 7), entry_with_extras(n)))
            .collect();
        assert_eq!(wal.read(WalSeq(0), 10, 1 << 20).await.unwrap(), want);
    });
}

#[test]
fn a_dump_shows_versions_extras_and_reasons() {
    let dir = layout::partition_dir(&fixture("v2-extras"), copy(1));
    let dump = |file: &Path| {
        let mut text = Vec::new();
        offline::dump(file, &mut text).unwrap();
        String::from_utf8(text).unwrap()
    };

    let files = segment_files(&dir);
    let plain = dump(&files[0]);
    let full = dump(&files[1]);
    assert!(
        plain.contains("format 1") && !plain.contains("due at"),
        "{plain}"
    );

    for shown in [
        "format 2",
        "due at 1800000015000\n    header \"trace\" \"12\"\n",
        r#"header "gr\xc3\xb6\xc3\x9fe" "\x00\xff""#,
        r#"dedup id "order-7""#,
    ] {
        assert!(full.contains(shown), "{shown} in {full}");
    }

    let journal = dump(&dir.join("deliveries.0"));
    assert!(
        journal.contains(&format!("0: reason {REASON:?}")),
        "{journal}"
    );
}
