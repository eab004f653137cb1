//! The hard cases of a target that follows the log.

use crate::action::{Action, How, Left};
use crate::mutation::Mutation;
use crate::play::{At, Scenario};

pub(super) const LOST_APPEND: Scenario = Scenario {
    name: "the source loses an append in flight while it is followed",
    about: &[Mutation::FollowsUnsynced],
    script: |play| {
        play.until(1, At::Refresh)
            .act(Action::Produce(0, 0))
            .may(Action::Follow(1, 0))
            .act(Action::Crash(0, Left::Nothing))
            .waited_out();
        play.until(1, At::Flip).act(Action::Work(1, 0, How::Ok));
    },
};

pub(super) const AROUND_THE_RENAME: Scenario = Scenario {
    name: "records are followed before and after the rename",
    about: &[Mutation::FollowedNotSynced],
    script: |play| {
        for at in [At::Begin, At::Freeze] {
            play.until(1, at).append(0).act(Action::Follow(1, 0));
        }
        play.until(1, At::Flip).act(Action::Work(1, 0, How::Ok));
    },
};

pub(super) const AHEAD_OF_THE_REPORT: Scenario = Scenario {
    name: "the source dies when the copy is ahead of its high-watermark",
    about: &[
        Mutation::PromotionShowsFollowed,
        Mutation::StreamNamesHidden,
    ],
    script: |play| {
        play.until(1, At::Refresh)
            .act(Action::Produce(0, 0))
            .act(Action::Written(0, 0))
            .act(Action::Follow(1, 0))
            .die(0);
        play.until(1, At::Flip).act(Action::Work(1, 0, How::Ok));
    },
};

pub(super) const DURING_A_PROMOTION: Scenario = Scenario {
    name: "a dead owner's last record could be followed during its promotion",
    about: &[Mutation::FollowsIntoPromotion],
    script: |play| {
        play.until(1, At::Begin)
            .append(0)
            .act(Action::Mute(0))
            .waited_out();
        play.until(1, At::Install)
            .may(Action::Follow(1, 0))
            .act(Action::Crash(0, Left::All));
        play.absent = Some(0);
    },
};
