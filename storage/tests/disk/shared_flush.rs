//! Several logs that wait for one flush of the disk's cache.

use crate::common::power::{Event, Recorder, image, images, seeded_rng, store};
use crate::common::*;
use futures::future::join_all;
use narad_core::ids::{CopyId, PartitionIndex, PartitionKey};
use narad_storage::fault::{self, Op, Probe};
use narad_storage::{AppendError, Log, Options, layout};
use rand::Rng as _;
use std::cell::Cell;
use std::fs;
use std::path::Path;
use std::rc::Rc;

const LOGS: u64 = 4;
const RECORDS: u64 = 150;
const LEN: usize = 700;

/// Each log has several segments, and each segment several zero-fills.
fn small() -> Options {
    Options {
        extent_bytes: 16 << 10,
        ..options()
    }
}

fn nth(log: u64) -> CopyId {
    let partition = PartitionIndex(log as u32);
    CopyId {
        key: PartitionKey { partition, ..key() },
        ..copy(1)
    }
}

async fn create(root: &Path) -> Vec<Log> {
    let mut logs = Vec::new();
    for log in 0..LOGS {
        logs.push(Log::create(root, nth(log), &small()).await.unwrap());
    }
    logs
}

#[test]
fn no_log_loses_an_acked_record_wherever_the_power_goes() {
    run("shared-flush", |root| async move {
        // As on most drives; the other power cuts have sectors of 512 bytes.
        fault::set_sector(4096);
        let live = root.join("live");
        let logs = create(&live).await;
        let recorder = Recorder::start(&live);

        join_all((0..).zip(&logs).map(async |(number, log): (u64, _)| {
            for n in 0..RECORDS {
                log.append(records(n, 1, LEN), None).await.unwrap();
                recorder.acked(number * RECORDS + n);
            }
        }))
        .await;
        fault::clear();

        let events = recorder.events.borrow().clone();
        let shared: u64 = logs.iter().map(|log| log.stats().shared_syncs).sum();
        let flushes = recorder.flushes.get();
        assert_eq!(
            flushes < shared,
            can_share(&live),
            "{flushes} flushes for {shared} groups"
        );

        let mut rng = seeded_rng(0x3c6e_f372_fe94_f82b);
        for n in 0..images(150) {
            let cut = &events[..rng.random_range(0..=events.len())];
            let at = root.join(format!("image-{n}"));
            store(&image(cut, &mut rng), &live, &at);

            for number in 0..LOGS {
                let is_its = |e: &&Event| matches!(e, Event::Acked(n) if n / RECORDS == number);
                let acked = cut.iter().filter(is_its).count() as u64;
                fs::create_dir_all(layout::partition_dir(&at, nth(number))).unwrap();
                let (log, report) = Log::open(&at, nth(number), &small()).await.unwrap();
                let case = format!(
                    "log {number}, cut at {}, {acked} acked: {report:?}",
                    cut.len()
                );
                assert!(report.damage.is_empty() && log.end().0 >= acked, "{case}");
                expect_numbers(&log, 0..log.end().0, LEN).await;
                log.close().await.unwrap();
            }

            fs::remove_dir_all(&at).unwrap();
        }
    });
}

/// Fails every flush, and counts them.
struct FailingFlush(Rc<Cell<u64>>);

impl Probe for FailingFlush {
    fn before(&mut self, op: &Op<'_>) -> std::io::Result<()> {
        if !matches!(op, Op::Flush { .. }) {
            return Ok(());
        }
        self.0.update(|failed| failed + 1);
        Err(nix::errno::Errno::EIO.into())
    }

    fn shares_flushes(&mut self, _: bool) -> bool {
        true
    }
}

#[test]
fn a_failed_flush_stops_the_logs_that_waited_for_it_and_a_log_on_its_own_needs_none() {
    run("shared-flush-fails", |root| async move {
        let logs = create(&root).await;
        let failed = Rc::new(Cell::new(0));
        fault::set(Box::new(FailingFlush(failed.clone())));
        let fill = async |log: &Log| {
            for _ in 0..RECORDS {
                let end = log.end();
                if let Err(error) = log.append(records(end.0, 1, LEN), None).await {
                    assert!(matches!(error, AppendError::Closed { .. }), "{error}");
                    assert_eq!(log.hwm(), end);
                    return;
                }
            }
        };

        fill(&logs[0]).await;
        assert_eq!((logs[0].end().0, failed.get()), (RECORDS, 0));

        join_all(logs.iter().map(fill)).await;
        let stopped = logs.iter().filter(|log| log.failed().is_some()).count() as u64;
        assert!(
            stopped >= failed.get(),
            "{stopped} logs, {} flushes",
            failed.get()
        );
        assert_eq!(stopped > 0, can_share(&root));
        assert!(logs.iter().all(|log| log.stats().shared_syncs == 0));
    });
}
