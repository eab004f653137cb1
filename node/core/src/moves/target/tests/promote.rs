//! Without the source: every gate of a forced promotion.

use super::*;

fn unreachable_with(w: &mut Worker, deaths: u64) -> InboundMoveEffect {
    w.give(InboundMoveInput::OwnerDeadLongEnough {
        deaths: DeathGeneration(deaths),
    });
    w.one(InboundMoveInput::SourceUnreachable { why: "gone".into() })
}

#[test]
fn a_promotion_needs_a_source_that_was_reached_in_this_move() {
    let mut w = Worker::new();
    w.one(InboundMoveInput::Start);
    w.one(InboundMoveInput::LocalClear);
    w.one(InboundMoveInput::StagingReady {
        staged: staged(100),
        report: Some(SourcePartitionReport::new(MoveId(9), &source(100))),
    });
    assert!(matches!(
        unreachable_with(&mut w, 1),
        InboundMoveEffect::Wait { .. }
    ));
}

#[test]
fn a_promotion_needs_every_record_that_the_owner_reported() {
    let mut w = Worker::begun();
    w.opened(100);
    w.copied(100);
    let reported = 100 + (8 << 20);
    assert!(matches!(
        w.refreshed(reported),
        InboundMoveEffect::CopyRanges { .. }
    ));

    w.give(InboundMoveInput::OwnerDeadLongEnough {
        deaths: DeathGeneration(1),
    });
    let wait = w.one(InboundMoveInput::CopyFailed {
        staged: staged(reported - 1),
        why: "gone".into(),
    });
    assert!(matches!(wait, InboundMoveEffect::Wait { .. }));

    assert_eq!(
        w.one(InboundMoveInput::Timer),
        InboundMoveEffect::OpenSource
    );
    assert!(matches!(
        unreachable_with(&mut w, 1),
        InboundMoveEffect::Wait { .. }
    ));
}

#[test]
fn a_copy_that_is_known_to_differ_is_never_promoted() {
    let mut w = Worker::freezing();
    w.one(InboundMoveInput::Frozen {
        capture: source(104),
    });
    w.copied(104);
    w.one(InboundMoveInput::Mismatch { why: "x".into() });
    w.begins_again(InboundMoveInput::Proposed(ProposeOutcome::Unknown));
    // The source dies before it could be copied again.
    assert!(matches!(
        unreachable_with(&mut w, 1),
        InboundMoveEffect::Wait { .. }
    ));
}

#[test]
fn a_promotion_installs_first_and_names_the_death() {
    let mut w = Worker::begun();
    w.opened(100);
    w.copied(100);

    // The source dies during a refresh.
    let prepare = unreachable_with(&mut w, 3);
    assert!(matches!(prepare, InboundMoveEffect::PrepareInstall { .. }));
    w.one(InboundMoveInput::InstallPrepared { us: 0 });
    let finish = w.one(InboundMoveInput::Installed);
    let InboundMoveEffect::FinishStaging { capture, mark, .. } = finish else {
        panic!("{finish:?}")
    };
    assert_eq!((capture.hwm, capture.frontier), (Offset(100), Offset(50)));
    assert_eq!(mark.handoff_id, None);

    assert_eq!(
        w.one(InboundMoveInput::Finished),
        InboundMoveEffect::Propose(Command::ForcePromote {
            key: key(),
            owner: node("a"),
            epoch: Epoch(4),
            target: node("b"),
            move_id: MoveId(10),
            deaths: DeathGeneration(3),
            staged_hwm: Offset(100),
            told_hwm: Offset(100),
        })
    );

    // The leader has not waited long enough itself, which is no definite refusal.
    w.one(InboundMoveInput::Proposed(ProposeOutcome::NotProposed));
    let wait = w.one(InboundMoveInput::Barrier(Some(ConfirmedAssignment {
        assignment: Some(view(None)),
        owner: Some(OwnerLiveness {
            status: MemberStatus::Dead,
            deaths: DeathGeneration(3),
        }),
    })));
    assert!(matches!(wait, InboundMoveEffect::Wait { .. }));
    assert!(matches!(
        w.one(InboundMoveInput::Timer),
        InboundMoveEffect::Propose(Command::ForcePromote { .. })
    ));

    // The owner lives again: that death is over.
    w.one(InboundMoveInput::Proposed(ProposeOutcome::Refused(
        Refusal::OtherDeath,
    )));
    assert_eq!(
        w.one(confirmed(Some(view(None)))),
        InboundMoveEffect::RollBack { copy: next() }
    );
}

#[test]
fn a_staged_copy_that_fails_its_check_is_kept_while_the_owner_is_away() {
    let mut w = Worker::begun();
    w.opened(100);
    w.copied(100);
    unreachable_with(&mut w, 1);
    w.one(InboundMoveInput::InstallPrepared { us: 0 });
    w.one(InboundMoveInput::Installed);
    w.begins_again(InboundMoveInput::Mismatch { why: "x".into() });
}

#[test]
fn an_owner_that_answers_and_is_dead_to_the_leader_is_promoted_over() {
    let mut w = Worker::begun();
    w.opened(100);
    w.copied(100);
    w.refreshed(100);
    w.one(InboundMoveInput::InstallPrepared { us: 0 });
    let refused = |w: &mut Worker| {
        w.one(InboundMoveInput::Proposed(ProposeOutcome::Refused(
            Refusal::OwnerDead,
        )));
        w.one(confirmed(Some(view(None))))
    };

    // Until its death is waited out, the source is asked again.
    let wait = refused(&mut w);
    assert!(matches!(wait, InboundMoveEffect::Wait { .. }), "{wait:?}");
    assert_eq!(
        w.one(InboundMoveInput::Timer),
        InboundMoveEffect::OpenSource
    );
    let prepare = w.opened(100);
    assert!(matches!(prepare, InboundMoveEffect::PrepareInstall { .. }));
    w.one(InboundMoveInput::InstallPrepared { us: 0 });

    w.give(InboundMoveInput::OwnerDeadLongEnough {
        deaths: DeathGeneration(2),
    });
    let prepare = refused(&mut w);
    assert!(
        matches!(prepare, InboundMoveEffect::PrepareInstall { .. }),
        "{prepare:?}"
    );

    w.one(InboundMoveInput::InstallPrepared { us: 0 });
    let finish = w.one(InboundMoveInput::Installed);
    let InboundMoveEffect::FinishStaging { mark, .. } = finish else {
        panic!("{finish:?}")
    };
    assert_eq!(mark.handoff_id, None);
}

fn is_refused(effect: &InboundMoveEffect) -> bool {
    matches!(effect, InboundMoveEffect::Wait { .. })
}

#[test]
fn a_report_that_came_during_a_pass_counts_for_the_gate() {
    for (copied, is_promoted) in [(100, false), (150, true)] {
        let mut w = Worker::begun();
        w.opened(100);
        let manifest = source(150);
        assert_eq!(w.give(InboundMoveInput::Reported { manifest }), []);
        w.copied(100);
        let staged = staged(copied);
        w.give(InboundMoveInput::Followed { staged });

        assert_eq!(is_refused(&unreachable_with(&mut w, 1)), !is_promoted);
    }
}

#[test]
fn a_report_whose_prefixes_were_never_checked_counts_for_the_gate() {
    let mut w = Worker::begun();
    w.opened(100);
    w.copied(100);

    let mut restarted = Worker::new();
    restarted.one(InboundMoveInput::Start);
    restarted.one(InboundMoveInput::LocalClear);
    restarted.one(InboundMoveInput::StagingReady {
        staged: staged(100),
        report: w.0.source_report().cloned(),
    });

    let check = restarted.opened(150);
    assert!(matches!(check, InboundMoveEffect::CheckPrefixes { .. }));
    assert!(is_refused(&unreachable_with(&mut restarted, 1)));
}

#[test]
fn a_copy_that_begins_anew_keeps_the_gate_of_the_last_report() {
    let mut w = Worker::begun();
    w.opened(100);
    let manifest = source(150);
    w.give(InboundMoveInput::Reported { manifest });
    let reset = w.one(InboundMoveInput::Copied {
        staged: vec![segment(100, 0)],
        bytes: 100,
        elapsed_us: 1,
    });
    assert!(matches!(reset, InboundMoveEffect::ResetStaging { .. }));
    assert_eq!(w.0.source_report(), None);

    w.ready(0);
    let gate = w.0.source_report().map(SourcePartitionReport::gate);
    assert_eq!(gate, Some(Offset(150)));
}

#[test]
fn a_copy_that_has_caught_up_asks_for_the_tail_of_its_report_before_the_handoff() {
    let mut w = Worker::begun();
    w.opened(100);
    w.copied(100);

    let InboundMoveEffect::PrepareInstall { missing, .. } = w.refreshed(104) else {
        panic!("it has not converged")
    };
    let ranges: Vec<_> = missing.iter().map(|range| range.from..range.to).collect();
    assert_eq!((ranges.len(), &ranges[0]), (1, &(100..104)));
}
