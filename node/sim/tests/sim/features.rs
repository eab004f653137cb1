//! The promises of single features in their models, and in two cases that are too large for a
//! model.

use narad_core::defaults::LEASES_MAX;
use narad_core::ids::{MonoMs, Nonce, Offset, WallMs};
use narad_core::leases::{ClockSnapshot, DeliveryPolicy, KeyHash, LeaseTable, OffsetRange};
use narad_sim::delivery::both_clocks;
use narad_sim::{dedup, deleting, due, jobs, ordered, orders, report};

#[test]
fn delivery_state_keeps_its_promises_in_every_order() {
    assert!(report::suite(&jobs::SUITE));
}

#[test]
fn due_times_keep_their_promises_in_every_order() {
    assert!(report::suite(&due::SUITE));
}

#[test]
fn a_record_with_a_dedup_id_is_stored_once_in_every_order() {
    assert!(report::suite(&dedup::SUITE));
}

#[test]
fn an_id_counts_until_its_job_is_done_or_cancelled_in_every_order() {
    assert!(report::suite(&narad_sim::until_done::SUITE));
}

#[test]
fn prepared_ids_judge_repeats_as_the_log_does_in_every_order() {
    assert!(report::suite(&narad_sim::takeover::SUITE));
}

#[test]
fn postpone_and_reject_keep_their_promises_in_every_order() {
    assert!(report::suite(&narad_sim::verdicts::SUITE));
}

#[test]
fn a_rate_is_kept_and_used_up_in_every_order() {
    assert!(report::suite(&narad_sim::rate::SUITE));
}

#[test]
fn no_record_waits_beside_an_idle_consumer_in_any_order() {
    assert!(report::suite(&narad_sim::waking::SUITE));
}

#[test]
fn keys_keep_their_order_in_every_order_of_steps() {
    assert!(report::suite(&ordered::SUITE));
}

#[test]
fn purge_and_pause_keep_their_promises_in_every_order() {
    assert!(report::suite(&orders::SUITE));
}

#[test]
fn only_what_is_acked_and_fed_is_deleted_in_every_order() {
    assert!(report::suite(&deleting::SUITE));
}

#[test]
fn compaction_keeps_unfinished_records_whenever_it_is_interrupted() {
    assert!(report::suite(&narad_sim::compacting::SUITE));
}

#[test]
fn retention_by_size_has_a_cause_wherever_segments_end() {
    assert!(report::suite(&narad_sim::retaining::SUITE));
}

#[test]
fn more_waiting_records_than_leases_hold_nothing_back_through_a_stop_and_two_moves() {
    jobs::deliver_behind(LEASES_MAX as u32 + 1).unwrap();
}

/// The models are too small to see this: a record that is scheduled forces the keys of all before
/// it into memory.
#[test]
fn a_delayed_record_behind_a_backlog_does_not_make_the_owner_read_it_all() {
    let clock @ ClockSnapshot { mono, .. } = both_clocks(MonoMs(1));
    let hwm = Offset(10_000);
    let indexed_for_a_retry = |has_delayed: bool| {
        let mut table = LeaseTable::new(Offset(0), Nonce(1));
        table.set_policy(DeliveryPolicy {
            ordered: true,
            ..DeliveryPolicy::default()
        });

        narad_sim::delivery::index_key(&mut table, Offset(0), Some(KeyHash([0, 0])));
        assert_eq!(
            table.reserve_for_delivery(mono, hwm, 1, true),
            [OffsetRange::single_offset(Offset(0))]
        );
        table.release_reservation(Offset(0), mono);
        if has_delayed {
            table.schedule_delayed_record(Offset(hwm.0 - 1), WallMs(60_000), clock);
        }

        table.set_allowance(narad_core::budget::TableAllowance {
            is_out_of_memory: true,
            ..Default::default()
        });
        let mut indexed = 0;
        while table.reserve_for_delivery(mono, hwm, 1, true).is_empty() {
            let next = table
                .next_key_index_offset(hwm, 1)
                .expect("the retry comes");
            narad_sim::delivery::index_key(&mut table, next, Some(KeyHash([0, 0])));
            indexed += 1;
        }
        indexed
    };

    assert_eq!(indexed_for_a_retry(true), indexed_for_a_retry(false));
}
