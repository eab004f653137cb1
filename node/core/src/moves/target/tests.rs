//! Paths of the target's worker, one by one.

mod disk;
mod flip;
mod following;
mod preparation;
mod promote;
mod room;

use super::*;
use crate::ids::{HandoffId, PartitionIndex, TopicId};
use crate::manifest::SegmentId;
use crate::meta::{Command, MemberStatus, MoveTarget, Refusal};
use crate::moves::source::SourceRefusal;
use alloc::vec;

fn node(name: &str) -> NodeId {
    NodeId(name.into())
}

fn key() -> PartitionKey {
    PartitionKey {
        topic: TopicId(1),
        partition: PartitionIndex(0),
    }
}

fn view(handoff: Option<u64>) -> Assignment {
    Assignment {
        owner: node("a"),
        epoch: Epoch(4),
        target: Some(MoveTarget {
            node: node("b"),
            move_id: MoveId(10),
            handoff: handoff.map(HandoffId),
            manual: false,
        }),
        opened: true,
        ended: vec![],
        changed: RaftIndex(10),
        born: Epoch(1),
    }
}

fn next() -> CopyId {
    CopyId {
        key: key(),
        epoch: Epoch(5),
    }
}

fn segment(len: u64, digest: u32) -> SegmentState {
    SegmentState {
        id: SegmentId {
            base: Offset(0),
            epoch: Epoch(4),
        },
        durable_len: len,
        digest,
        end: Offset(len),
        sealed: false,
    }
}

/// A source whose single segment has `len` bytes; a byte is a record.
fn source(len: u64) -> Manifest {
    let only = segment(len, digest(len));
    Manifest {
        segments: if len == 0 { vec![] } else { vec![only] },
        hwm: Offset(len),
        frontier: Offset(len / 2),
        ..Manifest::default()
    }
}

fn digest(len: u64) -> u32 {
    u32::try_from(len % 97).expect("small") + 1
}

fn staged(len: u64) -> Vec<SegmentState> {
    if len == 0 {
        vec![]
    } else {
        vec![segment(len, digest(len))]
    }
}

struct Worker(InboundMoveMachine);

impl Worker {
    fn new() -> Self {
        Self(InboundMoveMachine::new(
            node("b"),
            key(),
            MoveId(10),
            RaftIndex(10),
            &view(None),
        ))
    }

    /// Steps the worker and returns its effects, without log events.
    fn give(&mut self, input: InboundMoveInput) -> Vec<InboundMoveEffect> {
        self.0
            .step(input)
            .into_iter()
            .filter(|e| !matches!(e, InboundMoveEffect::Log(_)))
            .collect()
    }

    fn one(&mut self, input: InboundMoveInput) -> InboundMoveEffect {
        let mut effects = self.give(input);
        assert_eq!(effects.len(), 1, "{effects:?}");
        effects.remove(0)
    }

    fn ready(&mut self, len: u64) -> InboundMoveEffect {
        self.one(InboundMoveInput::StagingReady {
            staged: staged(len),
            report: None,
        })
    }

    fn opened(&mut self, len: u64) -> InboundMoveEffect {
        self.one(InboundMoveInput::SourceOpened {
            manifest: source(len),
            write_bytes_per_s: 0,
        })
    }

    fn refreshed(&mut self, len: u64) -> InboundMoveEffect {
        self.one(InboundMoveInput::Refreshed {
            manifest: source(len),
            write_bytes_per_s: 0,
        })
    }

    fn copied(&mut self, len: u64) -> InboundMoveEffect {
        self.one(InboundMoveInput::Copied {
            staged: staged(len),
            bytes: 1 << 20,
            elapsed_us: 1_000,
        })
    }

    fn applied(&mut self, index: u64, assignment: Option<Assignment>) -> Vec<InboundMoveEffect> {
        self.give(InboundMoveInput::AssignmentApplied {
            index: RaftIndex(index),
            assignment,
        })
    }

    fn done(&mut self, index: u64) -> InboundMoveEffect {
        self.one(InboundMoveInput::Proposed(ProposeOutcome::Done {
            index: RaftIndex(index),
        }))
    }

    /// A worker whose staging is open.
    fn begun() -> Self {
        let mut w = Self::new();
        assert_eq!(
            w.one(InboundMoveInput::Start),
            InboundMoveEffect::CheckLocal
        );
        assert_eq!(
            w.one(InboundMoveInput::LocalClear),
            InboundMoveEffect::OpenStaging
        );
        assert_eq!(w.ready(0), InboundMoveEffect::OpenSource);
        w
    }

    /// Expects a rollback of a copy without a capture, even though its handoff may still stand.
    fn rolls_back(&mut self, cause: InboundMoveInput) -> InboundMoveEffect {
        assert_eq!(self.one(cause), InboundMoveEffect::QueryBarrier);
        assert_eq!(
            self.one(confirmed(Some(view(Some(20))))),
            InboundMoveEffect::RollBack { copy: next() }
        );
        self.one(InboundMoveInput::RolledBack)
    }

    /// Expects a rollback, and runs on until the source is asked again.
    fn begins_again(&mut self, cause: InboundMoveInput) {
        assert!(matches!(
            self.rolls_back(cause),
            InboundMoveEffect::Wait { .. }
        ));
        assert_eq!(
            self.one(InboundMoveInput::Timer),
            InboundMoveEffect::OpenStaging
        );
        assert_eq!(self.ready(104), InboundMoveEffect::OpenSource);
    }

    /// A worker that requests the rename, with 100 bytes copied. The source has 104 by the freeze.
    fn installing() -> Self {
        let mut w = Self::begun();
        assert!(matches!(
            w.opened(100),
            InboundMoveEffect::CopyRanges { .. }
        ));
        assert_eq!(w.copied(100), InboundMoveEffect::RefreshSource);
        assert!(matches!(
            w.refreshed(100),
            InboundMoveEffect::PrepareInstall { .. }
        ));
        let begin = w.one(InboundMoveInput::InstallPrepared { us: 0 });
        assert!(
            matches!(
                begin,
                InboundMoveEffect::Propose(Command::BeginHandoff { .. })
            ),
            "{begin:?}"
        );
        assert_eq!(w.done(20), InboundMoveEffect::Install { next: next() });
        w
    }

    /// A worker that requests the freeze.
    fn freezing() -> Self {
        let mut w = Self::installing();
        let freeze = w.one(InboundMoveInput::Installed);
        assert_eq!(
            freeze,
            InboundMoveEffect::FreezeSource {
                handoff_id: HandoffId(20)
            }
        );
        w
    }

    /// A worker that proposes the flip.
    fn flipping() -> Self {
        let mut w = Self::freezing();
        let drain = w.one(InboundMoveInput::Frozen {
            capture: source(104),
        });
        let InboundMoveEffect::CopyRanges {
            ranges,
            throttled,
            renew,
            ..
        } = drain
        else {
            panic!("{drain:?}")
        };
        assert_eq!((ranges[0].from, ranges[0].to), (100, 104));
        assert!(!throttled, "the drain is never throttled");
        assert_eq!(renew, Some(HandoffId(20)));

        let finish = w.copied(104);
        assert!(matches!(finish, InboundMoveEffect::FinishStaging { .. }));

        let flip = w.one(InboundMoveInput::Finished);
        assert_eq!(
            flip,
            InboundMoveEffect::Propose(Command::CompleteMove {
                key: key(),
                owner: node("a"),
                target: node("b"),
                move_id: MoveId(10),
                handoff_id: HandoffId(20),
                captured_end: Offset(104),
            })
        );
        w
    }
}

fn confirmed(assignment: Option<Assignment>) -> InboundMoveInput {
    InboundMoveInput::Barrier(Some(ConfirmedAssignment {
        assignment,
        owner: Some(OwnerLiveness {
            status: MemberStatus::Alive,
            deaths: DeathGeneration(0),
        }),
    }))
}

fn flipped() -> Assignment {
    Assignment {
        owner: node("b"),
        epoch: Epoch(5),
        target: None,
        opened: false,
        ended: vec![],
        changed: RaftIndex(21),
        born: Epoch(1),
    }
}

#[test]
fn a_move_that_waited_for_a_permit_asks_for_the_tail_again() {
    let mut w = Worker::begun();
    assert!(matches!(
        w.opened(100),
        InboundMoveEffect::CopyRanges { .. }
    ));
    assert_eq!(w.copied(100), InboundMoveEffect::RefreshSource);
    assert!(matches!(
        w.refreshed(100),
        InboundMoveEffect::PrepareInstall { .. }
    ));

    assert_eq!(
        w.one(InboundMoveInput::WaitedForPermit),
        InboundMoveEffect::RefreshSource
    );

    // A tail that grew during the wait is copied, and is no sign of a faster writer.
    let long = 100 + (64 << 20);
    let pass = w.refreshed(long);
    assert!(
        matches!(pass, InboundMoveEffect::CopyRanges { .. }),
        "{pass:?}"
    );
    assert_eq!(w.copied(long), InboundMoveEffect::RefreshSource);
    assert!(matches!(
        w.refreshed(long),
        InboundMoveEffect::PrepareInstall { .. }
    ));

    let begin = w.one(InboundMoveInput::InstallPrepared { us: 0 });
    assert!(
        matches!(
            begin,
            InboundMoveEffect::Propose(Command::BeginHandoff { .. })
        ),
        "{begin:?}"
    );
}

#[test]
fn a_move_goes_through() {
    let mut w = Worker::flipping();
    assert_eq!(w.done(21), InboundMoveEffect::Serve { copy: next() });
    assert_eq!(
        w.one(InboundMoveInput::Serving),
        InboundMoveEffect::CloseSource
    );
    assert_eq!(
        w.one(InboundMoveInput::SourceClosed),
        InboundMoveEffect::Done {
            outcome: MoveOutcome::Flipped
        }
    );
    assert!(w.0.has_ended());
}

#[test]
fn an_empty_partition_moves_without_a_pass() {
    let mut w = Worker::begun();
    assert!(matches!(
        w.opened(0),
        InboundMoveEffect::PrepareInstall { .. }
    ));
    w.one(InboundMoveInput::InstallPrepared { us: 0 });
    w.done(20);
    w.one(InboundMoveInput::Installed);
    let drain = w.one(InboundMoveInput::Frozen { capture: source(0) });
    assert!(matches!(drain, InboundMoveEffect::CopyRanges { ref ranges, .. } if ranges.is_empty()));
}

#[test]
fn an_old_copy_here_is_waited_for() {
    let mut w = Worker::new();
    w.one(InboundMoveInput::Start);
    let wait = w.one(InboundMoveInput::LocalOccupied { copy: next() });
    assert!(matches!(wait, InboundMoveEffect::Wait { .. }));
    assert_eq!(
        w.one(InboundMoveInput::Timer),
        InboundMoveEffect::CheckLocal
    );
}

#[test]
fn a_staged_prefix_counts_only_after_the_source_vouched_for_it() {
    let mut w = Worker::new();
    w.one(InboundMoveInput::Start);
    w.one(InboundMoveInput::LocalClear);
    w.ready(40);
    let check = w.opened(100);
    assert_eq!(
        check,
        InboundMoveEffect::CheckPrefixes { staged: staged(40) }
    );
    let aside = w.one(InboundMoveInput::PrefixesChecked { matching: vec![] });
    assert_eq!(aside, InboundMoveEffect::SetAside { decayed: vec![] });
    let copy = w.ready(0);
    assert!(
        matches!(copy, InboundMoveEffect::CopyRanges { ref ranges, .. } if ranges[0].from == 0)
    );
}

#[test]
fn a_prefix_that_matches_is_built_upon() {
    let mut w = Worker::new();
    w.one(InboundMoveInput::Start);
    w.one(InboundMoveInput::LocalClear);
    w.ready(40);
    w.opened(100);
    let copy = w.one(InboundMoveInput::PrefixesChecked {
        matching: vec![segment(0, 0).id],
    });
    assert!(
        matches!(copy, InboundMoveEffect::CopyRanges { ref ranges, .. } if ranges[0].from == 40)
    );
}

#[test]
fn a_source_that_does_not_answer_is_asked_for_ever_with_bounded_pauses() {
    let mut w = Worker::begun();
    let mut longest = 0;
    for _ in 0..200 {
        let wait = w.one(InboundMoveInput::SourceUnreachable { why: "x".into() });
        let InboundMoveEffect::Wait { ms } = wait else {
            panic!("{wait:?}")
        };
        assert!(ms >= longest);
        longest = ms;
        assert_eq!(
            w.one(InboundMoveInput::Timer),
            InboundMoveEffect::OpenSource
        );
    }
    assert_eq!(longest, MOVE_SOURCE_BACKOFF_MS.longest);
}

#[test]
fn a_broken_copy_goes_on_from_what_is_staged() {
    let mut w = Worker::begun();
    w.opened(100);
    let wait = w.one(InboundMoveInput::CopyFailed {
        staged: staged(60),
        why: "reset by peer".into(),
    });
    assert!(matches!(wait, InboundMoveEffect::Wait { .. }));
    w.one(InboundMoveInput::Timer);
    let copy = w.opened(100);
    assert!(
        matches!(copy, InboundMoveEffect::CopyRanges { ref ranges, .. } if ranges[0].from == 60)
    );
}

#[test]
fn a_digest_that_differs_after_a_pass_is_copied_anew_unfrozen() {
    let mut w = Worker::begun();
    w.opened(100);
    let reset = w.one(InboundMoveInput::Copied {
        staged: vec![segment(100, 77_777)],
        bytes: 100,
        elapsed_us: 1,
    });
    assert_eq!(reset, InboundMoveEffect::ResetStaging { decayed: vec![] });
}

#[test]
fn a_mismatch_in_the_freeze_cancels_and_never_promotes() {
    let mut w = Worker::freezing();
    w.one(InboundMoveInput::Frozen {
        capture: source(104),
    });
    w.copied(104);
    let cancel = w.one(InboundMoveInput::Mismatch { why: "x".into() });
    assert_eq!(
        cancel,
        InboundMoveEffect::Propose(Command::CancelHandoff {
            key: key(),
            handoff_id: HandoffId(20)
        })
    );
    w.begins_again(InboundMoveInput::Proposed(ProposeOutcome::Unknown));
    assert_eq!(
        w.opened(104),
        InboundMoveEffect::ResetStaging { decayed: vec![] }
    );
    assert!(matches!(w.ready(0), InboundMoveEffect::CopyRanges { .. }));
}

#[test]
fn a_lost_begin_is_looked_up_and_used() {
    let mut w = Worker::begun();
    w.opened(0);
    w.one(InboundMoveInput::InstallPrepared { us: 0 });
    let ask = w.one(InboundMoveInput::Proposed(ProposeOutcome::Unknown));
    assert_eq!(ask, InboundMoveEffect::QueryBarrier);
    w.one(confirmed(Some(view(Some(33)))));
    assert_eq!(
        w.one(InboundMoveInput::Installed),
        InboundMoveEffect::FreezeSource {
            handoff_id: HandoffId(33)
        }
    );
}

#[test]
fn a_begin_that_is_refused_goes_back_to_the_source_after_a_pause() {
    let mut w = Worker::begun();
    w.opened(0);
    w.one(InboundMoveInput::InstallPrepared { us: 0 });
    w.one(InboundMoveInput::Proposed(ProposeOutcome::Refused(
        Refusal::OwnerDead,
    )));
    let wait = w.one(confirmed(Some(view(None))));
    assert!(matches!(wait, InboundMoveEffect::Wait { .. }));
    assert_eq!(
        w.one(InboundMoveInput::Timer),
        InboundMoveEffect::OpenSource
    );
}

#[test]
fn a_freeze_that_comes_too_early_is_asked_again_but_not_for_ever() {
    let mut w = Worker::freezing();
    let mut asks = 0;
    loop {
        let early = InboundMoveInput::SourceRefused(SourceRefusal::NotYet {
            applied: RaftIndex(19),
        });
        match w.one(early) {
            InboundMoveEffect::Wait { .. } => asks += 1,
            InboundMoveEffect::Propose(Command::CancelHandoff { .. }) => break,
            other => panic!("{other:?}"),
        }
        assert!(matches!(
            w.one(InboundMoveInput::Timer),
            InboundMoveEffect::FreezeSource { .. }
        ));
        assert!(asks <= FREEZE_REQUEST_ATTEMPTS_MAX);
    }
    assert!(asks > 1);
}

#[test]
fn a_source_that_has_not_applied_the_move_is_an_error_only_after_retries() {
    let mut w = Worker::begun();
    let not_yet = || {
        InboundMoveInput::SourceRefused(SourceRefusal::NotYet {
            applied: RaftIndex(9),
        })
    };
    for _ in 0..UNLOGGED_SOURCE_REFUSALS_MAX {
        assert!(matches!(w.one(not_yet()), InboundMoveEffect::Wait { .. }));
        assert_eq!(w.0.progress().last_error, None);
        assert_eq!(
            w.one(InboundMoveInput::Timer),
            InboundMoveEffect::OpenSource
        );
    }
    assert!(matches!(w.one(not_yet()), InboundMoveEffect::Wait { .. }));
    let error = w.0.progress().last_error.expect("the error is shown");
    assert!(error.contains("up to 9"), "{error}");
}

#[test]
fn a_cancelled_handoff_stops_the_drain() {
    let mut w = Worker::freezing();
    w.one(InboundMoveInput::Frozen {
        capture: source(104),
    });
    assert_eq!(
        w.applied(20, Some(view(Some(20)))),
        vec![],
        "the handoff stands"
    );
    assert_eq!(
        w.applied(25, Some(view(None))),
        vec![InboundMoveEffect::Interrupt]
    );
    let cancel = w.one(InboundMoveInput::Interrupted);
    assert!(matches!(
        cancel,
        InboundMoveEffect::Propose(Command::CancelHandoff { .. })
    ));
}
