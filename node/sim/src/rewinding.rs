//! A move's source goes back to any earlier state of its log, at any step of the catch-up, and then
//! takes new records. It checks K2, and K1 through a forced promotion.
//!
//! A restarted source has no session, so a handoff ends there and the catch-up begins again. The
//! model therefore stops where the target would ask for a handoff, and restarts the target instead.
//!
//! Invariants: the target is the state machine that a node runs.

use crate::disk::{Record, Segments};
use crate::hash::Hash128;
use crate::search::explore_by;
use narad_core::ids::{
    DeathGeneration, Epoch, MoveId, NodeId, Offset, PartitionIndex, PartitionKey, RaftIndex,
    TopicId,
};
use narad_core::manifest::{Manifest, SegmentState};
use narad_core::meta::{Assignment, EpochEndCause, MoveTarget};
use narad_core::moves::target::{
    AbandonedStaging, InboundMoveEffect as Effect, InboundMoveInput as Input, InboundMoveMachine,
    MoveLoggingEvent, SourcePartitionReport,
};
use narad_core::reclaim::first_offset_to_salvage;
use std::collections::BTreeSet;

/// One rule that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// A target drops staged bytes that are longer than the source's.
    ResetDropsLongerSegment,
    /// A new session trusts the staged prefixes.
    PrefixesCheckedOnce,
    /// An old owner salvages from the promoted high-watermark, although it has reopened its log.
    ReopeningIsIgnored,
    /// The staging of a cancelled move is deleted without a look at the source.
    CancelSkipsComparison,
}

const RECORDS: Record = 6;
const SEGMENT_RECORDS: u64 = 3;
/// So large that any missing record needs a pass.
const RECORD_BYTES: u64 = 1 << 30;
const MOVE: MoveId = MoveId(5);

#[derive(Clone, Debug, Default, Hash)]
struct Source {
    log: Segments,
    has_session: bool,
    has_gone_back: bool,
    is_dead: bool,
    reopened_at: Option<Offset>,
    produced_count: Record,
}

#[derive(Clone, Debug, Hash)]
struct State {
    source: Source,
    machine: InboundMoveMachine,
    staged: Segments,
    saved_report: Option<SourcePartitionReport>,
    /// Salvaged, or kept for the operator.
    saved: BTreeSet<Record>,
    ever_staged: BTreeSet<Record>,
    promoted_hwm: Option<Offset>,
}

/// A state, and what its target waits for.
type Waiting = (State, Effect);

fn new_machine() -> InboundMoveMachine {
    let node = NodeId("target".into());
    let key = PartitionKey {
        topic: TopicId(1),
        partition: PartitionIndex(0),
    };
    let assignment = Assignment {
        owner: NodeId("source".into()),
        epoch: Epoch(1),
        target: Some(MoveTarget {
            node: node.clone(),
            move_id: MOVE,
            handoff: None,
            manual: true,
        }),
        opened: true,
        ended: Vec::new(),
        changed: RaftIndex(MOVE.0),
        born: Epoch(1),
    };
    InboundMoveMachine::new(node, key, MOVE, assignment.changed, &assignment)
}

fn states(log: &Segments) -> Vec<SegmentState> {
    log.states(RECORD_BYTES, false)
}

impl Source {
    fn next(&self) -> Vec<Self> {
        let mut all = vec![Self {
            is_dead: true,
            has_session: false,
            ..self.clone()
        }];

        if self.produced_count < RECORDS {
            let mut next = self.clone();
            next.produced_count += 1;
            next.log.push(0, next.produced_count, SEGMENT_RECORDS);
            all.push(next);
        }

        let mut log = Segments::default();
        for (offset, record) in self.log.iter().filter(|_| !self.has_gone_back) {
            all.push(Self {
                log: log.clone(),
                has_session: false,
                has_gone_back: true,
                reopened_at: Some(Offset(offset)),
                ..*self
            });
            log.push(0, record, SEGMENT_RECORDS);
        }
        all
    }

    fn manifest(&self) -> Manifest {
        Manifest {
            segments: states(&self.log),
            hwm: Offset(self.log.end(0)),
            ..Manifest::default()
        }
    }

    fn answer(&mut self, effect: &Effect, staged: &mut Segments) -> Input {
        let write_bytes_per_s = 0;
        let manifest = self.manifest();
        self.has_session |= *effect == Effect::OpenSource && !self.is_dead;

        match effect {
            _ if !self.has_session => Input::SourceUnreachable { why: String::new() },
            Effect::OpenSource => Input::SourceOpened {
                manifest,
                write_bytes_per_s,
            },
            Effect::RefreshSource | Effect::SteerSource(_) => {
                self.reopened_at = None;
                Input::Refreshed {
                    manifest,
                    write_bytes_per_s,
                }
            }
            Effect::CheckPrefixes { staged } => {
                let matching = staged
                    .iter()
                    .filter(|one| self.log.has_prefix(one, RECORD_BYTES, false));
                Input::PrefixesChecked {
                    matching: matching.map(|one| one.id).collect(),
                }
            }
            Effect::CopyRanges { ranges, .. } => {
                // One record a pass, so that the source can go back between any two.
                let missing = self.log.iter().nth(staged.iter().count());
                if let Some((_, record)) = missing.filter(|_| !ranges.is_empty()) {
                    staged.push(0, record, SEGMENT_RECORDS);
                }
                Input::Copied {
                    staged: states(staged),
                    bytes: RECORD_BYTES,
                    elapsed_us: 1_000_000,
                }
            }
            other => unreachable!("{other:?} is no step of a catch-up"),
        }
    }
}

impl State {
    fn next(&self, effect: &Effect, off: Option<Mutation>) -> Vec<Waiting> {
        if self.promoted_hwm.is_some() {
            return Vec::new();
        }

        let restarted = Self {
            machine: new_machine(),
            ..self.clone()
        };
        let mut all = vec![restarted.feed(Input::Start)];

        if !matches!(effect, Effect::PrepareInstall { .. }) {
            let mut next = self.clone();
            let input = next.perform(effect, off);
            all.push(next.feed(input));
        }
        if !self.source.is_dead {
            let sources = self.source.next().into_iter();
            all.extend(sources.map(|source| {
                (
                    Self {
                        source,
                        ..self.clone()
                    },
                    effect.clone(),
                )
            }));
        }
        all
    }

    fn feed(mut self, input: Input) -> Waiting {
        if self.source.is_dead {
            self.machine.step(Input::OwnerDeadLongEnough {
                deaths: DeathGeneration(1),
            });
        }

        let mut effects = self.machine.step(input);
        for effect in &effects {
            if let Effect::Log(MoveLoggingEvent::Promoting { told_hwm, .. }) = effect {
                self.promoted_hwm = Some(*told_hwm);
            }
        }

        self.saved_report = self.machine.source_report().cloned().or(self.saved_report);
        self.ever_staged
            .extend(self.staged.iter().map(|(_, record)| record));
        (self, effects.pop().expect("every answer leads to a step"))
    }

    fn perform(&mut self, effect: &Effect, off: Option<Mutation>) -> Input {
        match effect {
            Effect::CheckLocal => return Input::LocalClear,
            Effect::Wait { .. } => return Input::Timer,
            Effect::OpenStaging => {}
            Effect::RescueStaging(divergence) => {
                let report = self.saved_report.as_ref().expect("the bytes were verified");
                let Manifest { start, hwm, .. } = report.manifest_for_salvage(divergence.from);
                let is_kept = off != Some(Mutation::ResetDropsLongerSegment);
                self.empty_staging(|offset| is_kept && (start.0..hwm.0).contains(&offset));
            }
            Effect::SetAside { decayed } | Effect::ResetStaging { decayed } => {
                self.empty_staging(|offset| {
                    decayed
                        .iter()
                        .any(|id| id.base.0 == offset - offset % SEGMENT_RECORDS)
                });
            }
            call => {
                if !self.source.has_session && off != Some(Mutation::PrefixesCheckedOnce) {
                    self.machine.step(Input::SessionChanged);
                }
                return self.source.answer(call, &mut self.staged);
            }
        }

        Input::StagingReady {
            staged: states(&self.staged),
            report: self.saved_report.clone(),
        }
    }

    fn empty_staging(&mut self, is_saved: impl Fn(u64) -> bool) {
        let staged = std::mem::take(&mut self.staged);
        let saved = staged.iter().filter(|(offset, _)| is_saved(*offset));

        self.saved.extend(saved.map(|(_, record)| record));
        self.saved_report = None;
    }

    /// Whether a staged record would be gone if the move were cancelled now.
    fn would_cancel_lose(&self, off: Option<Mutation>) -> bool {
        let log = &self.source.log;
        let salvaged_from =
            match AbandonedStaging::compare(&self.source.manifest(), &states(&self.staged)) {
                _ if off == Some(Mutation::CancelSkipsComparison) => u64::MAX,
                AbandonedStaging::Held => u64::MAX,
                AbandonedStaging::HeldIfPrefix(last, _)
                    if log.has_prefix(&last, RECORD_BYTES, false) =>
                {
                    u64::MAX
                }
                AbandonedStaging::HeldIfPrefix(_, divergence)
                | AbandonedStaging::Lost(divergence) => divergence.from.0,
            };

        let mut deleted = self
            .staged
            .iter()
            .filter(|(offset, _)| *offset < salvaged_from);
        deleted.any(|entry| !log.iter().any(|held| held == entry))
    }

    fn broken(&self, off: Option<Mutation>) -> Option<&'static str> {
        let mut held = self.saved.clone();
        held.extend(
            self.staged
                .iter()
                .chain(self.source.log.iter())
                .map(|(_, record)| record),
        );
        if !self.ever_staged.is_subset(&held) || self.would_cancel_lose(off) {
            return Some("K2: the last copy of a staged record is dropped, and the record lost");
        }

        let end = EpochEndCause::Promoted {
            told_hwm: self.promoted_hwm?,
        };
        let reopened_at = self
            .source
            .reopened_at
            .filter(|_| off != Some(Mutation::ReopeningIsIgnored));
        let from = first_offset_to_salvage(end.for_log_reopened_at(reopened_at), Offset(0));

        let mut unsalvaged = self
            .source
            .log
            .iter()
            .filter(|(offset, _)| *offset < from.0);
        let is_whole = unsalvaged.all(|entry| self.staged.iter().any(|staged| staged == entry));
        (!is_whole).then_some("K1: a new record is below the salvage point, and lost")
    }
}

/// Explores the model; the number of its states.
///
/// # Errors
/// What is broken, and the path to it.
pub fn check(off: Option<Mutation>) -> Result<usize, String> {
    let first = State {
        source: Source::default(),
        machine: new_machine(),
        staged: Segments::default(),
        saved_report: None,
        saved: BTreeSet::new(),
        ever_staged: BTreeSet::new(),
        promoted_hwm: None,
    };
    let key = |(state, _): &Waiting| {
        Hash128::of(&State {
            machine: state.machine.without_timing_state(),
            ..state.clone()
        })
    };

    explore_by(
        key,
        first.feed(Input::Start),
        |(state, effect)| state.next(effect, off),
        |(state, _)| state.broken(off),
    )
}
