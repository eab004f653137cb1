//! The hard cases by name.
//!
//! Invariants: with every rule on each of them keeps every promise to its end; each
//! rule that one is about is needed in it.

mod following;
mod promotion;
mod rescue;

use crate::action::{Action, How, Left, Span};
use crate::mutation::Mutation;
use crate::play::{At, Play, Scenario};

/// All of them.
pub const ALL: &[Scenario] = &[
    Scenario {
        name: "half a batch arrives, then a sibling takes the rest",
        about: &[Mutation::CursorAheadOfChild, Mutation::OriginWithoutHome],
        script: |play| {
            for _ in 0..8 {
                play.append(0)
                    .append(0)
                    .append(0)
                    .act(Action::Feed(0, 0, 0, How::Half))
                    .act(Action::Feed(0, 0, 0, How::Fail));
            }
        },
    },
    Scenario {
        name: "half a batch arrives, then the child grows",
        about: &[Mutation::OriginWithoutCount],
        script: |play| {
            for _ in 0..9 {
                play.append(0).append(0).append(0);
            }
            for _ in 0..9 {
                play.act(Action::Feed(0, 0, 0, How::Half))
                    .act(Action::GrowChildren)
                    .act(Action::Feed(0, 0, 0, How::Ok));
            }
        },
    },
    Scenario {
        name: "the owner applies an attach late",
        about: &[Mutation::BeginsWhenApplied, Mutation::DelayFromAttach],
        script: |play| {
            play.act(Action::Advance(Span::Lease))
                .attach_again(How::Ok)
                .append(0);
        },
    },
    Scenario {
        name: "the owner is cut off at an attach and goes on appending",
        about: &[Mutation::SilentOwnerBeginsAtTail],
        script: |play| {
            play.act(Action::Cut(0)).attach_again(How::Ok).append(0);
        },
    },
    Scenario {
        name: "a promotion cuts the log below a child's beginning",
        about: &[Mutation::BeginningNotCut],
        script: |play| {
            play.until(1, At::Refresh)
                .append(0)
                .attach_again(How::Ok)
                .die(0);
            play.until(1, At::Serve)
                .act(Action::Work(1, 0, How::Ok))
                .append(1)
                .act(Action::Crash(1, Left::Nothing));
        },
    },
    Scenario {
        name: "a promotion overtakes an attach",
        about: &[Mutation::TailOfOtherEpoch],
        script: |play| {
            play.until(1, At::Refresh)
                .append(0)
                .attach_again(How::Late)
                .die(0);
            play.until(1, At::Serve)
                .act(Action::Work(1, 0, How::Ok))
                .act(Action::Commit(0))
                .append(1);
        },
    },
    Scenario {
        name: "a promotion reuses offsets that a child has seen",
        about: &[Mutation::OneStreamForEver],
        script: |play| {
            play.act(Action::Feed(0, 0, 0, How::Ok))
                .until(1, At::Refresh);
            play.append(0)
                .append(0)
                .append(0)
                .act(Action::Feed(0, 0, 0, How::Ok))
                .die(0);
            play.until(1, At::Serve)
                .act(Action::Work(1, 0, How::Ok))
                .append(1)
                .append(1);
        },
    },
    Scenario {
        name: "retention comes before a delay is over",
        about: &[Mutation::RetentionPassesCursors],
        script: |play| {
            std::sync::Arc::make_mut(&mut play.world.setup).segment = 1;
            play.append(0).may(Action::Expire(0, 0));
        },
    },
    Scenario {
        name: "an owner is given up with acked records that its children lack",
        about: &[Mutation::SalvageSkipsAcked],
        script: |play| {
            play.act(Action::Deliver(0, 0))
                .act(Action::AckLease(0, 0))
                .act(Action::Crash(0, Left::All))
                .waited_out()
                .act(Action::GiveUp(0));
        },
    },
    Scenario {
        name: "acks behind stuck records move with the partition",
        about: &[Mutation::AckedRangesJoined, Mutation::AckedRangesStay],
        script: |play| {
            for stuck in 1..=2 {
                play.append(0).act(Action::Deliver(0, 0));
                play.append(0).act(Action::Deliver(0, 0));
                play.act(Action::AckLease(0, stuck));
            }
            play.until(1, At::Serve).act(Action::Work(1, 0, How::Ok));
        },
    },
    Scenario {
        name: "a lease and a retry move there and back, and an answer is lost",
        about: &[
            Mutation::ServesAfterHandover,
            Mutation::UncertainDelivered,
            Mutation::UncertainLeasesStale,
            Mutation::LostAnswerNotRepeated,
        ],
        script: |play| {
            play.append(0).append(0).until(1, At::Flip);
            play.act(Action::Deliver(0, 0))
                .act(Action::Deliver(0, 0))
                .act(Action::Nack(0, 0));
            play.until(1, At::Serve).act(Action::Work(1, 0, How::Ok));
            play.act(Action::TakeOver(1, 0, How::NoReply))
                .act(Action::TakeOver(1, 0, How::Ok));
            play.may(Action::TakeOver(1, 0, How::Ok))
                .act(Action::Deliver(1, 0))
                .apply(0);
            play.may(Action::Salvage(0, 0))
                .act(Action::Reclaim(0, 0, How::Ok))
                .go_on(1, 2);
            play.act(Action::MoveTo(0, 0))
                .apply(0)
                .apply(1)
                .until(0, At::Serve)
                .act(Action::Work(0, 0, How::Ok));
            play.act(Action::TakeOver(0, 0, How::Ok))
                .may(Action::TakeOver(0, 0, How::Ok));
            play.act(Action::AckLease(0, 0)).act(Action::AckLease(0, 0));
            let is_mutated = play.world.setup.mutation.is_some();
            assert!(is_mutated || play.world.ghost.consumed.len() == 2);
        },
    },
    Scenario {
        name: "leases and retries outlast an orderly stop",
        about: &[
            Mutation::SavesOneUpdate,
            Mutation::NoGrace,
            Mutation::WaitingCountsAsLease,
        ],
        script: |play| {
            play.append(0)
                .append(0)
                .act(Action::Deliver(0, 0))
                .act(Action::Nack(0, 0));
            play.act(Action::Deliver(0, 0)).act(Action::Deliver(0, 0));
            play.act(Action::Crash(0, Left::All))
                .act(Action::Advance(Span::Second));
            play.act(Action::Restart(0)).act(Action::Confirm(0));
        },
    },
    Scenario {
        name: "flip committed, its reply lost",
        about: &[Mutation::UnknownIsRejected],
        script: |play| {
            play.until(1, At::Flip)
                .act(Action::Work(1, 0, How::NoReply));
            if play.world.setup.mutation.is_some() {
                play.until(1, At::RollBack).act(Action::Work(1, 0, How::Ok));
            }
            play.apply(0);
        },
    },
    Scenario {
        name: "installed, the flip under way, and the target starts again",
        about: &[Mutation::R3],
        script: |play| {
            play.until(1, At::Flip).act(Action::Work(1, 0, How::Late));
            play.act(Action::Crash(1, Left::Nothing))
                .act(Action::Restart(1))
                .act(Action::Confirm(1));
            if play.can(Action::Reclaim(1, 0, How::Ok)) {
                play.act(Action::Reclaim(1, 0, How::Ok));
            }
            play.act(Action::Commit(0));
        },
    },
    Scenario {
        name: "renamed, not frozen yet, and the target starts again",
        about: &[Mutation::R15],
        script: |play| {
            play.until(1, At::Freeze)
                .append(0)
                .act(Action::Crash(1, Left::Nothing))
                .act(Action::Restart(1))
                .act(Action::Confirm(1));
            play.until(1, At::Flip).act(Action::Work(1, 0, How::Ok));
            if play.world.may_append(0, 0) {
                play.append(0);
            }
        },
    },
    Scenario {
        name: "the tail that comes with the capture is damaged",
        about: &[Mutation::TailNotVerified],
        script: |play| {
            play.until(1, At::Freeze).append(0);
            play.until(1, At::Drain)
                .act(Action::Work(1, 0, How::Corrupt));
            play.until(1, At::Flip).act(Action::Work(1, 0, How::Ok));
        },
    },
    Scenario {
        name: "the sync of the tail fails",
        about: &[Mutation::FlipBeforeSync],
        script: |play| {
            play.until(1, At::Freeze).append(0);
            play.until(1, At::Finish).act(Action::Work(1, 0, How::Half));
            play.until(1, At::Flip).act(Action::Work(1, 0, How::Ok));
        },
    },
    Scenario {
        name: "the power fails when the mark is on the disk and the tail is not",
        about: &[Mutation::R16],
        script: |play| {
            play.until(1, At::Freeze).append(0);
            play.until(1, At::Finish)
                .act(Action::Work(1, 0, How::Half))
                .act(Action::Crash(1, Left::Nothing))
                .act(Action::Restart(1))
                .act(Action::Confirm(1));
            play.until(1, At::Flip).act(Action::Work(1, 0, How::Ok));
        },
    },
    following::LOST_APPEND,
    following::AROUND_THE_RENAME,
    following::AHEAD_OF_THE_REPORT,
    following::DURING_A_PROMOTION,
    promotion::REPORT_DURING_A_PASS,
    promotion::REPORT_BEFORE_THE_PREFIXES,
    promotion::FOLLOWED_AND_SHOWN,
    promotion::FOLLOWED_THEN_ROLLED_BACK,
    promotion::FOLLOWED_THEN_RESTARTED,
    promotion::STEADY_WRITES,
    rescue::GIVEN_UP,
    rescue::GIVEN_UP_AND_MOVED_AGAIN,
    rescue::GIVEN_UP_BEFORE_THE_PREFIXES,
    Scenario {
        name: "the target becomes the heir before it writes the end state",
        about: &[Mutation::HeirOpensUncaptured],
        script: |play| {
            play.until(1, At::Finish)
                .act(Action::Drain(2))
                .die(0)
                .act(Action::GiveUp(0))
                .apply(1)
                .may(Action::Mark(1, 0, How::Ok));
            if play.world.may_append(1, 0) {
                play.append(1);
            }
            play.act(Action::Work(1, 0, How::Ok));
        },
    },
    Scenario {
        name: "an append in flight while the owner is promoted over",
        about: &[Mutation::NoLeaseBeforeAck, Mutation::R8],
        script: |play| {
            play.until(1, At::Refresh).act(Action::Produce(0, 0)).die(0);
            play.until(1, At::Flip).act(Action::Work(1, 0, How::Ok));
            play.act(Action::Ack(0, 0));
        },
    },
    Scenario {
        name: "the copy does not reach what the dead owner had told",
        about: &[Mutation::PromoteWithoutGate],
        script: |play| {
            play.append(0);
            play.until(1, At::Pass);
            play.die(0);
            if play.world.setup.mutation.is_some() {
                play.until(1, At::Flip).act(Action::Work(1, 0, How::Ok));
                play.until(1, At::Serve).act(Action::Work(1, 0, How::Ok));
            }
        },
    },
    Scenario {
        name: "moved back, and the deletion of the first copy comes again",
        about: &[Mutation::R2],
        script: |play| {
            play.until(1, At::Serve).act(Action::Work(1, 0, How::Ok));
            play.apply(0)
                .act(Action::Salvage(0, 0))
                .act(Action::Reclaim(0, 0, How::Ok));
            play.act(Action::MoveTo(0, 0)).apply(0).apply(1);
            play.until(0, At::Serve).act(Action::DeleteAgain(0, 0));
        },
    },
    Scenario {
        name: "moved back before the old copy's own records are saved",
        about: &[Mutation::R1],
        script: |play| {
            play.until(1, At::Refresh).append(0).die(0);
            play.until(1, At::Serve).act(Action::Work(1, 0, How::Ok));
            play.act(Action::Heal(0)).act(Action::Advance(Span::Lease));
            if play.can(Action::MoveTo(0, 0)) {
                play.act(Action::MoveTo(0, 0));
            }
            play.apply(0).apply(1);
            if play.world.setup.mutation.is_some() {
                play.until(0, At::Flip).act(Action::Work(0, 0, How::Ok));
            }
        },
    },
    Scenario {
        name: "a late promotion of an earlier death",
        about: &[Mutation::R6],
        script: |play| {
            play.until(1, At::Refresh).die(0);
            play.until(1, At::Flip).act(Action::Work(1, 0, How::Late));
            play.act(Action::Heal(0))
                .act(Action::Advance(Span::Lease))
                .apply(0)
                .apply(1);
            play.until(1, At::RollBack).act(Action::Work(1, 0, How::Ok));
            play.append(0);
            play.die(0).act(Action::Commit(0));
        },
    },
    Scenario {
        name: "promoted over twice: both old owners come back",
        about: &[Mutation::R7],
        script: |play| {
            play.until(1, At::Refresh).append(0).die(0);
            play.until(1, At::Serve).act(Action::Work(1, 0, How::Ok));
            play.act(Action::Heal(0)).act(Action::Advance(Span::Lease));
            play.act(Action::MoveTo(0, 2)).apply(1).apply(2);
            play.act(Action::Advance(Span::Second));
            play.until(2, At::Refresh).append(1).die(1);
            play.until(2, At::Serve).act(Action::Work(2, 0, How::Ok));
        },
    },
    Scenario {
        name: "a record that is acked after it was copied as hidden, then a promotion",
        about: &[Mutation::R9],
        script: |play| {
            play.act(Action::Produce(0, 0)).act(Action::Written(0, 0));
            play.until(1, At::Refresh).act(Action::Ack(0, 0));
            play.die(0);
            play.until(1, At::Flip).act(Action::Work(1, 0, How::Ok));
        },
    },
    Scenario {
        name: "a hidden tail is moved and stays hidden",
        about: &[],
        script: |play| {
            play.act(Action::Produce(0, 0)).act(Action::Written(0, 0));
            play.until(1, At::Refresh).die(0);
            play.until(1, At::Serve).act(Action::Work(1, 0, How::Ok));
            play.act(Action::MoveTo(0, 2)).apply(1).apply(2);
            play.until(2, At::Serve).act(Action::Work(2, 0, How::Ok));
            play.apply(1).act(Action::Salvage(1, 0));
            play.absent = Some(0);
        },
    },
    Scenario {
        name: "a sync fails before the freeze, and the log recovers before the flip",
        about: &[Mutation::CaptureOfFailedLog],
        script: |play| {
            play.act(Action::Produce(0, 0)).act(Action::SyncFails(0, 0));
            play.until(1, At::Freeze).apply(0);
            play.act(Action::Work(1, 0, How::Ok));
            if play.world.setup.mutation.is_some() {
                play.until(1, At::Flip);
            }
            play.act(Action::Reopen(0, 0));
            play.act(Action::Deliver(0, 0)).act(Action::Deliver(0, 0));
            play.until(1, At::Serve).act(Action::Work(1, 0, How::Ok));
            // An append shows the records that the copy has hidden.
            play.append(1);
        },
    },
    Scenario {
        name: "an old owner that lags gets a heartbeat's answer",
        about: &[Mutation::R10],
        script: |play| {
            play.until(1, At::Refresh).die(0);
            play.until(1, At::Flip).act(Action::Work(1, 0, How::Ok));
            play.act(Action::Heal(0)).act(Action::Advance(Span::Lease));
            if play.world.may_append(0, 0) {
                play.append(0);
            }
        },
    },
    Scenario {
        name: "a dead node's heartbeat is answered before its revival",
        about: &[Mutation::R11],
        script: |play| {
            play.until(1, At::Refresh).die(0);
            play.until(1, At::Flip).act(Action::Work(1, 0, How::Late));
            play.act(Action::Heal(0)).apply(0);
            play.act(Action::Beat(0, 2, How::Late));
            if play.world.may_append(0, 0) {
                play.act(Action::Produce(0, 0))
                    .act(Action::Commit(0))
                    .act(Action::Ack(0, 0));
            }
        },
    },
    Scenario {
        name: "told in an earlier move, the owner dies before this one reaches it",
        about: &[Mutation::R12],
        script: |play| {
            play.until(1, At::Refresh)
                .act(Action::CancelMove(0))
                .apply(0)
                .apply(1);
            play.act(Action::Work(1, 0, How::Lost));
            if play.can(Action::Work(1, 0, How::Ok)) {
                play.act(Action::Work(1, 0, How::Ok));
            }
            play.act(Action::Cut(0)).act(Action::MoveTo(0, 1)).apply(1);
            play.until(1, At::Open).waited_out();
            if play.world.setup.mutation.is_some() {
                play.until(1, At::Flip).act(Action::Work(1, 0, How::Ok));
            }
            play.append(0);
        },
    },
    Scenario {
        name: "an owner that forgot its session is promoted over",
        about: &[Mutation::R13],
        script: |play| {
            play.until(1, At::Refresh)
                .act(Action::Crash(0, Left::Nothing))
                .act(Action::Restart(0));
            play.act(Action::Confirm(0)).apply(0).apply(1).die(0);
            play.until(1, At::Flip).act(Action::Work(1, 0, How::Ok));
            if play.world.may_append(0, 0) {
                play.append(0);
            }
        },
    },
    Scenario {
        name: "another target while the owner is dead",
        about: &[Mutation::R14],
        script: |play| {
            play.until(1, At::Refresh).act(Action::Cut(0));
            play.act(Action::Advance(Span::Ttl))
                .act(Action::Advance(Span::Ttl));
            play.act(Action::MoveTo(0, 2)).apply(1).apply(2);
            play.absent = Some(0);
        },
    },
    Scenario {
        name: "staged in another history",
        about: &[Mutation::R4],
        script: |play| {
            // Node 1 stages a hidden record that the promotion of node 2 does not have.
            play.act(Action::MoveTo(0, 2)).apply(0).apply(1).apply(2);
            play.until(2, At::Refresh);
            play.act(Action::Produce(0, 0)).act(Action::Written(0, 0));
            play.act(Action::MoveTo(0, 1)).apply(0).apply(1).apply(2);
            play.until(1, At::Refresh);
            play.act(Action::MoveTo(0, 2)).apply(0).apply(1).apply(2);
            play.until(2, At::Pass).die(0);
            play.until(2, At::Serve)
                .act(Action::Work(2, 0, How::Ok))
                .append(2);
            play.act(Action::MoveTo(0, 1)).apply(1).apply(2);
            play.until(1, At::Flip).act(Action::Work(1, 0, How::Ok));
        },
    },
    Scenario {
        name: "the leader is the owner and is cut off",
        about: &[Mutation::DeposedLeaderAnswers],
        script: |play| {
            play.act(Action::Elect(0))
                .apply(1)
                .apply(2)
                .act(Action::StepDown(2));
            play.until(1, At::Refresh)
                .act(Action::Cut(0))
                .act(Action::Elect(2));
            play.apply(1).apply(2).waited_out();
            play.act(Action::Beat(0, 0, How::Ok));
            play.until(1, At::Flip).act(Action::Work(1, 0, How::Ok));
            if play.world.may_append(0, 0) {
                play.append(0);
            }
        },
    },
];

/// Plays one; what it broke.
pub fn play(
    scenario: &Scenario,
    mutation: Option<Mutation>,
) -> (Option<crate::check::Violation>, usize) {
    let setup = crate::setup::Setup {
        mutation,
        ..crate::play::stage()
    };
    let mut play = Play::new(setup);
    (scenario.script)(&mut play);
    let (violation, _, actions) = play.end();
    (violation, actions.len())
}
