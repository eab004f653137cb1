//! Appending, reading and reopening a partition log on a real disk.

use crate::common::power::{Event, Recorder};
use crate::common::*;
use narad_core::ids::{Offset, Origin, WalId, WalSeq, WallMs};
use narad_hooks::tasks;
use narad_storage::fault::{self, Op, Probe};
use narad_storage::{Log, wait_for_priority_writes};
use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

#[test]
fn acked_records_are_read_back_and_survive_reopening() {
    run("log-basic", |root| async move {
        let log = Log::create(&root, copy(1), &options()).await.unwrap();
        assert_eq!(
            segment_files(log.dir()).len(),
            0,
            "no file before the first append"
        );

        for n in 0..200 {
            let at = log.append(records(n * 3, 3, 500), None).await.unwrap();
            assert_eq!(at.base, Offset(n * 3));
        }
        expect_numbers(&log, 0..600, 500).await;

        log.set_frontier(Offset(100));
        log.persist_meta().await.unwrap();
        assert!(log.manifest().segments.len() > 3);
        let manifest = log.manifest();
        log.close().await.unwrap();

        let (log, report) = Log::open(&root, copy(1), &options()).await.unwrap();
        assert_eq!(report.damage, []);
        assert_eq!(report.notes, Vec::<String>::new());
        assert_eq!(log.manifest(), manifest);
        assert_eq!((log.hwm(), log.frontier()), (Offset(600), Offset(100)));
        expect_numbers(&log, 0..600, 500).await;

        for s in &manifest.segments {
            for len in [s.durable_len, s.durable_len / 2 / 512 * 512, 512] {
                let digest = log.digest_prefix(s.id, len).await.unwrap();
                let bytes = std::fs::read(log.segment_path(s.id).unwrap()).unwrap();
                assert_eq!(digest, Some(crc32c::crc32c(&bytes[..len as usize])));
            }
        }

        log.append(records(600, 5, 500), None).await.unwrap();
        expect_numbers(&log, 0..605, 500).await;
    });
}

#[test]
fn a_group_that_has_waited_goes_to_the_disk_promptly() {
    run("log-prompt", |root| async move {
        let log = Log::create(&root, copy(1), &options()).await.unwrap();
        let first = log.submit(records(0, 20, 100), None).unwrap();
        // The writer takes its group after one yield, and then waits for the disk.
        for _ in 0..2 {
            glommio::executor().yield_now().await;
        }

        log.append(records(20, 20, 100), None).await.unwrap();

        first.durable().await.unwrap();
        assert_eq!(log.stats().prompt_groups, 1);
        expect_numbers(&log, 0..40, 100).await;
    });
}

#[test]
fn a_lone_caller_never_pays_for_the_prompt_way() {
    run("log-lone", |root| async move {
        let log = Log::create(&root, copy(1), &options()).await.unwrap();

        for n in 0..10 {
            log.append(records(n * 20, 20, 100), None).await.unwrap();
            // The writer ends while the answer and the next call are on the network.
            log.wait_idle().await;
        }

        assert_eq!(log.stats().prompt_groups, 0);
    });
}

#[test]
fn the_digest_is_that_of_the_bytes_when_a_group_mixes_frames_of_all_sizes() {
    run("log-digest", |root| async move {
        let options = narad_storage::Options {
            segment_bytes: 64 << 20,
            ..options()
        };
        let log = Log::create(&root, copy(1), &options).await.unwrap();
        // Below and above the sizes from which a digest is derived and a batch is written in place.
        let counts = [1, 8, 9, 60, 2, 100, 61, 61, 7];
        for frames in [1, 2, 3, 4, 6, 9, 54] {
            let counts = counts.into_iter().cycle().take(frames);
            let appends = counts.map(|count| log.append(records(0, count, 1_001), None));
            for appended in futures::future::join_all(appends).await {
                appended.unwrap();
            }
            let segment = log.manifest().segments[0];
            let bytes = std::fs::read(log.segment_path(segment.id).unwrap()).unwrap();
            let written = &bytes[..segment.durable_len as usize];
            assert_eq!(segment.digest, crc32c::crc32c(written), "{frames} frames");
        }
    });
}

#[test]
fn concurrent_appends_share_writes_and_syncs() {
    run("log-group", |root| async move {
        let log = Log::create(&root, copy(1), &options()).await.unwrap();
        log.append(records(0, 1, 100), None).await.unwrap();
        let before = log.stats();
        let appends = (1..65).map(|n| log.append(records(n, 1, 200), None));
        let done = futures::future::join_all(appends).await;
        assert!(done.iter().all(Result::is_ok));
        let after = log.stats();
        assert_eq!(after.appends - before.appends, 64);
        assert!(after.syncs - before.syncs <= 4, "{after:?}");
        assert_eq!(after.syncs, after.writes);
    });
}

#[test]
fn a_steady_append_is_one_write_and_one_sync_of_whole_blocks() {
    run("log-cost", |root| async move {
        let log = Log::create(&root, copy(1), &options()).await.unwrap();
        log.append(records(0, 1, 100), None).await.unwrap();
        let before = log.stats();
        for n in 1..21 {
            log.append(records(n, 1, 100), None).await.unwrap();
        }
        let after = log.stats();
        assert_eq!(after.writes - before.writes, 20);
        assert_eq!(after.syncs - before.syncs, 20);
        assert_eq!(after.extents, before.extents);
        assert_eq!(after.written_bytes - before.written_bytes, 20 * 512);
        assert!(after.padding_bytes - before.padding_bytes < 20 * 512);
    });
}

#[test]
fn groups_of_medium_size_write_whole_pages_into_space_without_zeros() {
    run("log-pages", |root| async move {
        let log = Log::create(&root, copy(1), &options()).await.unwrap();
        log.append(records(0, 1, 100), None).await.unwrap();
        let recorder = Recorder::start(&root);
        for n in 0..5 {
            let batch = records(1 + 20 * n, 20, 1_000);
            log.append(batch, None).await.unwrap();
        }
        fault::clear();
        let events = recorder.events.take();
        let ends = events.iter().filter_map(|event| match event {
            Event::Write(_, pos, bytes) => Some(pos + bytes.len() as u64),
            _ => None,
        });
        let in_page: Vec<u64> = ends.map(|end| end % 4096).collect();
        assert!(
            in_page.len() >= 5 && in_page.iter().all(|at| *at == 0),
            "{in_page:?}"
        );
    });
}

/// Acts as a copy during each write, and counts the writes for which it had to wait.
struct CopyProbe(Rc<Cell<u32>>);

impl Probe for CopyProbe {
    fn before(&mut self, op: &Op<'_>) -> io::Result<()> {
        if matches!(op, Op::Write { .. }) {
            // Work earns wait budget. An overlong wait on a stalled machine needs more work to pay
            // it off.
            let waited = (0..1_000).any(|_| {
                std::thread::sleep(Duration::from_millis(1));
                wait_for_priority_writes() > Duration::ZERO
            });
            self.0.set(self.0.get() + u32::from(waited));
        }
        Ok(())
    }
}

#[test]
fn copies_let_an_append_go_first() {
    run("log-first", |root| async move {
        let log = Log::create(&root, copy(1), &options()).await.unwrap();
        wait_for_priority_writes();
        let waits = Rc::new(Cell::new(0));
        fault::set(Box::new(CopyProbe(waits.clone())));
        for n in 0..10 {
            log.append(records(n, 1, 100), None).await.unwrap();
        }
        fault::clear();
        assert!(waits.get() >= 10, "{waits:?} of 10");
    });
}

#[test]
fn marks_survive_and_include_queued_appends() {
    run("log-marks", |root| async move {
        let log = Log::create(&root, copy(1), &options()).await.unwrap();
        let origin = |seq| {
            Some(Origin {
                wal: WalId(9),
                seq: WalSeq(seq),
            })
        };
        log.append(records(0, 1, 100), origin(4)).await.unwrap();
        let ticket = log.submit(records(1, 1, 100), origin(7)).unwrap();
        assert_eq!(log.mark(WalId(9)), WalSeq(7));
        assert_eq!(log.manifest().marks[0].seq, WalSeq(4));
        ticket.durable().await.unwrap();
        let crash = root.join("crash");
        copy_tree(&root.join("partitions"), &crash.join("partitions"));
        let (log, _) = Log::open(&crash, copy(1), &options()).await.unwrap();
        assert_eq!(log.mark(WalId(9)), WalSeq(7));
        assert_eq!(log.mark(WalId(8)), WalSeq(0));
    });
}

#[test]
fn an_abandoned_append_is_reported_when_it_is_durable() {
    run("log-on-durable", |root| async move {
        let log = Log::create(&root, copy(1), &options()).await.unwrap();
        let reported = Rc::new(Cell::new(0));
        let counter = reported.clone();
        let same_log = log.clone();
        log.on_durable(move |bytes| {
            assert!(same_log.hwm() > Offset(0), "it can be read by then");
            counter.set(counter.get() + bytes);
        });
        let ticket = log.submit(records(0, 2, 300), None).unwrap();
        drop(ticket);
        log.wait_idle().await;
        assert_eq!(reported.get(), content(&records(0, 2, 300)));
        log.append(records(2, 1, 300), None).await.unwrap();
        assert_eq!(reported.get(), content(&records(0, 3, 300)));
        // The callback holds the log, so replace it to break the cycle.
        log.on_durable(|_| ());
    });
}

fn content(records: &[narad_storage::Record]) -> u64 {
    records.iter().map(|record| record.bytes() as u64).sum()
}

#[test]
fn times_are_found_and_waiters_wake() {
    run("log-time", |root| async move {
        let log = Log::create(&root, copy(1), &options()).await.unwrap();
        for n in 0..300 {
            log.append(records(n, 1, 900), None).await.unwrap();
        }

        for n in [0, 1, 57, 150, 299] {
            let at = log.offset_at(WallMs(1_000_000 + n)).await.unwrap();
            assert_eq!(at, Offset(n));
        }
        assert_eq!(log.offset_at(WallMs(0)).await.unwrap(), Offset(0));
        assert_eq!(log.offset_at(WallMs(u64::MAX)).await.unwrap(), Offset(300));

        let waiter = log.clone();
        let wait = tasks::spawn(async move {
            waiter.wait_past(Offset(300)).await;
            waiter.hwm()
        });
        log.append(records(300, 1, 10), None).await.unwrap();
        assert_eq!(log.hwm(), Offset(301));
        let woken = wait.detach();
        log.append(records(301, 1, 10), None).await.unwrap();
        assert!(woken.await.unwrap() > Offset(300));
    });
}

#[test]
fn zeros_ahead_of_small_appends_never_touch_records() {
    run("log-fill", |root| async move {
        let options = narad_storage::Options {
            segment_bytes: 3 << 20,
            extent_bytes: 1 << 20,
            cache_bytes: 0,
            ..options()
        };
        let log = Log::create(&root, copy(1), &options).await.unwrap();

        let mut n = 0;
        // Small groups let zeros be written ahead, then a large one runs into them.
        for round in 0..40 {
            for _ in 0..40 {
                log.append(records(n, 1, 300), None).await.unwrap();
                n += 1;
            }
            let large = 30 * (round % 3);
            log.append(records(n, large, 20_000), None).await.unwrap();
            n += large;
            if round % 10 == 9 {
                log.trim().await.unwrap();
            }
        }

        assert!(log.stats().filled_bytes > 0, "{:?}", log.stats());
        assert!(log.stats().segments > 2);

        copy_tree(&root.join("partitions"), &root.join("crash/partitions"));
        let (back, report) = Log::open(&root.join("crash"), copy(1), &options)
            .await
            .unwrap();
        assert_eq!((report.damage.len(), report.cut), (0, None));

        for log in [log, back] {
            let (got, skipped) = read_all(&log).await;
            assert_eq!((got.len() as u64, skipped), (n, 0));
            for (offset, found) in got {
                assert_eq!(found, record(offset, found.value.len()));
            }
        }
    });
}

#[test]
fn a_meta_file_is_described_also_while_its_second_slot_alone_was_written() {
    run("dump-meta", |root| async move {
        let log = Log::create(&root, copy(1), &options()).await.unwrap();
        log.append(records(0, 3, 100), None).await.unwrap();
        log.set_frontier(Offset(2));
        log.persist_meta().await.unwrap();
        let file = log.dir().join("meta");
        assert_eq!(std::fs::read(&file).unwrap()[..8], [0; 8]);
        let mut out = Vec::new();
        narad_storage::offline::dump(&file, &mut out).unwrap();
        let text = String::from_utf8(out).unwrap();
        assert!(
            text.contains("slot 1: Meta") && text.contains("frontier"),
            "{text}"
        );
    });
}

#[test]
fn records_appended_to_a_read_ahead_page_are_not_skipped() {
    run("log-ahead", |root| async move {
        let options = narad_storage::Options {
            cache_bytes: 0,
            ..Default::default()
        };
        let log = Log::create(&root, copy(1), &options).await.unwrap();
        for n in 0..14 {
            log.append(records(n * 100, 100, 500), None).await.unwrap();
        }
        // With the end at several places of a page.
        for end in 1_400..1_404 {
            let first = log.read(Offset(0), 700, usize::MAX).await.unwrap();
            // Time for the rest to be read ahead.
            glommio::timer::sleep(Duration::from_millis(50)).await;
            log.append(records(end, 1, 500), None).await.unwrap();
            let rest = log.read(first.next, 1_000, usize::MAX).await.unwrap();
            assert_eq!((rest.skipped, rest.next), (0, Offset(end + 1)));
        }
    });
}
