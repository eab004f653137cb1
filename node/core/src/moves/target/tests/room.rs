//! A target whose disk is full gives its slot up.

use super::super::steps::DISK_FULL_RETRIES_MAX;
use super::*;

/// Runs into the full disk once, and returns the worker's next effect.
fn full(w: &mut Worker) -> InboundMoveEffect {
    let copy = w.opened(100);
    assert!(
        matches!(copy, InboundMoveEffect::CopyRanges { .. }),
        "{copy:?}"
    );
    w.one(InboundMoveInput::NoRoom {
        staged: vec![],
        why: "full".into(),
    })
}

/// A worker that has used up its retries on a full disk.
fn out_of_retries() -> Worker {
    let mut w = Worker::begun();
    for _ in 0..DISK_FULL_RETRIES_MAX {
        let wait = full(&mut w);
        assert!(matches!(wait, InboundMoveEffect::Wait { .. }), "{wait:?}");
        assert_eq!(
            w.one(InboundMoveInput::Timer),
            InboundMoveEffect::OpenSource
        );
    }
    let clear = InboundMoveEffect::Propose(Command::ClearTarget {
        key: key(),
        move_id: MoveId(10),
        no_room: true,
    });
    assert_eq!(full(&mut w), clear);
    w
}

#[test]
fn a_disk_that_stays_full_ends_the_move() {
    let mut w = out_of_retries();
    assert_eq!(w.done(11), InboundMoveEffect::CloseSource);
    let outcome = MoveOutcome::NoRoom;
    assert_eq!(
        w.one(InboundMoveInput::SourceClosed),
        InboundMoveEffect::Done { outcome }
    );
}

#[test]
fn it_ends_the_same_when_the_metadata_shows_it_first() {
    let mut w = out_of_retries();
    let mut cleared = view(None);
    cleared.target = None;
    assert_eq!(w.applied(11, Some(cleared)), vec![]);
    assert_eq!(w.done(11), InboundMoveEffect::CloseSource);
    let outcome = MoveOutcome::NoRoom;
    assert_eq!(
        w.one(InboundMoveInput::SourceClosed),
        InboundMoveEffect::Done { outcome }
    );
}

#[test]
fn a_slot_that_cannot_be_given_up_is_used_on() {
    // The owner is dead (R14), or the outcome is unknown. The copy may be the last one, so the move
    // continues.
    for outcome in [
        ProposeOutcome::Refused(Refusal::OwnerDead),
        ProposeOutcome::Unknown,
        ProposeOutcome::NotProposed,
    ] {
        let mut w = out_of_retries();
        let wait = w.one(InboundMoveInput::Proposed(outcome));
        assert!(matches!(wait, InboundMoveEffect::Wait { .. }), "{wait:?}");
        assert_eq!(
            w.one(InboundMoveInput::Timer),
            InboundMoveEffect::OpenSource
        );
        let wait = full(&mut w);
        assert!(matches!(wait, InboundMoveEffect::Wait { .. }), "{wait:?}");
    }
}

#[test]
fn a_pass_that_goes_through_begins_the_count_anew() {
    let mut w = Worker::begun();
    for _ in 0..DISK_FULL_RETRIES_MAX {
        full(&mut w);
        w.one(InboundMoveInput::Timer);
    }
    let first = 1 << 30;
    let more = (1 << 30) + (1 << 27);
    w.opened(first);
    assert_eq!(w.copied(first), InboundMoveEffect::RefreshSource);
    let copy = w.refreshed(more);
    assert!(
        matches!(copy, InboundMoveEffect::CopyRanges { .. }),
        "{copy:?}"
    );
    let wait = w.one(InboundMoveInput::NoRoom {
        staged: staged(first),
        why: "full".into(),
    });
    assert!(matches!(wait, InboundMoveEffect::Wait { .. }), "{wait:?}");
}
