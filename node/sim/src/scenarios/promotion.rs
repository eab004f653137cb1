//! The hard cases of a forced promotion: what it must wait for, and what it must keep.

use crate::action::{Action, How, Left};
use crate::mutation::Mutation;
use crate::play::{At, Play, Scenario};

/// Steps in which a worker whose owner is dead gets to serve, if it promotes at all.
const STEPS_TO_SERVE: usize = 24;

fn restart_target(play: &mut Play) -> &mut Play {
    play.act(Action::Crash(1, Left::Nothing))
        .act(Action::Restart(1))
        .act(Action::Confirm(1))
}

fn promote(play: &mut Play) {
    play.go_on(1, STEPS_TO_SERVE);
    play.absent = Some(0);
}

pub(super) const REPORT_DURING_A_PASS: Scenario = Scenario {
    name: "the source reports more during a pass, and dies when that is copied",
    about: &[Mutation::PassReportIgnored],
    script: |play| {
        play.until(1, At::Pass).append(0).act(Action::Hear(1, 0));
        play.until(1, At::Refresh).die(0).go_on(1, STEPS_TO_SERVE);
    },
};

pub(super) const REPORT_BEFORE_THE_PREFIXES: Scenario = Scenario {
    name: "the source dies before it has checked the prefixes, and the target starts again",
    about: &[Mutation::PauseKeepsOldReport],
    script: |play| {
        std::sync::Arc::make_mut(&mut play.world.setup).segment = 1_000;
        play.until(1, At::Refresh).append(0);
        restart_target(play)
            .until(1, At::Open)
            .act(Action::Work(1, 0, How::Ok))
            .act(Action::Cut(0))
            .act(Action::Work(1, 0, How::Ok));
        restart_target(play).waited_out().go_on(1, STEPS_TO_SERVE);
    },
};

pub(super) const FOLLOWED_AND_SHOWN: Scenario = Scenario {
    name: "the source dies when one of its two last records was followed",
    about: &[
        Mutation::FollowedStayHidden,
        Mutation::NamedHwmRaisesGate,
        Mutation::SalvageFromReport,
    ],
    script: |play| {
        play.until(1, At::Refresh).append(0).append(0);
        promote(play.act(Action::Follow(1, 0)).die(0));
    },
};

pub(super) const FOLLOWED_THEN_ROLLED_BACK: Scenario = Scenario {
    name: "a record is followed after the preparation, and the source dies before the freeze",
    about: &[Mutation::RollbackDropsFollowed],
    script: |play| {
        play.until(1, At::Begin).append(0).act(Action::Follow(1, 0));
        promote(play.until(1, At::Freeze).die(0));
    },
};

pub(super) const FOLLOWED_THEN_RESTARTED: Scenario = Scenario {
    name: "a record is followed, the source dies, and the target starts again",
    about: &[Mutation::PauseWithoutSync],
    script: |play| {
        play.until(1, At::Refresh)
            .append(0)
            .act(Action::Follow(1, 0))
            .act(Action::Cut(0))
            .act(Action::Work(1, 0, How::Ok));
        promote(restart_target(play).waited_out());
    },
};

pub(super) const STEADY_WRITES: Scenario = Scenario {
    name: "every report has one more record, and the source dies during the handoff",
    about: &[Mutation::ReportedTailStays],
    script: |play| {
        std::sync::Arc::make_mut(&mut play.world.setup).allow.follow = false;
        play.until(1, At::Refresh).append(0);
        promote(play.until(1, At::Begin).append(0).die(0));
    },
};
