//! The promises that a waiting job can see broken, and which faults explain each.

use crate::history::{Excuse, PROMOTION, Span, Time, UNANSWERED};

#[derive(Clone, Copy, Debug)]
pub(crate) enum Breach {
    Lost,
    StoredTwice,
    AtAnotherOffset,
    CountedDespitePostpone,
    /// With the call that had cancelled it.
    BackAfterCancel(Span),
}

impl Breach {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Lost => "lost",
            Self::StoredTwice => "stored twice despite its id",
            Self::AtAnotherOffset => "at another offset",
            Self::CountedDespitePostpone => "counted despite its postpone",
            Self::BackAfterCancel(_) => "back after its cancel",
        }
    }

    /// Whether a fault before `seen` explains this. `destroyed` is about this very job, and the
    /// `events` are those of its partition.
    ///
    /// All waiting jobs are stored before the first fault, and a promotion needs them all. So it
    /// can lose their state, but neither a job nor its id.
    pub(crate) fn is_excused(
        self,
        seen: Time,
        destroyed: Option<Time>,
        events: &[&Excuse],
    ) -> bool {
        match self {
            // A repeat takes the place of a job that is gone.
            Self::Lost | Self::StoredTwice | Self::AtAnotherOffset => {
                destroyed.is_some_and(|at| at <= seen)
            }
            // A cancel has the exceptions of a purge.
            Self::BackAfterCancel(cancel) => events.iter().any(|event| {
                [PROMOTION, UNANSWERED].contains(&event.reason)
                    && event.event <= seen
                    && event.acks.overlaps(cancel)
            }),
            Self::CountedDespitePostpone => false,
        }
    }
}

#[test]
fn a_fault_excuses_only_what_it_can_cause() {
    let promotion = Excuse {
        reason: PROMOTION,
        key: (1, 0),
        node: "n1".into(),
        acks: Span(10, 30),
        event: 20,
    };

    for (breach, seen, by_promotion, by_damage) in [
        (Breach::Lost, 50, false, true),
        (Breach::Lost, 15, false, false),
        (Breach::StoredTwice, 50, false, true),
        (Breach::AtAnotherOffset, 50, false, true),
        (Breach::CountedDespitePostpone, 50, false, false),
        (Breach::BackAfterCancel(Span(11, 12)), 50, true, false),
        (Breach::BackAfterCancel(Span(11, 12)), 15, false, false),
        (Breach::BackAfterCancel(Span(1, 2)), 50, false, false),
        (Breach::BackAfterCancel(Span(40, 41)), 50, false, false),
    ] {
        assert_eq!(
            breach.is_excused(seen, None, &[&promotion]),
            by_promotion,
            "{breach:?}"
        );
        assert_eq!(
            breach.is_excused(seen, Some(20), &[]),
            by_damage,
            "{breach:?}"
        );
    }
}
