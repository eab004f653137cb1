//! This node's own disk fails: before the freeze, in it, and around the rename.

use super::*;

fn disk() -> TargetInput {
    TargetInput::Failed { why: "EIO".into() }
}

/// Expects a pause, then a reopened staging from which the copy resumes.
fn reopened(w: &mut Worker, answer: TargetEffect) {
    assert!(matches!(answer, TargetEffect::Wait { .. }), "{answer:?}");
    assert_eq!(w.one(TargetInput::Timer), TargetEffect::OpenStaging);
    assert_eq!(w.ready(60), TargetEffect::OpenSource);
    assert_eq!(
        w.opened(104),
        TargetEffect::CheckPrefixes { staged: staged(60) }
    );
    let copy = w.one(TargetInput::PrefixesChecked {
        matching: vec![segment(0, 0).id],
    });
    let TargetEffect::CopyRanges { ranges, .. } = copy else {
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
    w.one(TargetInput::Frozen {
        capture: source(104),
    });
    w.copied(104);
    let cancel = w.one(disk());
    assert!(matches!(
        cancel,
        TargetEffect::Propose(Command::CancelHandoff { .. })
    ));
    let wait = w.rolls_back(TargetInput::Proposed(ProposeOutcome::Unknown));
    reopened(&mut w, wait);
}

#[test]
fn an_older_saved_report_does_not_replace_the_latest() {
    let mut w = Worker::begun();
    w.opened(100);
    w.copied(100);
    w.refreshed(100);
    let wait = w.one(disk());
    assert!(matches!(wait, TargetEffect::Wait { .. }));
    w.one(TargetInput::Timer);
    w.one(TargetInput::StagingReady {
        staged: staged(60),
        report: Some(SourceReport {
            move_id: MoveId(10),
            manifest: source(60),
        }),
    });
    w.give(TargetInput::OwnerDeadLongEnough {
        deaths: DeathGeneration(1),
    });
    // The staged bytes reach the older report's HWM, but not the latest report's.
    let wait = w.one(TargetInput::SourceUnreachable { why: "gone".into() });
    assert!(matches!(wait, TargetEffect::Wait { .. }), "{wait:?}");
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
    w.one(TargetInput::Frozen {
        capture: source(104),
    });
    w.copied(104);
    assert_eq!(w.applied(30, Some(heir())), vec![]);
    assert_eq!(w.one(TargetInput::Finished), TargetEffect::QueryBarrier);
    assert_eq!(
        w.one(confirmed(Some(heir()))),
        TargetEffect::Serve { copy: next() }
    );
}

#[test]
fn an_heir_takes_a_copy_without_a_capture_back_behind_a_barrier() {
    for answer in [TargetInput::Installed, disk()] {
        let mut w = Worker::installing();
        assert_eq!(w.applied(30, Some(heir())), vec![]);
        assert!(matches!(
            w.one(answer),
            TargetEffect::Propose(Command::CancelHandoff { .. })
        ));
        assert_eq!(w.done(31), TargetEffect::QueryBarrier);
        assert_eq!(
            w.one(confirmed(Some(heir()))),
            TargetEffect::RollBack { copy: next() }
        );
        // The worker cannot roll back the empty log that the shard has created, and need not.
        assert!(matches!(w.one(disk()), TargetEffect::Wait { .. }));
        assert_eq!(w.one(TargetInput::Timer), TargetEffect::QueryBarrier);
        assert_eq!(
            w.one(confirmed(Some(Assignment {
                opened: true,
                ..heir()
            }))),
            TargetEffect::Serve { copy: next() }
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
        let mut w = Worker(TargetMove::resume_from_installed_copy(
            node("b"),
            found,
            RaftIndex(20),
            Some(&view(Some(20))),
        ));
        assert_eq!(
            w.one(TargetInput::Start),
            TargetEffect::Propose(Command::CancelHandoff {
                key: key(),
                handoff_id: HandoffId(20)
            })
        );
        w
    };
    start().begins_again(TargetInput::Proposed(ProposeOutcome::Unknown));
    // The flip did happen: the slot with the end state has since been corrupted, and this is the
    // only copy.
    let mut w = start();
    w.one(TargetInput::Proposed(ProposeOutcome::Unknown));
    assert_eq!(
        w.one(confirmed(Some(flipped()))),
        TargetEffect::Serve { copy: next() }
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
    let reset = w.one(TargetInput::Refreshed {
        manifest: decayed,
        write_bytes_per_s: 0,
    });
    assert_eq!(reset, TargetEffect::ResetStaging { decayed: vec![id] });
}
