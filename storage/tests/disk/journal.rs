//! The journal of a lease table: what is saved is found again, and nothing that is lost of it costs
//! a record.

use crate::common::power::{Recorder, acked, image, images, seeded_rng, store};
use crate::common::*;
use narad_core::ids::{MonoMs, Nonce, Offset, WallMs};
use narad_core::leases::{DeliveryPolicy, LeaseTable, OffsetRange, Settle};
use narad_storage::backup::FileContent;
use narad_storage::fault::{self, Op, Probe};
use narad_storage::format::journal::FILES;
use narad_storage::limits::{JOURNAL_GROWTH_BYTES, JOURNAL_MAX_BYTES, JOURNAL_SLACK_BYTES};
use narad_storage::{Log, RecoveryReport, offline};
use rand::Rng as _;
use std::cell::RefCell;
use std::fs;
use std::io::Read;
use std::path::Path;

const NOW: MonoMs = MonoMs(1_000);
const TIME: WallMs = WallMs(1_700_000_000_000);
const HOUR_MS: u64 = 3_600_000;

struct Queue {
    log: Log,
    table: RefCell<LeaseTable>,
    report: RecoveryReport,
}

impl Queue {
    async fn open(root: &Path) -> Self {
        Self::open_with(root, DeliveryPolicy::default()).await
    }

    async fn open_with(root: &Path, policy: DeliveryPolicy) -> Self {
        fs::create_dir_all(narad_storage::layout::partition_dir(root, copy(1))).unwrap();
        let (log, report) = Log::open(root, copy(1), &options()).await.unwrap();
        let mut table = LeaseTable::new(Offset(0), Nonce(500));
        table.set_policy(policy);
        log.restore_leases(&mut table, (NOW, TIME)).await;
        let table = table.into();
        Self { log, table, report }
    }

    /// Appends and delivers records. Those at odd offsets are acked, the others wait for an hour.
    async fn work(&self, count: u64) {
        let from = self.log.hwm().0;
        self.log
            .append(records(from, count, 20), None)
            .await
            .unwrap();
        let mut table = self.table.borrow_mut();
        for _ in 0..count {
            let offset = table.reserve_for_delivery(NOW, self.log.hwm(), 1, true)[0].from;
            let nonce = table.grant(offset, NOW, HOUR_MS).unwrap().nonce;
            let nack = Settle::Nack { delay_ms: HOUR_MS };
            let how = [nack, Settle::Ack][offset.0 as usize % 2];
            table.settle(offset, nonce, how, NOW).unwrap();
        }
    }

    async fn save_once(&self) -> bool {
        let saved = self.log.save_leases(&self.table, || (NOW, TIME));
        saved.await.unwrap().more
    }

    async fn save(&self) {
        while self.save_once().await {}
    }

    /// The numbers of waiting and of acked records. Fails if one counts as acked that was not.
    fn figures(&self) -> (u64, u64) {
        let table = self.table.borrow();
        let is_odd =
            |run: OffsetRange| run.from.0 % 2 == 1 && run == OffsetRange::single_offset(run.from);
        assert!(table.ack_frontier() == Offset(0) && table.done_ranges().all(is_odd));
        let backlog = table.backlog_breakdown(NOW, self.log.hwm());
        (backlog.delayed, backlog.acked_ahead)
    }

    fn files(&self) -> [Option<u64>; 2] {
        FILES.map(|name| Some(self.log.dir().join(name).metadata().ok()?.len()))
    }
}

/// Three saves of ten records each.
async fn written(root: &Path) -> std::path::PathBuf {
    let queue = Queue::open(root).await;
    for _ in 0..3 {
        queue.work(10).await;
        queue.save().await;
    }
    queue.log.clone().close().await.unwrap();
    queue.log.dir().join(FILES[0])
}

#[test]
fn a_saved_directory_of_release_0_5_keeps_its_state() {
    run("journal-saved", |root| async move {
        let saved = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/v1-jobs");
        let file = written(&root.join("new")).await;
        if std::env::var_os("NARAD_WRITE_FIXTURES").is_some() && !saved.exists() {
            copy_tree(&root.join("new"), &saved);
        }
        copy_tree(&saved, &root.join("old"));

        for root in [root.join("new"), root.join("old")] {
            let queue = Queue::open(&root).await;
            assert_eq!(
                (queue.figures(), &queue.report.notes[..]),
                ((15, 15), &[][..])
            );
            let mut table = queue.table.into_inner();
            let later = NOW.plus_ms(HOUR_MS);
            table.reserve_for_delivery(later, Offset(30), 1, true);
            assert_eq!(table.grant(Offset(0), later, 1).unwrap().deliveries, 2);
        }

        let mut text = Vec::new();
        offline::dump(&file, &mut text).unwrap();
        let text = String::from_utf8(text).unwrap();
        assert!(
            text.contains("28: due in 3600000 ms, deliveries 1")
                && text.contains("29 to before 30: done")
        );
    });
}

#[test]
fn records_that_are_acked_in_order_write_no_journal() {
    run("journal-none", |root| async move {
        let queue = Queue::open(&root).await;
        queue.log.append(records(0, 1, 20), None).await.unwrap();
        queue.table.borrow_mut().mark_done_below(Offset(1));
        queue.save().await;
        assert_eq!(queue.files(), [None, None]);
        queue.log.abandon().await;
        assert_eq!(Queue::open(&root).await.log.frontier(), Offset(1));
    });
}

#[test]
fn damage_costs_its_frame_and_a_warning() {
    run("journal-damage", |root| async move {
        let file = written(&root.join("whole")).await;
        let bytes = fs::read(&file).unwrap();
        let second = (512..).step_by(512).find(|at| bytes[*at] != 0).unwrap();
        let file = root
            .join("case")
            .join(file.strip_prefix(root.join("whole")).unwrap());

        let flipped = (second..second + 120).step_by(3).map(|at| {
            let mut bytes = bytes.clone();
            bytes[at] ^= 0x81;
            (Some(bytes), 10, false)
        });
        let others = [
            (Some(bytes[..second + 70].to_vec()), 5, true),
            (Some(vec![0xa5; 5_000]), 0, true),
            (Some(vec![0; 5_000]), 0, true),
            (Some(Vec::new()), 0, true),
            (None, 0, true),
        ];

        for (bytes, left, may_be_torn) in flipped.chain(others) {
            let root = root.join("case");
            let _ = fs::remove_dir_all(&root);
            copy_tree(&root.with_file_name("whole"), &root);
            bytes
                .map_or_else(|| fs::remove_file(&file), |bytes| fs::write(&file, bytes))
                .unwrap();

            let found = offline::verify(&root).unwrap().logs.remove(0);
            let told = if may_be_torn {
                found.notes
            } else {
                found.problems
            };
            assert!(told[0].starts_with("deliveries."), "{told:?}");

            let queue = Queue::open(&root).await;
            assert_eq!(queue.figures(), (left, left));
            assert!(queue.report.notes[0].starts_with("delivery state"));
            expect_numbers(&queue.log, 0..30, 20).await;

            queue.save().await;
            queue.log.close().await.unwrap();
            let healed = Queue::open(&root).await;
            assert_eq!(
                (healed.figures(), healed.report.notes),
                ((left, left), vec![])
            );
        }
    });
}

#[test]
fn an_ordered_topic_keeps_no_ack_from_behind_a_damaged_frame() {
    run("journal-ordered", |root| async move {
        let file = written(&root).await;
        let mut bytes = fs::read(&file).unwrap();
        let second = (512..).step_by(512).find(|at| bytes[*at] != 0).unwrap();
        bytes[second + 70] ^= 1;
        fs::write(&file, bytes).unwrap();
        let ordered = DeliveryPolicy {
            ordered: true,
            ..DeliveryPolicy::default()
        };
        for _ in 0..2 {
            let queue = Queue::open_with(&root, ordered).await;
            assert_eq!(queue.figures(), (5, 5));
            queue.save().await;
            queue.log.close().await.unwrap();
        }
    });
}

#[test]
fn state_beyond_a_shorter_log_never_fits_new_records() {
    run("journal-shorter", |root| async move {
        let queue = Queue::open(&root.join("live")).await;
        queue.work(10).await;
        queue.save().await;
        copy_tree(&root.join("live"), &root.join("old"));
        queue.work(10).await;
        queue.save().await;
        let old = narad_storage::layout::partition_dir(&root.join("old"), copy(1));
        fs::copy(queue.log.dir().join(FILES[0]), old.join(FILES[0])).unwrap();
        let (log, _) = Log::open(&root.join("old"), copy(1), &options())
            .await
            .unwrap();
        log.append(records(10, 10, 20), None).await.unwrap();
        log.abandon().await;
        assert_eq!(Queue::open(&root.join("old")).await.figures(), (5, 5));
    });
}

#[test]
fn a_journal_does_not_count_after_a_release_that_does_not_know_it() {
    run("journal-older", |root| async move {
        let meta = written(&root).await.with_file_name("meta");
        let slots = narad_storage::format::meta::decode_file(&fs::read(&meta).unwrap());
        let mut slot = slots.unwrap().newest.unwrap();
        slot.generation += 1;
        slot.has_journal = false;
        patch(&meta, slot.generation % 2 * 4096, &slot.encode());
        let queue = Queue::open(&root).await;
        assert_eq!((queue.figures(), queue.files()), ((0, 0), [None, None]));
    });
}

struct FullDisk;

impl Probe for FullDisk {
    fn before(&mut self, op: &Op<'_>) -> std::io::Result<()> {
        match op {
            Op::Write { path, .. } if path.ends_with(FILES[0]) => {
                Err(std::io::Error::from_raw_os_error(28))
            }
            _ => Ok(()),
        }
    }
}

#[test]
fn a_failed_save_is_made_up_for_by_the_next() {
    run("journal-full", |root| async move {
        let queue = Queue::open(&root).await;
        queue.work(10).await;
        fault::set(Box::new(FullDisk));
        let failed = queue.log.save_leases(&queue.table, || (NOW, TIME));
        assert!(failed.await.unwrap_err().is_full());
        fault::clear();
        queue.work(2).await;
        queue.save().await;
        queue.log.abandon().await;
        assert_eq!(Queue::open(&root).await.figures(), (6, 6));
    });
}

#[test]
fn a_journal_stays_near_the_size_of_its_table() {
    run("journal-size", |root| async move {
        let queue = Queue::open(&root).await;
        // The table takes several frames, and a stop after the first leaves both files.
        while queue.files()[1].is_none() {
            queue.work(2_000).await;
            queue.save_once().await;
            queue.save_once().await;
        }
        let figures = queue.figures();
        let grown = queue.files()[0];
        assert!(grown.unwrap() <= JOURNAL_SLACK_BYTES + 2 * JOURNAL_GROWTH_BYTES);
        queue.log.abandon().await;
        let queue = Queue::open(&root).await;
        assert_eq!((queue.figures(), queue.files()[0]), (figures, grown));
        queue.save().await;
        assert_eq!(queue.files()[0], None);
        queue.log.abandon().await;
        assert_eq!(Queue::open(&root).await.figures(), figures);
    });
}

#[test]
fn a_backup_has_the_journal_of_its_moment_although_the_file_is_replaced() {
    run("journal-backup", |root| async move {
        let queue = Queue::open(&root.join("live")).await;
        queue.work(2_000).await;
        queue.save().await;
        let figures = queue.figures();
        let pin = queue.log.pin_for_backup();
        let mut files = pin.positions().await.unwrap();

        while queue.files()[0].is_some() {
            queue.work(2_000).await;
            queue.save().await;
        }
        files.extend(pin.cut());

        let dir = narad_storage::layout::partition_dir(&root, copy(1));
        fs::create_dir_all(&dir).unwrap();
        for file in files {
            let mut bytes = vec![0; file.bytes() as usize];
            match file.content {
                FileContent::Bytes(own) => bytes = own,
                FileContent::Open(mut open, _) => open.read_exact(&mut bytes).unwrap(),
                FileContent::Segment(_) => fs::File::open(&file.path)
                    .unwrap()
                    .read_exact(&mut bytes)
                    .unwrap(),
            }
            fs::write(dir.join(file.path.file_name().unwrap()), bytes).unwrap();
        }

        let restored = Queue::open(&root).await;
        assert_eq!(restored.report.notes, [""; 0]);
        assert_eq!(restored.figures(), figures);
        assert_eq!(restored.log.hwm(), queue.log.hwm());
    });
}

#[test]
fn every_image_after_a_power_cut_has_what_was_saved_and_no_more_than_was_done() {
    run("journal-power", |root| async move {
        let live = root.join("live");
        let queue = Queue::open(&live).await;
        let events = Recorder::start(&live);

        let mut compacted = 0;
        while compacted < 3 {
            queue.work(3_000).await;
            // Saving the whole table again and again makes the journal grow quickly.
            queue
                .table
                .borrow_mut()
                .start_full_sync(narad_core::leases::LeaseUpdateReceiver::Journal);
            queue.save().await;
            events.acked(queue.log.hwm().0);
            compacted += u32::from(queue.files()[0].is_none() || compacted > 0);
        }
        fault::clear();

        let recorded = events.events.borrow().clone();
        let mut rng = seeded_rng(0x10b5);
        for n in 0..images(100) {
            let cut = rng.random_range(0..=recorded.len());
            let at = root.join(format!("image-{n}"));
            store(&image(&recorded[..cut], &mut rng), &live, &at);

            let found = Queue::open(&at).await;
            let (waiting, done) = found.figures();
            let saved = acked(&recorded[..cut]);
            assert!(
                waiting.min(done) >= saved / 2,
                "image {n}, cut at {cut}: {:?}",
                found.report
            );
            assert!(waiting + done <= found.log.hwm().0);

            found.log.abandon().await;
            let _ = fs::remove_dir_all(&at);
        }
    });
}

#[test]
fn a_journal_of_any_length_is_restored() {
    run("journal-long", |root| async move {
        let file = written(&root).await;
        let bytes = fs::read(&file).unwrap();
        let second = (512..).step_by(512).find(|at| bytes[*at] != 0).unwrap();
        // Zeros between two frames are no damage, and a hole takes no space.
        fs::write(&file, &bytes[..second]).unwrap();
        patch(&file, JOURNAL_MAX_BYTES as u64, &bytes[second..]);

        let queue = Queue::open(&root).await;

        assert_eq!((queue.figures(), queue.report.notes), ((15, 15), vec![]));
    });
}
