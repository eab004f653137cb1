//! Bytes that arrive beside the worker's operations.

use super::*;

impl Worker {
    /// A worker that asks for its first refresh of a busy partition, with 100 bytes copied.
    fn following() -> Self {
        let mut w = Self::begun();
        assert!(!w.0.is_following());
        w.one(InboundMoveInput::SourceOpened {
            manifest: source(100),
            write_bytes_per_s: 1 << 20,
        });
        assert!(w.0.is_following());
        assert_eq!(w.copied(110), InboundMoveEffect::RefreshSource);
        w
    }

    fn followed(&mut self, staged: Vec<SegmentState>) {
        assert!(self.0.is_following());
        assert_eq!(self.give(InboundMoveInput::Followed { staged }), []);
    }

    fn frozen_after_following(to: u64) -> Self {
        let mut w = Self::following();
        w.refreshed(110);
        w.one(InboundMoveInput::InstallPrepared { us: 0 });
        w.done(20);
        w.one(InboundMoveInput::Installed);
        w.followed(staged(to));
        w
    }
}

fn unreachable() -> InboundMoveInput {
    InboundMoveInput::SourceUnreachable { why: "cut".into() }
}

#[test]
fn bytes_ahead_of_a_refresh_are_kept_and_those_ahead_of_a_new_session_are_not() {
    let later = SegmentState {
        id: SegmentId {
            base: Offset(130),
            epoch: Epoch(4),
        },
        ..segment(10, 1)
    };
    for ahead in [staged(130), vec![segment(130, 7), later]] {
        let mut w = Worker::following();
        w.followed(ahead.clone());
        let next = w.refreshed(120);
        assert!(
            matches!(next, InboundMoveEffect::PrepareInstall { .. }),
            "{next:?}"
        );

        let mut w = Worker::following();
        w.followed(ahead);
        w.one(unreachable());
        assert!(!w.0.is_following());
        assert_eq!(
            w.one(InboundMoveInput::Timer),
            InboundMoveEffect::OpenSource
        );
        assert!(matches!(
            w.opened(120),
            InboundMoveEffect::ResetStaging { .. }
        ));
    }
}

#[test]
fn a_promotion_hides_what_was_followed_beyond_the_report_and_ends_the_following() {
    let mut w = Worker::following();
    let deaths = DeathGeneration(1);
    w.give(InboundMoveInput::OwnerDeadLongEnough { deaths });
    w.followed(staged(130));
    assert!(matches!(
        w.one(unreachable()),
        InboundMoveEffect::PrepareInstall { .. }
    ));
    assert!(!w.0.is_following());
    w.one(InboundMoveInput::InstallPrepared { us: 0 });
    let InboundMoveEffect::FinishStaging { capture, .. } = w.one(InboundMoveInput::Installed)
    else {
        panic!("no end state")
    };
    assert_eq!(
        (capture.hwm, capture.frontier, capture.fence),
        (Offset(100), Offset(50), Some((Offset(100), Offset(130))))
    );
}

#[test]
fn a_drain_asks_only_for_what_was_not_followed() {
    let mut w = Worker::frozen_after_following(125);
    let capture = source(130);
    let InboundMoveEffect::CopyRanges { ranges, .. } = w.one(InboundMoveInput::Frozen { capture })
    else {
        panic!("no drain")
    };
    assert_eq!((ranges.len(), ranges[0].from, ranges[0].to), (1, 125, 130));
    assert!(matches!(
        w.copied(130),
        InboundMoveEffect::FinishStaging { .. }
    ));
    assert!(!w.0.is_following());
}

#[test]
fn bytes_beyond_a_late_capture_cancel_the_handoff_and_not_the_copy() {
    let mut w = Worker::frozen_after_following(140);
    let capture = source(130);
    w.one(InboundMoveInput::Frozen { capture });
    let next = w.copied(140);
    assert!(
        matches!(
            next,
            InboundMoveEffect::Propose(Command::CancelHandoff { .. })
        ),
        "{next:?}"
    );
    assert!(!w.0.has_mismatch);
}

#[test]
fn a_named_hwm_outlasts_an_older_report_and_raises_the_salvage_point_but_not_the_frontier() {
    let mut w = Worker::following();
    w.followed(staged(130));
    let hwm = Offset(125);
    assert_eq!(w.give(InboundMoveInput::HwmNamed { hwm }), []);
    w.refreshed(120);
    w.one(InboundMoveInput::InstallPrepared { us: 0 });

    let deaths = DeathGeneration(1);
    w.give(InboundMoveInput::OwnerDeadLongEnough { deaths });
    w.one(InboundMoveInput::Proposed(ProposeOutcome::Unknown));
    w.one(confirmed(Some(view(None))));
    w.one(InboundMoveInput::InstallPrepared { us: 0 });
    let InboundMoveEffect::FinishStaging { capture, .. } = w.one(InboundMoveInput::Installed)
    else {
        panic!("no end state")
    };
    assert_eq!(
        (capture.hwm, capture.frontier, capture.fence),
        (hwm, Offset(60), Some((hwm, Offset(130))))
    );

    let flip = w.one(InboundMoveInput::Finished);
    let InboundMoveEffect::Propose(Command::ForcePromote { told_hwm, .. }) = flip else {
        panic!("{flip:?}")
    };
    assert_eq!(told_hwm, hwm);
}
