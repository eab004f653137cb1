//! The queue of a shard's purges of keys.

use super::*;
use crate::testing::Rng;

type Queue = KeyPurgeQueue<u64>;

const NOW: MonoMs = MonoMs(0);
const RANK: PurgeRank = PurgeRank::new(100, 0);

fn pass(opening: u64) -> PassId<u64> {
    PassId {
        opening,
        key: KeyHash([0, 0]),
        dry_run: None,
    }
}

/// Covers up to `max` offsets of the pass whose turn it is, each of which has the key.
fn take_turn(queue: &mut Queue, max: u64) -> Option<(PassId<u64>, OffsetRange)> {
    let (id, offsets) = queue.next_turn()?;
    let covered = run(offsets.to.0 - offsets.records().min(max), offsets.to.0);

    let turn = PurgeTurn {
        covered,
        record_count: covered.records(),
        stop: None,
    };
    queue.end_turn(id, turn, NOW);
    Some((id, covered))
}

fn full_queue() -> Queue {
    let mut queue = Queue::default();
    for opening in 0..PURGE_PASSES_MAX as u64 {
        queue.join(pass(opening), run(0, 10), RANK, NOW).unwrap();
    }
    queue
}

#[test]
fn a_short_purge_does_not_wait_for_a_long_one() {
    let mut queue = Queue::default();
    queue
        .join(pass(0), run(0, 1_000), PurgeRank::new(1_000, 0), NOW)
        .unwrap();
    take_turn(&mut queue, 10);

    queue
        .join(pass(1), run(0, 20), PurgeRank::new(20, 1), NOW)
        .unwrap();

    assert_eq!(queue.next_turn(), Some((pass(1), run(0, 20))));
}

#[test]
fn a_purge_of_about_the_same_length_waits_for_an_earlier_one() {
    let mut queue = Queue::default();
    queue
        .join(pass(1), run(0, 900), PurgeRank::new(900, 0), NOW)
        .unwrap();

    queue
        .join(pass(0), run(0, 800), PurgeRank::new(800, 1), NOW)
        .unwrap();

    assert_eq!(queue.next_turn(), Some((pass(1), run(0, 900))));
}

#[test]
fn a_purge_keeps_its_progress_beside_any_number_of_others() {
    let mut queue = Queue::default();
    queue.join(pass(0), run(0, 100), RANK, NOW).unwrap();
    take_turn(&mut queue, 30);

    for other in 1..3 * PURGE_PASSES_MAX as u64 {
        queue
            .join(pass(other), run(0, 1), PurgeRank::new(1, other), NOW)
            .unwrap();
        take_turn(&mut queue, 1);
    }
    queue.join(pass(0), run(0, 100), RANK, NOW).unwrap();

    assert_eq!(queue.next_turn(), Some((pass(0), run(0, 70))));
}

#[test]
fn a_full_queue_refuses_a_new_purge() {
    let joined = full_queue().join(pass(u64::MAX), run(0, 10), RANK, NOW);

    assert_eq!(joined, Err(PurgeQueueFull));
}

#[test]
fn a_full_queue_takes_a_repeat() {
    assert_eq!(full_queue().join(pass(7), run(0, 20), RANK, NOW), Ok(()));
}

#[test]
fn a_repeat_of_a_finished_purge_covers_only_newer_records() {
    let mut queue = Queue::default();
    queue.join(pass(0), run(0, 100), RANK, NOW).unwrap();
    take_turn(&mut queue, 100);

    queue.join(pass(0), run(0, 105), RANK, NOW).unwrap();

    assert_eq!(queue.next_turn(), Some((pass(0), run(100, 105))));
}

#[test]
fn a_stopped_purge_goes_on_when_it_is_repeated() {
    let mut queue = Queue::default();
    queue.join(pass(0), run(0, 100), RANK, NOW).unwrap();
    let turn = PurgeTurn {
        covered: run(60, 100),
        record_count: 0,
        stop: Some(PassStop::Failed("no memory".into())),
    };
    queue.end_turn(pass(0), turn, NOW);
    assert_eq!(queue.next_turn(), None);

    queue.join(pass(0), run(0, 100), RANK, NOW).unwrap();

    assert_eq!(queue.next_turn(), Some((pass(0), run(0, 60))));
}

#[test]
fn a_purge_on_the_next_day_is_not_told_of_an_earlier_ones_records() {
    let mut queue = Queue::default();
    queue.join(pass(0), run(0, 100), RANK, NOW).unwrap();
    take_turn(&mut queue, 100);

    let next_day = NOW.plus_ms(86_400_000);
    queue.join(pass(0), run(0, 100), RANK, next_day).unwrap();

    assert_eq!(queue.report(pass(0), next_day).unwrap().record_count, 0);
}

#[test]
fn a_dry_run_ends_with_its_call() {
    let mut queue = Queue::default();
    let dry_run = PassId {
        dry_run: Some(1),
        ..pass(0)
    };
    queue.join(dry_run, run(0, 100), RANK, NOW).unwrap();

    queue.report(dry_run, NOW);

    assert_eq!(queue.next_turn(), None);
}

#[test]
fn in_random_histories_each_record_is_reported_once() {
    for seed in 0..200 {
        let mut rng = Rng::new(seed);
        let mut queue = Queue::default();
        let mut ends = [0; 3];
        let mut reported_counts = [0; 3];
        let mut report = |queue: &mut Queue, at: usize| {
            let report = queue.report(pass(at as u64), NOW);
            reported_counts[at] += report.map_or(0, |report| report.record_count);
        };

        for _ in 0..100 {
            let at = rng.below(3);
            match rng.below(3) {
                0 => {
                    ends[at] += rng.below(30) as u64;
                    queue
                        .join(pass(at as u64), run(0, ends[at]), RANK, NOW)
                        .unwrap();
                }
                1 => _ = take_turn(&mut queue, 1 + rng.below(9) as u64),
                _ => report(&mut queue, at),
            }
        }
        while take_turn(&mut queue, 5).is_some() {}
        (0..3).for_each(|at| report(&mut queue, at));

        assert_eq!(reported_counts, ends, "seed {seed}");
    }
}
