//! This node's own disk fails: before the freeze, in it, and around the rename.

use super::*;

fn disk() -> InboundMoveInput {
    InboundMoveInput::Failed { why: "EIO".into() }
}

/// Expects a pause, then a reopened staging from which the copy resumes.
fn reopened(w: &mut Worker, answer: InboundMoveEffect) {
    assert!(
        matches!(answer, InboundMoveEffect::Wait { .. }),
        "{answer:?}"
    );
    assert_eq!(
        w.one(InboundMoveInput::Timer),
        InboundMoveEffect::OpenStaging
    );
    assert_eq!(w.ready(60), InboundMoveEffect::OpenSource);
    assert_eq!(
        w.opened(104),
        InboundMoveEffect::CheckPrefixes { staged: staged(60) }
    );
    let copy = w.one(InboundMoveInput::PrefixesChecked {
        matching: vec![segment(0, 0).id],
    });
    let InboundMoveEffect::CopyRanges { ranges, .. } = copy else {
        panic!("{copy:?}")
    };
    assert_eq!((ranges[0].from, ranges[0].to), (60, 104));
}

#[test]
fn a_disk_failure_before_the_handoff_reopens_the_staging() {
    let mut w = Worker::begun();
    w.opened(100);
    w.copied(100);
    w.refreshed(100);
    let wait = w.one(disk());
    reopened(&mut w, wait);
    // A failure during a pass is handled the same way.
    let wait = w.one(disk());
    reopened(&mut w, wait);
}

#[test]
fn a_disk_failure_in_the_freeze_ends_it_and_reopens_the_staging() {
    let mut w = Worker::freezing();
    w.one(InboundMoveInput::Frozen {
        capture: source(104),
    });
    w.copied(104);
    let cancel = w.one(disk());
    assert!(matches!(
        cancel,
        InboundMoveEffect::Propose(Command::CancelHandoff { .. })
    ));
    let wait = w.rolls_back(InboundMoveInput::Proposed(ProposeOutcome::Unknown));
    reopened(&mut w, wait);
}

#[test]
fn an_older_saved_report_does_not_replace_the_latest() {
    let mut w = Worker::begun();
    w.opened(100);
    w.copied(100);
    w.refreshed(100);
    let wait = w.one(disk());
    assert!(matches!(wait, InboundMoveEffect::Wait { .. }));
    w.one(InboundMoveInput::Timer);
    w.one(InboundMoveInput::StagingReady {
        staged: staged(60),
        report: Some(SourcePartitionReport::new(MoveId(10), &source(60))),
    });
    w.give(InboundMoveInput::OwnerDeadLongEnough {
        deaths: DeathGeneration(1),
    });
    // The staged bytes reach the older report's HWM, but not the latest report's.
    let wait = w.one(InboundMoveInput::SourceUnreachable { why: "gone".into() });
    assert!(matches!(wait, InboundMoveEffect::Wait { .. }), "{wait:?}");
}

fn heir() -> Assignment {
    Assignment {
        born: Epoch(5),
        ..flipped()
    }
}

#[test]
fn an_heir_keeps_a_copy_that_got_its_end_state() {
    let mut w = Worker::freezing();
    w.one(InboundMoveInput::Frozen {
        capture: source(104),
    });
    w.copied(104);
    assert_eq!(w.applied(30, Some(heir())), vec![]);
    assert_eq!(
        w.one(InboundMoveInput::Finished),
        InboundMoveEffect::QueryBarrier
    );
    assert_eq!(
        w.one(confirmed(Some(heir()))),
        InboundMoveEffect::Serve { copy: next() }
    );
}

#[test]
fn an_heir_takes_a_copy_without_a_capture_back_behind_a_barrier() {
    for answer in [InboundMoveInput::Installed, disk()] {
        let mut w = Worker::installing();
        assert_eq!(w.applied(30, Some(heir())), vec![]);
        assert!(matches!(
            w.one(answer),
            InboundMoveEffect::Propose(Command::CancelHandoff { .. })
        ));

        assert_eq!(w.done(31), InboundMoveEffect::QueryBarrier);
        assert_eq!(
            w.one(confirmed(Some(heir()))),
            InboundMoveEffect::RollBack { copy: next() }
        );

        // The worker cannot roll back the empty log that the shard has created, and need not.
        assert!(matches!(w.one(disk()), InboundMoveEffect::Wait { .. }));
        assert_eq!(
            w.one(InboundMoveInput::Timer),
            InboundMoveEffect::QueryBarrier
        );
        assert_eq!(
            w.one(confirmed(Some(Assignment {
                opened: true,
                ..heir()
            }))),
            InboundMoveEffect::Serve { copy: next() }
        );
    }
}

#[test]
fn a_start_that_finds_no_capture_never_proposes_the_flip() {
    let start = || {
        let found = InstalledCopyAtStartup {
            copy: next(),
            mark: InstallMark::no_capture(MoveId(10)),
            end: Offset(100),
            hwm: Offset(100),
        };
        let mut w = Worker(InboundMoveMachine::resume_from_installed_copy(
            node("b"),
            found,
            RaftIndex(20),
            Some(&view(Some(20))),
        ));
        assert_eq!(
            w.one(InboundMoveInput::Start),
            InboundMoveEffect::Propose(Command::CancelHandoff {
                key: key(),
                handoff_id: HandoffId(20)
            })
        );
        w
    };

    start().begins_again(InboundMoveInput::Proposed(ProposeOutcome::Unknown));

    // The flip did happen: the slot with the end state has since been corrupted, and this is the
    // only copy.
    let mut w = start();
    w.one(InboundMoveInput::Proposed(ProposeOutcome::Unknown));
    assert_eq!(
        w.one(confirmed(Some(flipped()))),
        InboundMoveEffect::Serve { copy: next() }
    );
}

#[test]
fn a_reset_names_the_segments_that_the_source_has_lost() {
    let mut w = Worker::begun();
    w.opened(100);
    w.copied(100);
    let mut decayed = source(100);
    decayed.segments[0].digest += 1;
    decayed.segments[0].sealed = true;
    let id = decayed.segments[0].id;
    let reset = w.one(InboundMoveInput::Refreshed {
        manifest: decayed,
        write_bytes_per_s: 0,
    });
    assert_eq!(reset, InboundMoveEffect::ResetStaging { decayed: vec![id] });
}
