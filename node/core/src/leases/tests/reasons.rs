//! The reasons of records that wait for a retry.

use super::*;
use crate::defaults::{NACK_REASON_MAX_BYTES, RETRY_REASONS_MAX, RETRY_REASONS_MAX_BYTES};
use crate::testing::Rng;
use alloc::string::ToString;
use alloc::{format, vec};

const NOW: MonoMs = MonoMs(0);

/// Nacks every record below `hwm` that is due, with the reason that `why` gives for its offset.
fn fail(t: &mut LeaseTable, hwm: u64, why: impl Fn(u64) -> String) {
    while let got @ [_, ..] = &deliver(t, 0, hwm, usize::MAX)[..] {
        for (offset, grant) in got {
            t.settle(*offset, grant.nonce, nack(50), NOW).unwrap();
            t.record_failure_reason(*offset, &why(offset.0));
        }
    }
}

fn text(text: &str) -> Option<FailureReason> {
    Some(FailureReason::Text(text.into()))
}

/// Describes the whole table to a new one. Returns that, and the updates.
fn describe_to_new_table(t: &mut LeaseTable) -> (LeaseTable, Vec<LeaseTableUpdate>) {
    let mut copy = table();
    let mut updates = Vec::new();
    copy.set_policy(t.policy());
    t.start_full_sync(LeaseUpdateReceiver::Journal);
    while t.has_unsent_changes(LeaseUpdateReceiver::Journal) {
        let update = t.next_sync_update(LeaseUpdateReceiver::Journal, NOW);
        copy.apply_sync_update(&update, END, NOW, 0);
        updates.push(update);
    }
    (copy, updates)
}

#[test]
fn a_million_retries_with_one_reason_take_no_more_memory_or_updates() {
    const RETRIES: u64 = 1_000_000;
    let long = "x".repeat(NACK_REASON_MAX_BYTES);
    let [without, with] = ["", &long].map(|reason| {
        let mut t = table();
        fail(&mut t, RETRIES, |_| reason.into());
        let (copy, updates) = describe_to_new_table(&mut t);
        let kept = copy.failure_reason(Offset(RETRIES - 1));
        assert_eq!(kept, text(reason).filter(|_| !reason.is_empty()));
        assert!(updates.iter().all(|update| update.reasons.len() <= 1));
        let allocated = t.jobs[Queue::Waiting].memory_bytes() as u64
            + t.jobs.notes.retry_reasons.memory_bytes();
        (allocated, t.memory_bytes(), updates.len())
    });
    assert!(with.0 - without.0 < 1_024, "{with:?} {without:?}");
    assert!(
        with.1 - without.1 > long.len() as u64,
        "the text is charged"
    );
    assert_eq!(with.2, without.2);
}

#[test]
fn beyond_the_bounds_reasons_are_not_kept_and_exhausted_records_still_have_theirs() {
    let most_long = RETRY_REASONS_MAX_BYTES / NACK_REASON_MAX_BYTES;
    for (width, most) in [(1, RETRY_REASONS_MAX), (NACK_REASON_MAX_BYTES, most_long)] {
        let mut t = table_with(LEASES_MAX, Some(9));
        let most = most as u64;
        let why = |at: u64| format!("{at:width$}");

        fail(&mut t, most + 1, why);
        fail(&mut t, most + 2, |_| why(0));
        let (offset, grant) = deliver(&mut t, 0, most + 3, 1)[0];
        t.settle(offset, grant.nonce, Settle::Reject, NOW).unwrap();
        t.record_failure_reason(offset, "for good");

        let (copy, _) = describe_to_new_table(&mut t);
        for t in [&t, &copy] {
            assert_eq!(
                [most - 1, most, most + 1].map(|at| t.failure_reason(Offset(at))),
                [
                    text(&why(most - 1)),
                    Some(FailureReason::NotKept),
                    text(&why(0))
                ]
            );
            assert_eq!(t.last_failure(offset), Some((1, Some("for good"))));
        }

        // A finished record makes room, and a save has only what has changed.
        t.mark_done(run(1, 2));
        fail(&mut t, most + 4, |_| "new".into());
        let update = t.next_sync_update(LeaseUpdateReceiver::Journal, NOW);
        assert_eq!(update.reasons, ["new"]);
    }
}

#[test]
fn a_node_without_memory_keeps_only_texts_that_it_has() {
    let mut t = table();
    fail(&mut t, 2, |_| "known".into());
    t.set_allowance(OUT_OF_MEMORY);
    let (offset, grant) = deliver(&mut t, 50, 2, 1)[0];
    t.settle(offset, grant.nonce, nack(9), MonoMs(50)).unwrap();
    t.record_failure_reason(offset, "new");
    assert_eq!(t.failure_reason(Offset(0)), Some(FailureReason::NotKept));
    t.record_failure_reason(Offset(0), "known");
    assert_eq!(t.failure_reason(Offset(0)), text("known"));
}

#[test]
fn a_later_expiry_makes_a_dead_letter_without_the_earlier_reason() {
    let mut t = table_with(LEASES_MAX, Some(2));
    fail(&mut t, 1, |_| "first".into());
    let (copy, updates) = describe_to_new_table(&mut t);
    // An older node would keep a change of that kind for a dead letter.
    let is_for_dead_letter = |change| matches!(change, &JobStateChange::Reason(..));
    assert!(!updates[0].changes.iter().any(is_for_dead_letter));
    for mut t in [t, copy] {
        assert_eq!(t.failure_reason(Offset(0)), text("first"));
        deliver(&mut t, 50, 1, 1);
        assert_eq!(t.failure_reason(Offset(0)), None);
        t.expire(MonoMs(50 + VISIBLE));
        let (_, reason) = t.last_failure(Offset(0)).unwrap();
        assert!(reason.unwrap().contains("lease ended"));
    }
}

#[test]
fn a_reason_outlasts_only_a_lease_that_is_given_back() {
    let postpone = Settle::Postpone { delay_ms: 9 };
    for (how, expected) in [
        (Settle::Undeliver, text("first")),
        (nack(9), None),
        (postpone, None),
    ] {
        let mut t = table();
        fail(&mut t, 1, |_| "first".into());
        let (offset, grant) = deliver(&mut t, 50, 1, 1)[0];
        assert!(describe_to_new_table(&mut t).1[0].reasons.is_empty());
        t.settle(offset, grant.nonce, how, MonoMs(50)).unwrap();
        assert_eq!(t.failure_reason(offset), expected, "{how:?}");
        let (copy, _) = describe_to_new_table(&mut t);
        assert_eq!(copy.failure_reason(offset), expected, "{how:?}");
    }
}

#[test]
fn random_histories_give_each_job_its_last_reason_and_leave_no_text_behind() {
    const RECORDS: u64 = 12;
    for seed in 0..100 {
        let mut rng = Rng::new(seed);
        let mut t = table();
        let mut expected = vec![None; RECORDS as usize];
        let mut leases = Vec::new();

        for _ in 0..200 {
            t.check_invariants();
            let at = rng.below(RECORDS as usize);
            match rng.below(12) {
                0..=2 => {
                    for offset in offsets(&t.reserve_for_delivery(NOW, Offset(RECORDS), 3, true)) {
                        if rng.chance(20) {
                            t.release_reservation(offset, NOW);
                        } else {
                            leases.push((offset, t.grant(offset, NOW, VISIBLE).unwrap().nonce));
                        }
                    }
                }
                3..=7 if !leases.is_empty() => {
                    let (offset, nonce) = leases.swap_remove(rng.below(leases.len()));
                    let how = [nack(0), nack(9), Settle::Reject, Settle::Undeliver][rng.below(4)];
                    if t.settle(offset, nonce, how, NOW).is_ok() && how != Settle::Undeliver {
                        let why = rng.below(3).to_string();
                        t.record_failure_reason(offset, &why);
                        expected[offset.0 as usize] = text(&why);
                    }
                }
                8 => t.set_policy(DeliveryPolicy {
                    max_deliveries: [None, Some(1), Some(3)][rng.below(3)],
                    ..t.policy()
                }),
                9 => {
                    let _ = t.give_back_by_operator(Offset(at as u64), NOW);
                }
                10 if rng.chance(20) => {
                    t.mark_done(OffsetRange::single_offset(Offset(at as u64)));
                    expected[at] = None;
                }
                10 => t.extend_leases_by_grace(NOW),
                _ => {
                    t.jobs
                        .held()
                        .keys()
                        .for_each(|at| expected[at.0 as usize] = None);
                    let next_nonce = t.next_nonce;
                    t = describe_to_new_table(&mut t).0;
                    t.next_nonce = next_nonce;
                }
            }

            let found = (0..RECORDS).map(|at| t.failure_reason(Offset(at)));
            let mut shown = expected.clone();
            t.jobs
                .held()
                .keys()
                .for_each(|at| shown[at.0 as usize] = None);
            assert_eq!(found.collect::<Vec<_>>(), shown, "seed {seed}");
        }

        t.mark_done(run(0, RECORDS));
        assert_eq!(t.memory_bytes(), 0, "seed {seed}");
    }
}

#[test]
fn a_retry_that_a_lower_limit_exhausts_is_not_listed_as_delayed() {
    let mut t = table();
    fail(&mut t, 1, |_| "why".into());
    let all = OffsetRange {
        from: Offset(0),
        to: Offset(1),
    };
    let state = |t: &LeaseTable| t.list_unfinished_jobs(all, true, NOW).next().unwrap().state;
    assert_eq!(state(&t), JobState::Delayed);
    t.set_policy(DeliveryPolicy {
        max_deliveries: Some(1),
        ..t.policy()
    });
    assert_eq!(
        (state(&t), t.failure_reason(Offset(0))),
        (JobState::Waiting, text("why"))
    );
}
