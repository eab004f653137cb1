//! Several records of a key in one answer.

use super::*;
use crate::ids::WallMs;

type Lease = (u64, Nonce);

fn fifo() -> LeaseTable {
    let mut t = table();
    t.set_policy(DeliveryPolicy {
        ordered: true,
        runs: true,
        ..DeliveryPolicy::default()
    });
    t
}

/// Reserves at most `max` records of a log with a record for each of these keys.
fn reserve(t: &mut LeaseTable, keys: &[u8], now: u64, max: usize) -> Vec<Offset> {
    let hwm = Offset(keys.len() as u64);
    while let Some(at) = t.next_key_index_offset(hwm, keys.len()) {
        t.index_key(at, key(keys[at.0 as usize]));
    }
    offsets(&reserve_for(Purpose::SameKeyBatches, t, now, hwm.0, max))
}

fn receive(t: &mut LeaseTable, keys: &[u8], now: u64, max: usize) -> Vec<Lease> {
    let reserved = reserve(t, keys, now, max).into_iter();
    reserved
        .filter_map(|at| Some((at.0, t.grant(at, MonoMs(now), VISIBLE)?.nonce)))
        .collect()
}

fn places(leases: &[Lease]) -> Vec<u64> {
    leases.iter().map(|lease| lease.0).collect()
}

fn settles(t: &mut LeaseTable, (offset, nonce): Lease, how: Settle, now: u64) -> bool {
    t.settle(Offset(offset), nonce, how, MonoMs(now)).is_ok()
}

#[test]
fn an_answer_fills_up_from_one_key_and_that_key_waits_for_all_of_it() {
    let mut t = fifo();
    let keys = b"abaaab";
    let first = receive(&mut t, keys, 0, 3);
    assert_eq!(places(&first), [0, 2, 3]);
    assert_eq!(t.backlog_breakdown(MonoMs(0), Offset(6)).behind_key, 2);
    assert!(settles(&mut t, first[0], Settle::Ack, 0) && settles(&mut t, first[2], Settle::Ack, 0));
    assert_eq!(places(&receive(&mut t, keys, 0, 9)), [1, 5]);
    assert!(settles(&mut t, first[1], Settle::Ack, 0));
    assert_eq!(places(&receive(&mut t, keys, 0, 9)), [4]);
    t.mark_done(run(0, 6));
    assert_eq!(t.memory_bytes(), 0);
}

#[test]
fn a_run_comes_again_up_to_the_first_record_that_is_still_held() {
    for held in 0..3 {
        let mut t = fifo();
        let keys = b"aaa";
        let first = receive(&mut t, keys, 0, 9);
        assert!(settles(&mut t, first[held], extend(10 * VISIBLE), 0));
        let again = receive(&mut t, keys, VISIBLE, 9);
        assert_eq!(places(&again), [0, 1][..held]);

        // After a second silence they would come alone.
        for lease in again {
            assert!(settles(&mut t, lease, nack(0), VISIBLE));
        }
        let last = receive(&mut t, keys, 10 * VISIBLE, 9);
        assert_eq!(places(&last), [0, 1, 2]);
    }
}

#[test]
fn a_consumer_that_asks_for_no_runs_gets_the_followers_one_by_one() {
    let mut t = fifo();
    let keys = b"aaa";
    receive(&mut t, keys, 0, 9);
    for offset in 0..3 {
        let got = deliver(&mut t, VISIBLE, 3, 9);
        assert_eq!((got.len(), got[0].0.0, got[0].1.deliveries), (1, offset, 2));
        assert!(settles(
            &mut t,
            (offset, got[0].1.nonce),
            Settle::Ack,
            VISIBLE
        ));
    }
}

#[test]
fn a_run_ends_before_a_record_that_is_not_delivered() {
    let mut t = fifo();
    let keys = b"aaaa";
    let reserved = reserve(&mut t, keys, 0, 9);
    let first = t.grant(reserved[0], MonoMs(0), VISIBLE).unwrap();
    let clock = ClockSnapshot {
        mono: MonoMs(0),
        wall: WallMs(0),
        is_trusted: true,
    };
    assert!(t.defer_if_not_due(reserved[1], WallMs(1), clock));
    assert!(
        reserved[2..]
            .iter()
            .all(|at| t.grant(*at, MonoMs(0), VISIBLE).is_none())
    );
    assert_eq!(receive(&mut t, keys, 1, 9), []);
    assert!(settles(&mut t, (0, first.nonce), Settle::Ack, 1));
    assert_eq!(places(&receive(&mut t, keys, 1, 9)), [1, 2, 3]);
}

#[test]
fn only_an_ack_in_time_minds_that_its_lease_has_expired() {
    let mut t = fifo();
    let keys = b"aaa";
    let first = receive(&mut t, keys, 0, 9);
    assert!(settles(&mut t, first[0], Settle::AckInTime, VISIBLE - 1));
    assert!(!settles(&mut t, first[1], Settle::AckInTime, VISIBLE));
    t.expire(MonoMs(VISIBLE));
    assert!(!settles(&mut t, first[2], Settle::AckInTime, VISIBLE));
    assert!(settles(&mut t, first[2], Settle::Ack, VISIBLE));
    assert_eq!(places(&receive(&mut t, keys, VISIBLE, 9)), [1]);
}

#[test]
fn the_time_of_the_first_lease_stays_until_the_record_is_done() {
    let mut t = table();
    assert_eq!(
        t.track_first_lease_time(Offset(0), 1, WallMs(5)),
        Some(WallMs(5))
    );
    assert_eq!(
        t.track_first_lease_time(Offset(0), 2, WallMs(9)),
        Some(WallMs(5))
    );
    assert_eq!(t.track_first_lease_time(Offset(1), 2, WallMs(9)), None);
    t.mark_done(run(0, 1));
    assert_eq!(t.memory_bytes(), 0);
}

/// Longer runs than the simulator's models have, with restarts, discards and reads that stop early.
#[test]
fn random_histories_keep_each_keys_order_and_come_to_an_end() {
    use rand::{Rng, SeedableRng};
    for seed in 0..300 {
        let mut rng = rand::rngs::StdRng::seed_from_u64(seed);
        let keys: Vec<u8> = (0..24).map(|_| rng.random_range(0..3)).collect();
        let mut t = fifo();
        let mut now = 0;
        let mut leases = Vec::<Lease>::new();
        let is_done = |t: &LeaseTable, at: u64| {
            t.list_unfinished_jobs(OffsetRange::single_offset(Offset(at)), true, MonoMs(0))
                .next()
                .is_none()
        };

        for step in 0.. {
            assert!(step < 10_000, "seed {seed}: it does not end");
            t.check_invariants();
            match rng.random_range(0..12) {
                _ if t.ack_frontier() == Offset(24) => break,
                0 => now += VISIBLE,
                1 => t.mark_done(OffsetRange::single_offset(Offset(rng.random_range(0..24)))),
                2 => {
                    t.start_full_sync(LeaseUpdateReceiver::Journal);
                    let update = t.next_sync_update(LeaseUpdateReceiver::Journal, MonoMs(now));
                    let mut restored = LeaseTable::new(Offset(0), Nonce(step << 8));
                    restored.apply_sync_update(&update, Offset(24), MonoMs(now), 0);
                    restored.set_policy(t.policy());
                    t = restored;
                }
                3..6 => {
                    let mut answer: Vec<u64> = Vec::new();
                    for at in reserve(&mut t, &keys, now, rng.random_range(1..9)) {
                        if rng.random_bool(0.1) {
                            t.release_reservation(at, MonoMs(now));
                        } else if let Some(grant) = t.grant(at, MonoMs(now), VISIBLE) {
                            let mut earlier = (0..at.0)
                                .filter(|offset| keys[*offset as usize] == keys[at.0 as usize]);
                            assert!(
                                earlier
                                    .all(|offset| answer.contains(&offset) || is_done(&t, offset)),
                                "seed {seed}"
                            );
                            answer.push(at.0);
                            leases.push((at.0, grant.nonce));
                        }
                    }
                }
                _ if leases.is_empty() => {}
                _ => {
                    let lease = leases.swap_remove(rng.random_range(0..leases.len()));
                    let how = [
                        Settle::Ack,
                        Settle::Ack,
                        nack(0),
                        nack(VISIBLE),
                        extend(VISIBLE),
                    ];
                    settles(&mut t, lease, how[rng.random_range(0..how.len())], now);
                }
            }
        }

        assert_eq!(t.memory_bytes(), 0, "seed {seed}");
    }
}
