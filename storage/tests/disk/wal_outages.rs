//! An ingress WAL in which some entries wait for a long time, while the others are delivered.

use crate::common::power::{Recorder, acked, everything, image, seeded_rng, store};
use crate::common::*;
use narad_core::ids::{MonoMs, PartitionIndex, TopicId, WalSeq};
use narad_storage::backup::{BackupFile, FileContent};
use narad_storage::fault::{self, Op, Probe};
use narad_storage::{Options, Wal, WalEntry, WalOptions, offline};
use std::cell::Cell;
use std::fs;
use std::future::poll_fn;
use std::io::{self, Read as _};
use std::path::Path;
use std::rc::Rc;
use std::task::Poll;

const SEGMENT_BYTES: u64 = 32 << 10;
const VALUE_BYTES: usize = 300;
/// Every so many entries, one waits.
const EVERY: u64 = 10;

fn small() -> WalOptions {
    WalOptions {
        cap_bytes: 512 << 10,
        reroute_bytes: 0,
        log: Options {
            segment_bytes: SEGMENT_BYTES,
            extent_bytes: 8 << 10,
            cache_bytes: 0,
            ..options()
        },
    }
}

fn entry(seq: u64, value_bytes: usize) -> WalEntry {
    WalEntry {
        topic: TopicId(1),
        partition: PartitionIndex(0),
        pinned: true,
        record: record(seq, value_bytes),
    }
}

async fn open(dir: &Path) -> Wal {
    let (wal, found) = Wal::open(dir, &small()).await.unwrap();
    assert!(found.report.damage.is_empty(), "{found:?}");
    assert!(found.report.missing.is_empty(), "{found:?}");
    wal
}

/// Appends entries, and delivers all but one in `every`.
async fn pass(wal: &Wal, count: u64, every: u64, value_bytes: usize) {
    let seqs = wal.end().0..wal.end().0 + count;
    let entries = seqs.clone().map(|seq| entry(seq, value_bytes));
    wal.append(entries.collect()).await.unwrap();
    wal.done(&Vec::from_iter(
        seqs.filter(|seq| seq % every != 0).map(WalSeq),
    ));
}

async fn pass_batches(wal: &Wal, count: u64) {
    for _ in 0..count {
        pass(wal, 50, EVERY, VALUE_BYTES).await;
    }
}

fn one_in(every: u64, last: u64) -> Vec<u64> {
    (1..=last / every).map(|nth| nth * every).collect()
}

/// Lets minutes pass until nothing is left to compact. Returns the number of failed steps.
async fn compact(wal: &Wal) -> usize {
    thread_local!(static NOW_MS: Cell<u64> = const { Cell::new(0) });
    let mut failed_count = 0;
    let mut idle_count = 0;

    while idle_count < 2 {
        NOW_MS.set(NOW_MS.get() + 60_000);
        match wal.compact(MonoMs(NOW_MS.get())).await {
            Ok(has_more) => idle_count += u32::from(!has_more),
            Err(_) => failed_count += 1,
        }
        assert!(failed_count < 10, "compaction keeps failing");
    }
    failed_count
}

async fn waiting(wal: &Wal) -> Vec<u64> {
    let read = wal.read(WalSeq(0), usize::MAX, usize::MAX).await.unwrap();
    for (seq, found) in &read {
        assert_eq!(found.record, record(seq.0, found.record.value.len()));
    }
    read.iter().map(|(seq, _)| seq.0).collect()
}

fn has_compacted(dir: &Path) -> bool {
    let files = segment_files(dir);
    files
        .iter()
        .any(|file| file.file_name().unwrap().to_str().unwrap().contains("-c"))
}

fn has_journal(dir: &Path) -> bool {
    dir.join("deliveries.0").exists() || dir.join("deliveries.1").exists()
}

#[test]
fn ten_times_the_cap_passes_and_the_waiting_entries_keep_their_sequences_and_senders() {
    run("wal-outage", |root| async move {
        for every in [30, 1_000] {
            let dir = root.join(every.to_string());
            let mut senders = Vec::new();

            for _ in 0..3 {
                let wal = open(&dir).await;
                senders.push(wal.sender_of(wal.end()));
                for _ in 0..60 {
                    pass(&wal, 100, every, VALUE_BYTES).await;
                    wal.checkpoint().await.unwrap();
                    assert_eq!(compact(&wal).await, 0);

                    let waiting_bytes = wal.pending().records * VALUE_BYTES as u64;
                    assert!(wal.used_bytes() <= 2 * waiting_bytes + 4 * SEGMENT_BYTES);
                    assert!(wal.stats().segments as u64 <= 5 + 3 * waiting_bytes / SEGMENT_BYTES);
                }
                wal.close().await.unwrap();
                assert!(offline::verify(&dir).unwrap().is_clean());
            }

            let wal = open(&dir).await;
            assert_eq!(wal.pending().records, 18_000 / every);
            assert_eq!(waiting(&wal).await, one_in(every, 18_000));
            for seq in one_in(every, 18_000) {
                assert_eq!(
                    wal.sender_of(WalSeq(seq)),
                    senders[(seq as usize - 1) / 6_000]
                );
                wal.done(&[WalSeq(seq)]);
            }

            wal.close().await.unwrap();
            assert!(!has_compacted(&dir) && !has_journal(&dir));
            assert_eq!(fs::read(dir.join("segments.list")).unwrap()[8], 1);
        }
    });
}

#[test]
fn a_wal_that_is_opened_beyond_its_cap_has_room_until_its_backlog_is_gone() {
    run("wal-outage-lowered", |root| async move {
        let cap_bytes = small().cap_bytes;
        let larger = WalOptions {
            cap_bytes: 4 * cap_bytes,
            ..small()
        };
        let (wal, _) = Wal::open(&root, &larger).await.unwrap();
        while wal.used_bytes() < 2 * cap_bytes {
            pass(&wal, 100, 1, VALUE_BYTES).await;
        }
        wal.close().await.unwrap();

        let wal = open(&root).await;
        assert_eq!(wal.cap_bytes(), wal.used_bytes() + cap_bytes / 4);
        pass(&wal, 100, u64::MAX, VALUE_BYTES).await;

        wal.done(&Vec::from_iter((1..wal.end().0).map(WalSeq)));
        wal.checkpoint().await.unwrap();
        assert_eq!(wal.cap_bytes(), cap_bytes);
    });
}

#[test]
fn bytes_decide_what_is_compacted_and_not_counts() {
    run("wal-outage-bytes", |root| async move {
        // Tiny entries wait beside padding, or beside a few large ones that are delivered.
        for (tiny_count, large_bytes) in [(1, None), (9, Some(4_000))] {
            let wal = open(&root.join(tiny_count.to_string())).await;
            while wal.used_bytes() < 8 * SEGMENT_BYTES {
                pass(&wal, tiny_count, 1, 20).await;
                if let Some(bytes) = large_bytes {
                    pass(&wal, 1, u64::MAX, bytes).await;
                }
            }

            let before = waiting(&wal).await;
            compact(&wal).await;
            assert!(wal.used_bytes() < 4 * SEGMENT_BYTES);
            assert_eq!(waiting(&wal).await, before);
        }
    });
}

#[test]
fn a_crash_or_a_power_cut_at_any_step_loses_no_entry_and_no_saved_delivery() {
    const LAST: u64 = 600;
    run("wal-outage-power", |root| async move {
        let live = root.join("live");
        fs::create_dir_all(&live).unwrap();
        let recorder = Recorder::start(&live);
        let wal = open(&live).await;

        for _ in 0..LAST / 100 {
            pass_batches(&wal, 2).await;
            compact(&wal).await;
            wal.checkpoint().await.unwrap();
            recorder.acked(wal.end().0 - 1);
        }
        assert!(has_compacted(&live));

        let drain_began = recorder.events.borrow().len();
        wal.done(&Vec::from_iter((1..LAST).map(WalSeq)));
        wal.close().await.unwrap();
        fault::clear();
        assert!(!has_journal(&live));

        let events = recorder.events.borrow().clone();
        let mut rng = seeded_rng(0x0a11_d0e5);
        for cut in 0..=events.len() {
            let events = &events[..cut];
            for files in [everything(events), image(events, &mut rng)] {
                let dir = root.join("image");
                fs::create_dir_all(&dir).unwrap();
                store(&files, &live, &dir);

                let wal = open(&dir).await;
                let mut found = waiting(&wal).await;
                found.retain(|seq| *seq <= acked(events));
                let mut expected = one_in(EVERY, acked(events));
                expected.retain(|seq| cut < drain_began || *seq == LAST || found.contains(seq));
                assert_eq!((found, wal.pending().lost), (expected, 0), "at {cut}");

                let next = wal.append(vec![entry(0, 1)]).await.unwrap();
                assert!(next.0 > acked(events) && !wal.is_done(next), "at {cut}");
                wal.close().await.unwrap();
                fs::remove_dir_all(&dir).unwrap();
            }
        }
    });
}

/// Fails one operation, after so many others.
struct FailsOnce(Rc<Cell<i64>>, i32);

impl Probe for FailsOnce {
    fn before(&mut self, _: &Op<'_>) -> io::Result<()> {
        match self.0.replace(self.0.get() - 1) {
            0 => Err(io::Error::from_raw_os_error(self.1)),
            _ => Ok(()),
        }
    }
}

#[test]
fn an_error_at_any_step_of_a_save_or_a_compaction_loses_nothing() {
    run("wal-outage-errors", |root| async move {
        for errno in [nix::libc::EIO, nix::libc::ENOSPC] {
            for step in 0.. {
                let dir = root.join(format!("{errno}-{step}"));
                let wal = open(&dir).await;
                pass_batches(&wal, 8).await;

                let steps_left = Rc::new(Cell::new(step));
                fault::set(Box::new(FailsOnce(steps_left.clone(), errno)));
                let _ = wal.checkpoint().await;
                compact(&wal).await;
                fault::clear();

                assert_eq!(waiting(&wal).await, one_in(EVERY, 400), "at {step}");
                wal.close().await.unwrap();
                assert_eq!(
                    waiting(&open(&dir).await).await,
                    one_in(EVERY, 400),
                    "at {step}"
                );
                if steps_left.get() >= 0 {
                    assert!(has_compacted(&dir));
                    break;
                }
            }
        }
    });
}

#[test]
fn one_waiting_entry_in_three_is_remembered_through_new_snapshots() {
    run("wal-outage-many", |root| async move {
        let (wal, _) = Wal::open(&root.join("wal"), &WalOptions::default())
            .await
            .unwrap();
        while !root.join("wal/deliveries.1").exists() {
            pass(&wal, 15_000, 3, 1).await;
            wal.checkpoint().await.unwrap();
        }
        assert!(wal.pending().records > 100_000);

        copy_tree(&wal.dir(), &root.join("crash"));
        let crashed = open(&root.join("crash")).await;
        assert!(waiting(&crashed).await == one_in(3, wal.end().0 - 1));
    });
}

#[test]
fn only_an_entry_that_waits_from_one_checkpoint_to_the_next_causes_a_journal() {
    run("wal-outage-lazy", |root| async move {
        let wal = open(&root).await;
        for _ in 0..3 {
            wal.done(&Vec::from_iter((1..wal.end().0).map(WalSeq)));
            pass_batches(&wal, 1).await;
            wal.checkpoint_lazily().await.unwrap();
            assert!(!has_journal(&root) && wal.needs_checkpoint());
        }

        wal.checkpoint_lazily().await.unwrap();
        assert!(has_journal(&root) && !wal.needs_checkpoint());
    });
}

#[test]
fn a_journal_ends_no_new_entry_of_a_wal_that_has_lost_its_tail() {
    run("wal-outage-stale", |root| async move {
        let wal = open(&root.join("wal")).await;
        let short = root.join("short");
        pass_batches(&wal, 1).await;
        wal.checkpoint().await.unwrap();
        copy_tree(&wal.dir(), &short);

        pass_batches(&wal, 1).await;
        wal.close().await.unwrap();
        fs::copy(root.join("wal/deliveries.0"), short.join("deliveries.0")).unwrap();

        let wal = open(&short).await;
        pass(&wal, 60, 1, VALUE_BYTES).await;
        wal.close().await.unwrap();
        let expected = [one_in(EVERY, 50), (51..=110).collect()].concat();
        assert_eq!(waiting(&open(&short).await).await, expected);
    });
}

#[test]
fn gaps_are_no_damage_and_damage_is_no_gap() {
    run("wal-outage-damage", |root| async move {
        let wal = open(&root.join("wal")).await;
        pass_batches(&wal, 16).await;
        compact(&wal).await;
        wal.close().await.unwrap();

        for damage in ["none", "flipped", "truncated"] {
            for keeps_journal in [true, false] {
                let dir = root.join(format!("{damage}-{keeps_journal}"));
                copy_tree(&root.join("wal"), &dir);
                let first = &segment_files(&dir)[0];
                match damage {
                    "flipped" => patch(first, 5_000, b"decay"),
                    "truncated" => fs::write(first, &fs::read(first).unwrap()[..5_000]).unwrap(),
                    _ => {}
                }
                if !keeps_journal {
                    fs::remove_file(dir.join("deliveries.0")).unwrap();
                }
                assert_eq!(offline::verify(&dir).unwrap().is_clean(), damage == "none");

                let (wal, _) = Wal::open(&dir, &small()).await.unwrap();
                let found = waiting(&wal).await;
                let missed = 80 - found.iter().filter(|seq| *seq % EVERY == 0).count() as u64;
                assert_eq!(missed > 0, damage != "none");
                if keeps_journal || damage != "truncated" {
                    assert_eq!(wal.pending().lost, missed, "{dir:?}");
                }

                wal.done(&Vec::from_iter(found.into_iter().map(WalSeq)));
                assert_eq!(wal.pending().records, 0);
                wal.close().await.unwrap();
                assert_eq!(dir.join("damaged").exists(), damage != "none", "{dir:?}");
            }
        }
    });
}

#[test]
fn a_damaged_segment_is_left_as_it_is_and_the_others_are_compacted() {
    run("wal-outage-unreadable", |root| async move {
        let wal = open(&root).await;
        pass_batches(&wal, 24).await;
        let damaged = segment_files(&root)[1].clone();
        patch(&damaged, 5_000, b"decay");

        assert_eq!(compact(&wal).await, 1);
        assert!(damaged.exists() && wal.used_bytes() < 5 * SEGMENT_BYTES);
        assert_eq!((waiting(&wal).await.len(), wal.pending().lost), (115, 5));
    });
}

fn write_backup(files: Vec<BackupFile>, dir: &Path) {
    fs::create_dir(dir).unwrap();

    for file in files {
        let len = file.bytes() as usize;
        let mut bytes = vec![0; len];
        match file.content {
            FileContent::Bytes(content) => bytes = content,
            FileContent::Open(mut open, _) => open.read_exact(&mut bytes).unwrap(),
            FileContent::Segment(_) => bytes = fs::read(&file.path).unwrap(),
        }
        fs::write(dir.join(file.path.file_name().unwrap()), &bytes[..len]).unwrap();
    }
}

#[test]
fn a_backup_that_begins_at_any_step_of_a_compaction_has_exactly_the_waiting_entries() {
    run("wal-outage-backup", |root| async move {
        for step in 0..200 {
            let wal = open(&root.join(step.to_string())).await;
            pass_batches(&wal, 8).await;

            // This probe only counts.
            let steps_left = Rc::new(Cell::new(i64::MAX));
            fault::set(Box::new(FailsOnce(steps_left.clone(), 0)));
            let mut compacting = Box::pin(compact(&wal));
            let is_running = poll_fn(|context| match compacting.as_mut().poll(context) {
                Poll::Pending if i64::MAX - steps_left.get() < step => Poll::Pending,
                polled => Poll::Ready(polled.is_pending()),
            });
            if !is_running.await {
                return assert!(has_compacted(&wal.dir()));
            }

            let (pin, _) = futures::join!(wal.pin_for_backup(), compacting);
            let mut files = wal.positions(&pin).await.unwrap();

            // These reach their logs too late for the backup, so it must have them as waiting.
            pass_batches(&wal, 6).await;
            wal.done(&Vec::from_iter((20..=400).map(WalSeq)));
            wal.checkpoint().await.unwrap();
            compact(&wal).await;
            files.extend(pin.cut());

            let restored = root.join(format!("restored-{step}"));
            write_backup(files, &restored);
            let expected = [one_in(EVERY, 400), (401..=700).collect()].concat();
            assert_eq!(waiting(&open(&restored).await).await, expected, "at {step}");
        }
        panic!("the compaction does not end");
    });
}

/// `NARAD_WRITE_FIXTURES=1` writes the directory if it is missing.
#[test]
fn the_saved_wal_with_compacted_segments_and_a_journal_opens_whole() {
    run("wal-outage-saved", |root| async move {
        let saved = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/v4-wal");
        if std::env::var_os("NARAD_WRITE_FIXTURES").is_some() && !saved.exists() {
            let wal = open(&root.join("new")).await;
            pass_batches(&wal, 9).await;
            compact(&wal).await;
            wal.close().await.unwrap();
            copy_tree(&root.join("new"), &saved);
        }
        assert!(has_compacted(&saved) && has_journal(&saved));
        assert_eq!(fs::read(saved.join("segments.list")).unwrap()[8], 4);

        copy_tree(&saved, &root.join("wal"));
        assert!(offline::verify(&root.join("wal")).unwrap().is_clean());
        assert_eq!(
            waiting(&open(&root.join("wal")).await).await,
            one_in(EVERY, 450)
        );
    });
}

#[test]
fn a_missing_segment_at_any_place_is_counted_once_and_stays_visible() {
    run("wal-missing", |root| async move {
        for place in 0..3 {
            let dir = root.join(place.to_string());
            let wal = open(&dir).await;
            while wal.stats().segments < 3 {
                pass(&wal, 50, 1, VALUE_BYTES).await;
            }
            let stored_count = wal.pending().records;
            wal.close().await.unwrap();

            fs::remove_file(&segment_files(&dir)[place]).unwrap();
            let (wal, found) = Wal::open(&dir, &small()).await.unwrap();
            let lost_count = stored_count - waiting(&wal).await.len() as u64;
            assert!(lost_count > 0);
            assert_eq!(found.pending.lost, lost_count);
            wal.close().await.unwrap();

            let wal = open(&dir).await;
            assert_eq!(wal.count_missing_records().await.unwrap(), lost_count);
            wal.close().await.unwrap();
            assert!(!offline::verify(&dir).unwrap().is_clean());
        }
    });
}
