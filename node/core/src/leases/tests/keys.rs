//! The order of keys.

use super::*;

fn ordered() -> LeaseTable {
    let mut t = table();
    t.set_policy(DeliveryPolicy {
        ordered: true,
        max_deliveries: Some(2),
        ..DeliveryPolicy::default()
    });
    t
}

/// Delivers all that is ready from a log with a record for each of these keys.
fn ready(t: &mut LeaseTable, keys: &[u8], now: u64) -> Vec<(u64, Nonce)> {
    let hwm = keys.len() as u64;
    while let Some(at) = t.next_key_index_offset(Offset(hwm), keys.len()) {
        t.index_key(at, key(keys[at.0 as usize]));
    }
    let got = deliver(t, now, hwm, keys.len()).into_iter();
    got.map(|(offset, grant)| (offset.0, grant.nonce)).collect()
}

fn settle(t: &mut LeaseTable, lease: (u64, Nonce), how: Settle) {
    let (offset, nonce) = lease;
    t.settle(Offset(offset), nonce, how, MonoMs(0)).unwrap();
}

fn places(got: &[(u64, Nonce)]) -> Vec<u64> {
    got.iter().map(|lease| lease.0).collect()
}

#[test]
fn a_key_waits_for_its_retry_and_is_freed_by_an_ack_or_a_dead_letter() {
    let mut t = ordered();
    let keys = b"aaabb";
    let first = ready(&mut t, keys, 0);
    assert_eq!(places(&first), [0, 3]);
    assert_eq!(t.backlog_breakdown(MonoMs(0), Offset(5)).behind_key, 3);
    settle(&mut t, first[0], nack(10));
    settle(&mut t, first[1], Settle::Ack);
    assert_eq!(places(&ready(&mut t, keys, 9)), [4]);
    let again = ready(&mut t, keys, 10);
    assert_eq!(places(&again), [0]);
    settle(&mut t, again[0], nack(0));
    assert_eq!(ready(&mut t, keys, 20), []);
    assert_eq!(t.reserve_for_dead_letter(MonoMs(20), 9), [run(0, 1)]);
    assert_eq!(ready(&mut t, keys, 20), []);
    t.mark_done(run(0, 1));
    assert_eq!(places(&ready(&mut t, keys, 20)), [1]);
}

#[test]
fn retention_frees_a_key_and_finished_keys_cost_nothing() {
    let mut t = ordered();
    let keys = b"aaaab";
    let first = ready(&mut t, keys, 0);
    t.mark_done(run(0, 3));
    let next = ready(&mut t, keys, 0);
    assert_eq!(places(&next), [3]);
    settle(&mut t, next[0], Settle::Ack);
    settle(&mut t, first[1], Settle::Ack);
    assert_eq!((t.ack_frontier(), t.memory_bytes()), (Offset(5), 0));
}
