//! The hard cases of a source that is given up while its target has a part of its log.

use crate::action::{Action, Left, Span};
use crate::mutation::Mutation;
use crate::play::{At, Play, Scenario};

/// Node 1 stages the acked records, and one that the source has not shown.
fn stage_hidden_record(play: &mut Play) -> &mut Play {
    play.act(Action::Produce(0, 0))
        .act(Action::Written(0, 0))
        .until(1, At::Begin)
}

fn give_source_up(play: &mut Play) -> &mut Play {
    play.act(Action::Cut(0))
        .act(Action::Advance(Span::Ttl))
        .act(Action::Advance(Span::Ttl))
        .act(Action::GiveUp(0))
}

pub(super) const GIVEN_UP: Scenario = Scenario {
    name: "the source is given up during its move",
    about: &[Mutation::JanitorBeforeSalvage, Mutation::RescuePassesHwm],
    script: |play| {
        give_source_up(stage_hidden_record(play))
            .apply(1)
            .go_on(1, 4)
            .act(Action::Sweep(1, 0));
    },
};

pub(super) const GIVEN_UP_AND_MOVED_AGAIN: Scenario = Scenario {
    name: "the source is given up, and the target restarts into a new move",
    about: &[Mutation::AdoptionBeforeSalvage],
    script: |play| {
        // While the target drains, the third node is the only heir.
        give_source_up(stage_hidden_record(play).act(Action::Drain(1)));
        play.act(Action::Drain(1)).act(Action::MoveTo(0, 1));
        play.act(Action::Crash(1, Left::Nothing))
            .act(Action::Restart(1))
            .act(Action::Confirm(1));
        play.apply(1).until(1, At::Open);
    },
};

pub(super) const GIVEN_UP_BEFORE_THE_PREFIXES: Scenario = Scenario {
    name: "the source is given up before a second move has verified its staging",
    about: &[Mutation::RescueTakesUnverified],
    script: |play| {
        stage_hidden_record(play)
            .act(Action::MoveTo(0, 2))
            .act(Action::MoveTo(0, 1));
        play.apply(1).until(1, At::Open);
        give_source_up(play)
            .apply(1)
            .go_on(1, 4)
            .act(Action::Sweep(1, 0));
    },
};
