//! Single choices of a source. The simulator checks what they add up to.

use super::*;
use alloc::vec;

const fn at(level: u32, keys: u32) -> Knowledge {
    Knowledge::Current(Offer { level, keys })
}

fn search(sources: &[Knowledge], limit: Option<u32>) -> TurnSearch<usize> {
    TurnSearch::new(sources.iter().copied().enumerate().collect(), limit)
}

fn first_turn(sources: &[Knowledge], wanted: usize) -> (usize, Option<u32>) {
    let turn = search(sources, None).next_turn(wanted, 0).unwrap();
    (turn.source, turn.ceiling)
}

/// How many of a thousand lots the first source wins.
fn wins_of_first(sources: &[Knowledge], wanted: usize) -> usize {
    let search = search(sources, None);
    let turns = (0..1_000).filter_map(|lot| search.next_turn(wanted, lot));
    turns.filter(|turn| turn.source == 0).count()
}

#[test]
fn the_lowest_level_is_served_up_to_the_next() {
    assert_eq!(first_turn(&[at(7, 1), at(2, 1), at(4, 1)], 1), (1, Some(4)));
}

#[test]
fn a_batch_is_shared_among_all_keys() {
    assert_eq!(first_turn(&[at(0, 3), at(1, 7)], 100), (0, Some(10)));
}

#[test]
fn a_lone_source_gets_no_ceiling() {
    assert_eq!(first_turn(&[at(9, 1)], 1), (0, None));
}

#[test]
fn equals_win_by_their_keys() {
    assert_eq!(wins_of_first(&[at(0, 1), at(0, 99)], 1), 10);
}

#[test]
fn a_lone_key_does_not_wait_a_whole_batch_for_each_other_key() {
    assert_eq!(wins_of_first(&[at(0, 1), at(0, 99)], 100), 500);
}

#[test]
fn a_source_that_was_empty_is_asked_first() {
    assert_eq!(wins_of_first(&[Knowledge::Unknown, at(0, 99)], 1), 1_000);
}

#[test]
fn an_owner_keeps_the_ceiling_of_its_caller() {
    let turn_below = |limit| search(&[at(3, 1), at(9, 1)], Some(limit)).next_turn(1, 0);

    assert_eq!(turn_below(2), None);
    assert_eq!(turn_below(4).unwrap().ceiling, Some(4));
}

#[test]
fn after_three_refusals_the_lowest_level_that_was_told_is_served() {
    let mut sources = vec![Knowledge::Outdated { keys: 1 }; 5];
    sources.push(at(8, 1));
    let mut search = search(&sources, None);

    for level in [6, 2, 4] {
        let turn = search.next_turn(1, 0).unwrap();
        search.note_answer(&turn, false, Some(Offer { level, keys: 1 }));
    }

    let turn = search.next_turn(1, 0).unwrap();
    assert_eq!((turn.source, turn.ceiling), (1, None));
}

#[test]
fn a_search_ends_although_all_sources_refuse_and_offer_again() {
    for limit in [None, Some(5), Some(u32::MAX)] {
        let mut search = search(&[at(0, 1); 6], limit);
        let mut turn_count = 0;

        while let Some(turn) = search.next_turn(1, turn_count) {
            search.note_answer(&turn, false, Some(Offer::UNKNOWN));
            turn_count += 1;
            assert!(turn_count <= u64::from(REFUSALS_MAX) + 6);
        }
    }
}

const OFFER: Offer = Offer { level: 4, keys: 2 };

/// An owner whose last two answers, at time 1,000, have each taken so long.
fn answered_in(elapsed_ms: u64, lateness: Lateness) -> OwnerLevel {
    let mut owner = OwnerLevel::default();
    for _ in 0..2 {
        owner.note_answer(
            Some(OFFER),
            MonoMs(1_000 - elapsed_ms),
            MonoMs(1_000),
            lateness,
        );
    }
    owner
}

#[test]
fn a_level_is_trusted_for_five_milliseconds_or_seven_round_trips() {
    for (elapsed_ms, trust_ms) in [(0, 5), (10, 70)] {
        let after = |ms| {
            answered_in(elapsed_ms, Lateness::REAL).knowledge(MonoMs(1_000).plus_ms(ms), false)
        };

        assert_eq!(after(trust_ms - 1), Some(Knowledge::Current(OFFER)));
        assert_eq!(after(trust_ms), Some(Knowledge::Outdated { keys: 2 }));
    }
}

#[test]
fn a_slow_owner_is_left_to_sparse_consumes_for_a_while() {
    let owner = answered_in(Lateness::REAL.slow_answer_ms(), Lateness::REAL);

    assert_eq!(owner.knowledge(MonoMs(1_349), false), None);
    assert!(owner.knowledge(MonoMs(1_349), true).is_some());
    assert!(owner.knowledge(MonoMs(1_350), false).is_some());
}

#[test]
fn with_stretched_lateness_the_same_owner_is_not_slow() {
    let owner = answered_in(Lateness::REAL.slow_answer_ms(), Lateness::stretched(2));

    assert!(owner.knowledge(MonoMs(1_349), false).is_some());
}

#[test]
fn one_consume_a_second_waits_for_a_silent_owner() {
    let mut owner = OwnerLevel::default();
    owner.note_silence(MonoMs(0));
    assert_eq!(owner.knowledge(MonoMs(999), true), None);
    assert!(owner.knowledge(MonoMs(1_000), true).is_some());

    owner.note_call(MonoMs(1_000));

    assert_eq!(owner.knowledge(MonoMs(1_001), true), None);
}

#[test]
fn a_late_answer_ends_a_silence() {
    let mut owner = answered_in(0, Lateness::REAL);
    owner.note_silence(MonoMs(2_050));

    owner.note_answer(Some(OFFER), MonoMs(2_000), MonoMs(2_060), Lateness::REAL);

    assert!(owner.knowledge(MonoMs(2_061), false).is_some());
}
