//! Every read ends and accounts for the offsets that it passes, although the log is damaged and
//! changes under it.
//!
//! A read fixes its high-watermark when it begins, but looks at each segment only when it arrives
//! there. These tests hold a read at one of its waits for the disk, and change the log meanwhile.
//! A read that goes round in circles uses up a budget of disk reads, so it fails and does not hang.

use crate::common::power::seeded_rng;
use crate::common::*;
use futures::future::{maybe_done, poll_fn};
use narad_core::ids::Offset;
use narad_core::leases::OffsetRange;
use narad_storage::fault::{self, Op, Probe};
use narad_storage::{Log, Options, ReadBatch};
use rand::Rng as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::pin::{Pin, pin};
use std::task::Poll;
use std::{fs, io};

const RECORD_BYTES: usize = 600;
const SEEDS: u64 = 8;
const RACES_PER_SEED: usize = 50;
/// Many times what one read and one compaction of these small logs need.
const DISK_READS_PER_RACE: u32 = 2_000;

fn small(cache_bytes: usize) -> Options {
    Options {
        segment_bytes: 16 << 10,
        extent_bytes: 16 << 10,
        cache_bytes,
        ..options()
    }
}

/// Fails every read of the disk after so many.
struct ReadBudget(u32);

impl Probe for ReadBudget {
    fn before(&mut self, op: &Op<'_>) -> io::Result<()> {
        if let Op::Read { .. } = op {
            let left = self.0.checked_sub(1);
            self.0 = left.ok_or_else(|| io::Error::other("the read goes round in circles"))?;
        }
        Ok(())
    }
}

/// Runs a future until it has had to wait so many times, or has ended.
async fn run_until_wait(mut future: Pin<&mut impl Future<Output = ()>>, mut wait_count: u32) {
    poll_fn(|context| {
        wait_count -= 1;
        match future.as_mut().poll(context) {
            Poll::Pending if wait_count > 0 => Poll::Pending,
            Poll::Pending | Poll::Ready(()) => Poll::Ready(()),
        }
    })
    .await;
}

async fn append(log: &Log, count: u64) {
    let batch = records(log.hwm().0, count, RECORD_BYTES);
    log.append(batch, None).await.unwrap();
}

/// Where a frame lies in its segment.
#[derive(Clone, Copy)]
enum Place {
    Start,
    Middle,
    End,
}

/// The part of a frame that is damaged, as the distance from the frame's start.
const IN_HEADER: usize = 20;
const IN_PAYLOAD: usize = 200;

/// Damages one frame of a segment, and returns the offsets of its records.
fn damage((file, len): &(PathBuf, u64), place: Place, part: usize) -> Vec<u64> {
    let bytes = fs::read(file).unwrap();
    let bytes = &bytes[..*len as usize];
    let starts = Vec::from_iter((0..bytes.len()).filter(|at| bytes[*at..].starts_with(b"NRF1")));

    let index = match place {
        Place::Start => 0,
        Place::Middle => starts.len() / 2,
        Place::End => starts.len().saturating_sub(1),
    };
    let Some(&start) = starts.get(index) else {
        return Vec::new();
    };
    let end = starts.get(index + 1).copied().unwrap_or(bytes.len());

    // Each record's value begins with its offset.
    let frame = String::from_utf8_lossy(&bytes[start..end]);
    let values = frame.split("record ").skip(1);
    let offsets = Vec::from_iter(values.map(|value| {
        let (offset, _) = value.split_once(' ').unwrap();
        offset.parse::<u64>().unwrap()
    }));

    // A frame that compaction has emptied has no payload to damage.
    if !offsets.is_empty() {
        patch(file, (start + part) as u64, b"decayed");
    }
    offsets
}

fn offsets_of(batch: &ReadBatch) -> Vec<u64> {
    batch.records.iter().map(|(offset, _)| offset.0).collect()
}

/// Reads from offset 0 of a log whose first segment has record 0, and whose second has record 1 and
/// the damaged record 2. Record 3 is appended before the read arrives at the second segment.
async fn read_overtaken(root: &Path, max_records: usize, max_bytes: usize) -> (Log, ReadBatch) {
    let log = Log::create(root, copy(1), &small(0)).await.unwrap();
    append(&log, 1).await;
    log.seal_below(log.hwm()).await;
    append(&log, 1).await;
    append(&log, 1).await;
    assert_eq!(damage(&log.durable_files()[1], Place::End, IN_PAYLOAD), [2]);

    fault::set(Box::new(ReadBudget(DISK_READS_PER_RACE)));
    let batch = {
        let mut read = pin!(log.read(Offset(0), max_records, max_bytes));
        assert!(futures::poll!(read.as_mut()).is_pending());
        append(&log, 1).await;
        read.await.unwrap()
    };

    assert_eq!(log.durable_files().len(), 2);
    (log, batch)
}

#[test]
fn a_read_passes_a_damaged_last_record_although_an_append_overtakes_it() {
    run("overtaken-read", |root| async move {
        let (log, batch) = read_overtaken(&root, 100, 1 << 20).await;
        assert_eq!(offsets_of(&batch), [0, 1]);
        assert_eq!((batch.next, batch.skipped), (Offset(3), 1));

        let rest = log.read(batch.next, 100, 1 << 20).await.unwrap();
        assert_eq!((offsets_of(&rest), rest.skipped), (vec![3], 0));
    });
}

#[test]
fn an_overtaken_read_skips_nothing_once_it_is_full_or_has_refused_a_record() {
    run("overtaken-full-read", |root| async move {
        let (_, full) = read_overtaken(&root.join("full"), 2, 1 << 20).await;
        assert_eq!(offsets_of(&full), [0, 1]);
        assert_eq!((full.next, full.skipped), (Offset(2), 0));

        let (_, refused) = read_overtaken(&root.join("refused"), 100, RECORD_BYTES * 3 / 2).await;
        assert_eq!(offsets_of(&refused), [0]);
        assert_eq!((refused.next, refused.skipped), (Offset(1), 0));
    });
}

/// What happens to the log during a read.
#[derive(Debug)]
enum Change {
    Append(u64),
    Roll,
    DeleteBefore(Offset),
    Compact {
        offsets: OffsetRange,
        kept: Vec<OffsetRange>,
    },
}

impl Change {
    async fn apply(&self, log: &Log) {
        match self {
            Self::Append(count) => append(log, *count).await,
            Self::Roll => {
                log.seal_below(log.hwm()).await;
                append(log, 1).await;
            }
            Self::DeleteBefore(end) => {
                log.delete_before(*end).await.unwrap();
            }
            Self::Compact { offsets, kept } => {
                log.compact(*offsets, kept).await.unwrap().unwrap();
            }
        }
    }
}

/// A log, and the offsets at which a read may find no record.
struct World {
    log: Log,
    rng: StdRng,
    damaged: BTreeSet<u64>,
    removed: BTreeSet<u64>,
}

impl World {
    /// The last segment is hit most often, because only it can grow behind its damage.
    fn damage_a_frame(&mut self) {
        let files = self.log.durable_files();
        let file = match self.rng.random_bool(0.5) {
            true => files.last(),
            false => files.choose(&mut self.rng),
        };

        let places = [Place::Start, Place::Middle, Place::End];
        let place = *places.choose(&mut self.rng).unwrap();
        let part = *[IN_HEADER, IN_PAYLOAD].choose(&mut self.rng).unwrap();
        self.damaged.extend(damage(file.unwrap(), place, part));
    }

    fn choose_change(&mut self) -> Change {
        let segments = self.log.usage();
        let sealed = &segments[..segments.len() - 1];

        match self.rng.random_range(0..10) {
            0 | 1 => Change::Roll,
            2 if sealed.len() > 1 => Change::DeleteBefore(sealed[self.rng.random_range(0..2)].end),
            3 | 4 if !sealed.is_empty() => {
                let first = self.rng.random_range(0..sealed.len());
                let last = self.rng.random_range(first..sealed.len());
                self.plan_compaction(OffsetRange {
                    from: sealed[first].id.base,
                    to: sealed[last].end,
                })
            }
            _ => Change::Append(self.rng.random_range(1..=3)),
        }
    }

    /// Keeps most intact records. A compaction would refuse to keep a damaged one.
    fn plan_compaction(&mut self, offsets: OffsetRange) -> Change {
        let all = offsets.from.0..offsets.to.0;
        for offset in all.clone() {
            if self.damaged.contains(&offset) || self.rng.random_bool(0.3) {
                self.removed.insert(offset);
            }
        }

        let kept = all.filter(|offset| !self.removed.contains(offset));
        Change::Compact {
            offsets,
            kept: OffsetRange::from_sorted_offsets(kept.map(Offset)),
        }
    }

    /// Lets one read race with one change, and checks the result.
    async fn race(&mut self, case: &str) {
        let hwm = self.log.hwm();
        let from = Offset(self.rng.random_range(self.log.start().0..hwm.0));
        let max_records = *[1, 4, 1_000, 1_000].choose(&mut self.rng).unwrap();
        let max_bytes = *[1, 2_000, 1 << 20, 1 << 20].choose(&mut self.rng).unwrap();
        let change = self.choose_change();
        let case = format!("{case}: {max_records} records from {from} during {change:?}");

        fault::set(Box::new(ReadBudget(DISK_READS_PER_RACE)));
        let log = &self.log;
        let mut read = pin!(maybe_done(log.read(from, max_records, max_bytes)));
        let mut changing = pin!(maybe_done(change.apply(log)));

        if let Change::Compact { .. } = change {
            // A compaction may need a lock that the read holds, so the read cannot be held. The
            // compaction gets a head start instead.
            run_until_wait(changing.as_mut(), self.rng.random_range(1..=20)).await;
            futures::join!(read.as_mut(), changing);
        } else {
            run_until_wait(read.as_mut(), self.rng.random_range(1..=3)).await;
            changing.await;
            read.as_mut().await;
        }

        let outcome = read.take_output().unwrap();
        let batch = outcome.unwrap_or_else(|error| panic!("{case}: {error}"));
        assert!(batch.records.len() <= max_records, "{case}");
        self.check(&batch, OffsetRange { from, to: hwm }, &case);
    }

    /// Checks a read of the offsets that were `visible` to it when it began.
    fn check(&self, batch: &ReadBatch, visible: OffsetRange, case: &str) {
        let found = offsets_of(batch);
        let case = format!("{case} found {found:?} and ended at {}", batch.next);
        let passed = visible.from.0..batch.next.0;
        assert!(!passed.is_empty(), "{case}");
        assert!(batch.next <= visible.to.max(batch.start), "{case}");
        assert!(batch.start <= self.log.start(), "{case}");

        assert!(found.is_sorted_by(|left, right| left < right), "{case}");
        for (offset, stored) in &batch.records {
            assert!(passed.contains(&offset.0), "{case}");
            assert_eq!(stored.to_record(), record(offset.0, RECORD_BYTES), "{case}");
        }

        let removed = batch.removed.iter().flat_map(|run| run.from.0..run.to.0);
        let removed = BTreeSet::from_iter(removed);
        assert!(removed.is_subset(&self.removed), "{case}");

        let is_skipped = |offset: &u64| !found.contains(offset) && !removed.contains(offset);
        let skipped = BTreeSet::from_iter(passed.filter(is_skipped));
        for offset in skipped.range(batch.start.0..) {
            let is_gone = self.damaged.contains(offset) || self.removed.contains(offset);
            assert!(is_gone, "{case}: the intact record {offset} was skipped");
        }

        // Of a damaged frame in a compacted segment, the offsets without a record need not count.
        let least = skipped.difference(&self.removed).count() as u64;
        let expected = least..=skipped.len() as u64;
        let count = batch.skipped;
        assert!(expected.contains(&count), "{case}: {count} of {skipped:?}");
    }
}

#[test]
fn reads_of_a_damaged_log_advance_during_appends_rolls_deletions_and_compactions() {
    run("racing-reads", |root| async move {
        for seed in 0..SEEDS {
            let cache_bytes = if seed % 4 == 3 { 4 << 10 } else { 0 };
            let dir = root.join(seed.to_string());
            let mut world = World {
                log: Log::create(&dir, copy(1), &small(cache_bytes))
                    .await
                    .unwrap(),
                rng: seeded_rng(seed),
                damaged: BTreeSet::new(),
                removed: BTreeSet::new(),
            };
            append(&world.log, 3).await;

            for race in 0..RACES_PER_SEED {
                if world.rng.random_bool(0.4) {
                    world.damage_a_frame();
                }
                world.race(&format!("seed {seed}, race {race}")).await;
            }

            fault::clear();
            world.log.close().await.unwrap();
        }
    });
}
