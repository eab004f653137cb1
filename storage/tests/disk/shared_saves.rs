//! A round of saves, in which the lease tables of several logs wait for one flush.

use crate::common::power::{Event, Recorder, image, images, seeded_rng, store};
use crate::common::*;
use futures::future::join_all;
use narad_core::ids::{CopyId, MonoMs, Nonce, Offset, PartitionIndex, PartitionKey, WallMs};
use narad_core::leases::{LeaseTable, Settle};
use narad_storage::fault::{self, Op, Probe};
use narad_storage::limits::{JOURNAL_GROWTH_BYTES, META_SLOT_BYTES};
use narad_storage::{Flush, Log, Saved, StorageError, layout};
use rand::Rng as _;
use std::cell::{Cell, RefCell};
use std::fs;
use std::path::Path;
use std::rc::Rc;

const LOGS: u64 = 8;
const NOW: (MonoMs, WallMs) = (MonoMs(1_000), WallMs(1_700_000_000_000));
const HOUR_MS: u64 = 3_600_000;
/// As on most drives. A step of a journal's growth then holds eight frames.
const SECTOR: u64 = 4096;

struct Queue {
    log: Log,
    table: RefCell<LeaseTable>,
}

impl Queue {
    async fn open(root: &Path, number: u64) -> Self {
        let partition = PartitionIndex(number as u32);
        let copy = CopyId {
            key: PartitionKey { partition, ..key() },
            ..copy(1)
        };
        fs::create_dir_all(layout::partition_dir(root, copy)).unwrap();
        let (log, report) = Log::open(root, copy, &options()).await.unwrap();
        assert_eq!(report.damage, []);

        let mut table = LeaseTable::new(Offset(0), Nonce(500));
        log.restore_leases(&mut table, NOW).await;
        let table = table.into();
        Self { log, table }
    }

    /// Appends a record, delivers it and settles it.
    async fn work(&self, how: Settle) {
        let offset = self.log.hwm();
        let record = records(offset.0, 1, 200);
        self.log.append(record, None).await.unwrap();

        let mut table = self.table.borrow_mut();
        table.reserve_for_delivery(NOW.0, self.log.hwm(), 1, true);
        let nonce = table.grant(offset, NOW.0, HOUR_MS).unwrap().nonce;
        table.settle(offset, nonce, how, NOW.0).unwrap();
    }

    /// Leaves a record waiting, so that later acks go to the journal.
    async fn hold_frontier(&self) {
        self.work(Settle::Nack { delay_ms: HOUR_MS }).await;
    }

    async fn save(&self, flush: Flush) -> Result<Saved, StorageError> {
        let saving = self.log.save_leases_with(&self.table, || NOW, flush);
        saving.await
    }

    fn done(&self) -> u64 {
        let table = self.table.borrow();
        let backlog = table.backlog_breakdown(NOW.0, self.log.hwm());
        table.ack_frontier().0 + backlog.acked_ahead
    }
}

async fn open_all(root: &Path) -> Vec<Queue> {
    fault::set_sector(SECTOR);
    join_all((0..LOGS).map(|number| Queue::open(root, number))).await
}

/// What a round of saves has asked of the disk.
#[derive(Clone, Copy, Debug, Default)]
struct Cost {
    syncs: u64,
    flushes: u64,
    bytes: u64,
}

#[derive(Clone, Default)]
struct Counter {
    cost: Rc<Cell<Cost>>,
    fails_flushes: bool,
}

impl Probe for Counter {
    fn before(&mut self, op: &Op<'_>) -> std::io::Result<()> {
        let mut cost = self.cost.get();
        match op {
            Op::Flush { .. } if self.fails_flushes => return Err(nix::errno::Errno::EIO.into()),
            Op::Flush { .. } => cost.flushes += 1,
            Op::Sync { path } if is_saved_state(path) => cost.syncs += 1,
            Op::Write { path, bytes, .. } if is_saved_state(path) => {
                cost.bytes += bytes.len() as u64;
            }
            _ => {}
        }
        self.cost.set(cost);
        Ok(())
    }

    fn shares_flushes(&mut self, _: bool) -> bool {
        true
    }
}

/// A zero-fill may still run beside the saves, and does not count.
fn is_saved_state(path: &Path) -> bool {
    path.extension().is_none_or(|end| end != "seg")
}

/// Acks a record in each queue, and saves them all at once.
async fn round(queues: &[Queue], flush: Flush) -> Cost {
    for queue in queues {
        queue.work(Settle::Ack).await;
    }

    let counter = Counter::default();
    fault::set(Box::new(counter.clone()));
    for saved in join_all(queues.iter().map(|queue| queue.save(flush))).await {
        assert!(!saved.unwrap().more);
    }
    fault::clear();
    counter.cost.get()
}

#[test]
fn saves_share_flushes_once_each_slot_was_synced_by_the_open_log() {
    run("saves-meta", |root| async move {
        let own_syncs = if can_share(&root) { 0 } else { LOGS };
        for _ in 0..2 {
            let queues = open_all(&root).await;
            for _ in 0..2 {
                let cost = round(&queues, Flush::Shared).await;
                assert_eq!((cost.syncs, cost.flushes), (LOGS, 0));
            }

            let mut flushes = 0;
            for _ in 0..10 {
                let cost = round(&queues, Flush::Shared).await;
                assert_eq!(cost.syncs, own_syncs);
                assert_eq!(cost.bytes, LOGS * META_SLOT_BYTES as u64);
                flushes += cost.flushes;
            }
            assert!(flushes < 10 * LOGS, "{flushes}");
            assert_eq!(flushes >= 10, can_share(&root), "{flushes}");

            let alone = round(&queues[..1], Flush::Own).await;
            assert_eq!((alone.syncs, alone.flushes), (1, 0));
            join_all(queues.into_iter().map(|queue| queue.log.abandon())).await;
        }
    });
}

#[test]
fn a_journal_syncs_itself_when_it_grows_and_until_it_has_grown_since_its_recovery() {
    const FRAMES: u64 = JOURNAL_GROWTH_BYTES / SECTOR;
    run("saves-journal", |root| async move {
        if !can_share(&root) {
            return;
        }
        // Each save writes a slot and a frame.
        let syncs_of_rounds = async |queues: &[Queue], rounds| {
            let mut syncs = Vec::new();
            for _ in 0..rounds {
                syncs.push(round(queues, Flush::Shared).await.syncs / LOGS);
            }
            syncs
        };

        let queues = open_all(&root).await;
        join_all(queues.iter().map(Queue::hold_frontier)).await;
        let syncs = syncs_of_rounds(&queues, FRAMES + 2).await;
        assert_eq!(syncs, [2, 1, 0, 0, 0, 0, 0, 0, 1, 0]);
        join_all(queues.into_iter().map(|queue| queue.log.abandon())).await;

        let syncs = syncs_of_rounds(&open_all(&root).await, FRAMES).await;
        assert_eq!(syncs, [2, 2, 1, 1, 1, 1, 1, 0]);
    });
}

#[test]
fn a_failed_flush_fails_its_saves_and_the_next_ones_write_the_same_slot_with_their_own_sync() {
    run("saves-failed", |root| async move {
        let queues = open_all(&root).await;
        for _ in 0..2 {
            round(&queues, Flush::Shared).await;
        }
        let read_meta = |queue: &Queue| fs::read(queue.log.dir().join("meta")).unwrap();
        let before = read_meta(&queues[0]);

        join_all(queues.iter().map(|queue| queue.work(Settle::Ack))).await;
        fault::set(Box::new(Counter {
            fails_flushes: true,
            ..Counter::default()
        }));
        let saved = join_all(queues.iter().map(|queue| queue.save(Flush::Shared))).await;
        fault::clear();
        if !can_share(&root) {
            assert!(saved.iter().all(Result::is_ok));
            return;
        }
        assert!(saved.iter().all(Result::is_err));
        assert!(queues.iter().all(|queue| queue.log.meta_dirty()));

        let cost = round(&queues, Flush::Shared).await;
        assert_eq!((cost.syncs, cost.flushes), (LOGS, 0));
        // The second generation is in the first slot.
        assert!(read_meta(&queues[0])[..META_SLOT_BYTES] == before[..META_SLOT_BYTES]);
    });
}

#[test]
fn every_image_after_a_power_cut_has_the_saves_that_had_ended() {
    const ROUNDS: u64 = 20;
    run("saves-power", |root| async move {
        let live = root.join("live");
        let queues = open_all(&live).await;
        let recorder = Recorder::start(&live);
        join_all(queues.iter().step_by(2).map(Queue::hold_frontier)).await;

        // No queue waits for the others, so appends, slots and frames meet in the flushes.
        join_all((0..).zip(&queues).map(async |(number, queue): (u64, _)| {
            for _ in 0..ROUNDS {
                queue.work(Settle::Ack).await;
                queue.save(Flush::Shared).await.unwrap();
                recorder.acked(number);
            }
        }))
        .await;
        fault::clear();

        let events = recorder.events.take();
        let mut rng = seeded_rng(0x5a7e_d70e_e7be_4001);
        for n in 0..images(100) {
            let cut = &events[..rng.random_range(0..=events.len())];
            let at = root.join(format!("image-{n}"));
            store(&image(cut, &mut rng), &live, &at);

            for (number, found) in (0..).zip(open_all(&at).await) {
                let is_its = |event: &&Event| matches!(event, Event::Acked(of) if *of == number);
                let saved = cut.iter().filter(is_its).count() as u64;
                let case = format!("log {number}, cut at {}, {saved} saved", cut.len());
                assert!((saved..=saved + 1).contains(&found.done()), "{case}");
                if number % 2 == 0 {
                    assert_eq!(found.table.borrow().ack_frontier(), Offset(0), "{case}");
                }
                expect_numbers(&found.log, 0..found.log.end().0, 200).await;
                found.log.abandon().await;
            }
            fs::remove_dir_all(&at).unwrap();
        }
    });
}
