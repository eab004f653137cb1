//! Where each mutation is looked for: a model that is explored, or walks by seed.
//!
//! What this file keeps true: every mutation has its place here, and the check that is expected to
//! notice it; the same place without the mutation breaks nothing.

use crate::check::Check;
use crate::dedup;
use crate::deleting;
use crate::due;
use crate::explore::{Limits, explore};
use crate::jobs;
use crate::models;
use crate::mutation::Mutation;
use crate::ordered;
use crate::orders;
use crate::scenarios;
use crate::search::Found;
use crate::setup::Setup;

/// How to look.
#[derive(Clone, Debug)]
pub enum Lab {
    /// Explore at most so many states.
    Explore(Box<Setup>, usize),
    /// Explore the model of delivery state that has this name.
    Jobs(&'static str),
    /// Explore the model of due times that has this name.
    Due(&'static str),
    /// Explore the model of dedup ids that has this name.
    Dedup(&'static str),
    /// Explore the model of an ordered topic that has this name.
    Ordered(&'static str),
    /// Explore the model of purge and pause that has this name.
    Orders(&'static str),
    /// Explore the model of deletions that has this name.
    Deleting(&'static str),
    /// Play every scenario that is about it.
    Play,
}

/// A mutation that was noticed.
#[derive(Clone, Debug)]
pub struct Caught {
    /// By which check.
    pub check: Check,
    /// What it said.
    pub what: String,
    /// Where.
    pub place: String,
    /// Actions that lead there.
    pub actions: usize,
}

/// Where a mutation is looked for.
#[must_use]
pub fn lab(mutation: Mutation) -> Lab {
    match mutation {
        Mutation::FlipWithoutHandoffId
        | Mutation::ResumeOnTtl
        | Mutation::NoSettle
        | Mutation::ReclaimOnLocalView
        | Mutation::ForgetFreeze
        | Mutation::R5 => Lab::Explore(Box::new(models::complete(1, 1)), 600_000),
        Mutation::CursorsStay | Mutation::CursorsBeginAgain => {
            Lab::Explore(Box::new(models::fed_complete(0, 1)), 200_000)
        }
        Mutation::UnlistedIsDone
        | Mutation::NoGrace
        | Mutation::NoncesRepeat
        | Mutation::AckWithAnyNonce
        | Mutation::WaitingCountsAsLease => Lab::Jobs("restarts"),
        Mutation::JournalNotCut | Mutation::JournalCutInMemory => Lab::Jobs("torn tails"),
        Mutation::SavesOneUpdate => Lab::Jobs("long saves"),
        Mutation::ServesAfterHandover
        | Mutation::UncertainDelivered
        | Mutation::UncertainLeasesStale => Lab::Jobs("there and back"),
        Mutation::LostAnswerNotRepeated | Mutation::LateAnswerApplied => Lab::Jobs("calls"),
        Mutation::StandbyNotCut => Lab::Jobs("failures"),
        Mutation::StandbyOfOtherSession => Lab::Jobs("sessions"),
        Mutation::DueOnlyInTable | Mutation::ScheduledIsDone | Mutation::NotDueWaitsAsRetry => {
            Lab::Due("restarts")
        }
        Mutation::DoubtedClockReleases | Mutation::TableIgnoresClock => Lab::Due("doubts"),
        Mutation::SalvageLosesDueTime | Mutation::ChildLosesDueTime => Lab::Due("copies"),
        Mutation::RepeatAnsweredEarly | Mutation::FailedIdStays => Lab::Dedup("failed writes"),
        Mutation::WindowEndsAtArrival | Mutation::IdsNotReadAgain => Lab::Dedup("late arrivals"),
        Mutation::HiddenIdsCount => Lab::Dedup("promotions"),
        Mutation::IdTakesSibling => Lab::Dedup("moves"),
        Mutation::IdsNotKept => Lab::Dedup("trims"),
        Mutation::OrderedTakesWal
        | Mutation::OrderedTakesSibling
        | Mutation::FreshBeforeHandover => Lab::Ordered("freezes"),
        Mutation::RestoredJobGoesFirst => Lab::Ordered("a delay behind its key"),
        Mutation::DeadLetterKeepsKey => Lab::Ordered("dead letters"),
        Mutation::IndexStopsAtWaitingKey | Mutation::RunIsSplit | Mutation::FollowersStartAnew => {
            Lab::Ordered("restarts")
        }
        Mutation::PurgeSkipsWals
        | Mutation::PurgeMissesReroute
        | Mutation::PurgeToPresentEnd
        | Mutation::PurgeNotSaved => Lab::Orders("reroutes"),
        Mutation::PurgeKeepsOwners
        | Mutation::PurgeBeforeHandover
        | Mutation::PurgeAfterHandover => Lab::Orders("moves"),
        Mutation::PurgeInAnyEpoch => Lab::Orders("promotions"),
        Mutation::PurgeBeforeSalvage => Lab::Orders("salvages"),
        Mutation::PurgeWithoutCheckpoint => Lab::Orders("crashes of the WAL"),
        Mutation::PauseSkipsReads | Mutation::PauseBeforeHandover => Lab::Orders("pauses"),
        Mutation::DeletionWithoutBarrier => Lab::Deleting("delete_acked"),
        Mutation::EndReadAfterBarrier
        | Mutation::DeletionIgnoresChildren
        | Mutation::DeletionIgnoresAcks => Lab::Deleting("children"),
        Mutation::PromoteWithoutGate
        | Mutation::CursorAheadOfChild
        | Mutation::BeginsWhenApplied
        | Mutation::SilentOwnerBeginsAtTail
        | Mutation::BeginningNotCut
        | Mutation::TailOfOtherEpoch
        | Mutation::OneStreamForEver
        | Mutation::OriginWithoutHome
        | Mutation::OriginWithoutCount
        | Mutation::DelayFromAttach
        | Mutation::RetentionPassesCursors
        | Mutation::SalvageSkipsAcked
        | Mutation::AckedRangesJoined
        | Mutation::AckedRangesStay
        | Mutation::UnknownIsRejected
        | Mutation::R3
        | Mutation::DeposedLeaderAnswers
        | Mutation::NoLeaseBeforeAck
        | Mutation::R1
        | Mutation::R2
        | Mutation::R4
        | Mutation::R6
        | Mutation::R7
        | Mutation::R8
        | Mutation::R9
        | Mutation::R10
        | Mutation::R11
        | Mutation::R12
        | Mutation::R13
        | Mutation::R14
        | Mutation::R15
        | Mutation::R16
        | Mutation::HeirOpensUncaptured => Lab::Play,
    }
}

fn caught<Step>(found: Found<Step>, kind: &str, name: &str) -> Option<Caught> {
    let (violation, steps) = found.err()?;
    Some(Caught {
        check: violation.check,
        what: violation.what,
        place: format!("{kind}, {name}"),
        actions: steps.len(),
    })
}

/// Looks for it.
#[must_use]
pub fn catch(mutation: Mutation) -> Option<Caught> {
    match lab(mutation) {
        Lab::Explore(setup, states) => {
            let setup = setup.without(mutation);
            let found = explore(&setup, Limits { states, sample: 16 });
            let (violation, actions) = found.failure?;
            Some(Caught {
                check: violation.check,
                what: violation.what,
                place: format!("model {}, {} states", setup.name, found.states),
                actions: actions.len(),
            })
        }
        Lab::Jobs(name) => {
            let setup = jobs::MODELS.iter().find(|setup| setup.0 == name)?;
            caught(jobs::explore(*setup, Some(mutation)), "jobs", name)
        }
        Lab::Due(name) => {
            let setup = due::MODELS.iter().find(|setup| setup.0 == name)?;
            caught(due::explore(*setup, Some(mutation)), "due times", name)
        }
        Lab::Dedup(name) => {
            let setup = dedup::MODELS.iter().find(|setup| setup.0 == name)?;
            caught(dedup::explore(*setup, Some(mutation)), "dedup ids", name)
        }
        Lab::Ordered(name) => {
            let setup = ordered::MODELS.iter().find(|setup| setup.0 == name)?;
            caught(
                ordered::explore(*setup, Some(mutation)),
                "ordered keys",
                name,
            )
        }
        Lab::Orders(name) => {
            let setup = orders::MODELS.iter().find(|setup| setup.0 == name)?;
            caught(orders::explore(*setup, Some(mutation)), "orders", name)
        }
        Lab::Deleting(name) => {
            let setup = deleting::MODELS.iter().find(|setup| setup.0 == name)?;
            caught(deleting::explore(*setup, Some(mutation)), "deleting", name)
        }
        Lab::Play => {
            let about = scenarios::ALL
                .iter()
                .filter(|s| s.about.contains(&mutation));
            about.into_iter().find_map(|scenario| {
                let (violation, actions) = scenarios::play(scenario, Some(mutation));
                let violation = violation?;
                Some(Caught {
                    check: violation.check,
                    what: violation.what,
                    place: format!("scenario: {}", scenario.name),
                    actions,
                })
            })
        }
    }
}

/// One line of the table.
#[must_use]
pub fn line(mutation: Mutation, caught: Option<&Caught>) -> String {
    let rule = format!("{mutation}");
    match caught {
        Some(caught) => {
            let check = format!("{:?}", caught.check);
            let what: String = caught.what.chars().take(90).collect();
            format!(
                "{rule:<66} {check:<9} {:<60.60} {:>3} actions  {what}",
                caught.place, caught.actions
            )
        }
        None => format!("{rule:<66} NOT CAUGHT"),
    }
}
