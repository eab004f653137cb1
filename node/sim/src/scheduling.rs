//! One schedule runs while leaders stall and return, answers get lost, its partitions move, clocks
//! step, and its user sets and pauses it. It checks J15: no time is stored twice, and none is
//! skipped without being counted.
//!
//! A leader that changes is one that forgets what it was doing, and every step here begins from the
//! metadata alone. A stalled leader keeps an old copy of the schedule, and may act on it at any
//! later time. That also stands for a proposal or an append that arrives late.
//!
//! Invariants: claims are decided and applied, and repeats dropped, by the code that a node runs.

use crate::hash::Hash128;
use crate::search::explore_by;
use narad_core::dispatch::is_new_wal_sequence;
use narad_core::ids::{
    MonoMs, NodeId, NodeIncarnation, PartitionIndex, RaftIndex, RaftTerm, RecoveryId, ScheduleId,
    TopicId, TopicName, WalSeq, WallMs,
};
use narad_core::leases::ClockSnapshot;
use narad_core::meta::{
    ClaimAction, ClaimStep, Command, MetaState, QuorumRecovery, RaftLogPosition, RunClaim,
    RunOutcome, RunReport, Schedule, ScheduleDefinition, ScheduledJob, Timing, TopicSettings,
};
use narad_core::record::Record;
use narad_core::release::Release;
use narad_core::scheduler::{Decision, next_multiple};
use std::sync::Arc;

/// One rule that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// A claim wins whatever revision it was decided on.
    ClaimIsUnguarded,
    /// A run whose answer was lost goes to another partition.
    ClaimIsRerouted,
    /// A partition forgets its marks when it moves, or when its jobs are deleted.
    MarksAreForgotten,
    /// The sequence is the log index alone, which a quorum recovery uses again.
    SequenceOmitsRecoveries,
    /// The sequence counts the schedule's runs, and so begins again with its number.
    SequenceCountsRuns,
    /// A claim is closed although its append was refused.
    RefusedRunIsClosed,
    /// Times that collapse into a later one are not counted.
    MissesAreNotCounted,
    /// Setting a schedule again begins it anew.
    SetBeginsAnew,
    /// Setting a schedule again ends its pause.
    SetResumes,
    /// The leader runs schedules by a clock that has jumped.
    DoubtedClockCounts,
}

const ID: ScheduleId = ScheduleId(1);
const INTERVAL_MS: u64 = 2_000;
const MAX_LATE_MS: u64 = 1_000;
/// The clock's successive readings. At the second of them, the first run is too late.
const TIMES_MS: [u64; 5] = [0, 2_000, 3_500, 4_000, 6_000];
const PARTITIONS: u32 = 2;
const FAULTS: u8 = 3;

/// A job in a log: how often its schedule had been deleted, and its time.
type Run = (u8, WallMs);

#[derive(Clone, Debug, Hash)]
struct State {
    meta: MetaState,
    /// An index into [`TIMES_MS`], and the highest that it has had.
    tick: usize,
    latest_tick: usize,
    /// The schedule as a stalled leader knows it, and the deletions until then.
    stalled: Option<(Arc<Schedule>, u8)>,
    marks: [WalSeq; PARTITIONS as usize],
    stored: Vec<Run>,
    deletions: u8,
    is_paused: bool,
    /// The times that have passed while the schedule was not paused.
    passed: u64,
    /// A quorum recovery may repeat a run.
    is_recovered: bool,
    faults_left: u8,
    broken: Option<&'static str>,
}

fn definition(value: &str) -> Arc<ScheduleDefinition> {
    Arc::new(ScheduleDefinition {
        timing: Timing::Every {
            interval_ms: INTERVAL_MS,
        },
        max_late_ms: Some(MAX_LATE_MS),
        job: ScheduledJob::of(&Record::new(value)),
        author: None,
    })
}

impl State {
    fn first() -> Self {
        let mut state = Self {
            meta: MetaState::default(),
            tick: 0,
            latest_tick: 0,
            stalled: None,
            marks: Default::default(),
            stored: Vec::new(),
            deletions: 0,
            is_paused: false,
            passed: 0,
            is_recovered: false,
            faults_left: FAULTS,
            broken: None,
        };

        let release = Release::current();
        state.apply(&Command::Register {
            id: NodeId("n1".into()),
            addr: "n1:1".into(),
            bulk_addr: "n1:2".into(),
            http_addr: String::new(),
            incarnation: NodeIncarnation(1),
            disk: 1,
            shards: 1,
            version: release.to_string(),
        });
        state.apply(&Command::Finalize { release });
        state.apply(&Command::CreateTopic {
            name: TopicName("t".into()),
            partitions: PARTITIONS,
            parent: None,
            settings: TopicSettings::default(),
        });
        state.set("a");
        state
    }

    fn apply(&mut self, command: &Command) {
        self.meta.apply(RaftIndex(self.meta.applied.0 + 1), command);
    }

    fn now(&self) -> WallMs {
        WallMs(TIMES_MS[self.tick])
    }

    fn topic(&self) -> TopicId {
        *self.meta.topics.keys().next().expect("it has a topic")
    }

    fn schedule(&self) -> &Arc<Schedule> {
        &self.meta.schedules[&ID]
    }

    fn schedule_mut(&mut self) -> &mut Schedule {
        Arc::make_mut(self.meta.schedules.get_mut(&ID).expect("it is set"))
    }

    fn next(&self, off: Option<Mutation>) -> Vec<Self> {
        let mut all = Vec::new();
        if self.tick + 1 < TIMES_MS.len() {
            let mut later = self.clone();
            later.tick += 1;
            later.latest_tick = later.latest_tick.max(later.tick);
            all.push(later);
        }
        if self.is_paused {
            let mut resumed = self.clone();
            resumed.pause(false);
            all.push(resumed);
        }

        let clock = ClockSnapshot {
            mono: MonoMs(0),
            wall: self.now(),
            is_trusted: true,
        };
        all.extend(self.lead(self.schedule(), self.deletions, clock, off));
        if let Some((schedule, deletions)) = &self.stalled {
            let mut returned = self.clone();
            returned.stalled = None;
            all.extend(returned.lead(schedule, *deletions, clock, off));
            // Its append may have left before the stall.
            if let Some(claim) = schedule.claim {
                all.extend(returned.send(schedule, *deletions, claim, off));
            }
        }

        let jumped = ClockSnapshot {
            wall: WallMs(self.now().0 + INTERVAL_MS),
            is_trusted: off == Some(Mutation::DoubtedClockCounts),
            ..clock
        };
        all.extend(self.lead(self.schedule(), self.deletions, jumped, off));

        if self.faults_left > 0 {
            all.extend(self.faults(off));
        }
        all
    }

    fn faults(&self, off: Option<Mutation>) -> Vec<Self> {
        let mut all = Vec::new();
        let mut offer = |is_possible: bool, fault: &dyn Fn(&mut Self)| {
            if is_possible {
                let mut next = self.clone();
                next.faults_left -= 1;
                fault(&mut next);
                all.push(next);
            }
        };

        offer(self.stalled.is_none(), &|next| {
            next.stalled = Some((next.schedule().clone(), next.deletions));
        });
        offer(self.tick > 1, &|next| next.tick -= 2);
        offer(!self.is_paused, &|next| next.pause(true));
        offer(true, &|next| next.set_again("a", off));
        offer(true, &|next| next.set_again("b", off));
        offer(true, &Self::delete_and_set);
        offer(!self.is_recovered, &Self::recover_quorum);
        // A move takes the marks along, so only its mutation changes anything.
        offer(off == Some(Mutation::MarksAreForgotten), &|next| {
            next.marks = Default::default();
        });
        all
    }

    /// What a leader does that knows the schedule in this state.
    fn lead(
        &self,
        known: &Schedule,
        deletions: u8,
        clock: ClockSnapshot,
        off: Option<Mutation>,
    ) -> Vec<Self> {
        let next_time = |time| next_multiple(INTERVAL_MS, time);
        let mut all = Vec::new();

        for partition in (0..PARTITIONS).map(PartitionIndex) {
            let mut next = self.clone();
            match known.decide(clock, &next_time, &|_| partition) {
                Decision::Wait => break,
                Decision::Send(claim) => return self.send(known, deletions, claim, off),
                Decision::GiveUp(claim) => next.close(claim, RunOutcome::GivenUp),
                Decision::Claim(action) => next.claim(known.revision, action, off),
            }
            all.push(next);
        }
        all
    }

    fn claim(&mut self, mut revision: RaftIndex, mut action: ClaimAction, off: Option<Mutation>) {
        if off == Some(Mutation::ClaimIsUnguarded) {
            revision = self.schedule().revision;
        }
        if let ClaimAction::Run { missed, .. } = &mut action
            && off == Some(Mutation::MissesAreNotCounted)
        {
            *missed = 0;
        }

        let before = self.schedule().clone();
        let step = ClaimStep {
            id: ID,
            revision,
            action,
        };
        self.apply(&Command::ClaimRuns { steps: vec![step] });
        self.note_passed_times(&before);

        if self.schedule().revision != before.revision
            && !self.schedule().is_paused
            && self.is_paused
        {
            self.broken = Some("a paused schedule runs");
        }
        // An ignored step changes nothing else, and would otherwise make endless new states.
        if self.schedule().revision == before.revision {
            self.meta.applied.0 -= 1;
        }
    }

    fn note_passed_times(&mut self, before: &Schedule) {
        let passed = self.schedule().after.0 / INTERVAL_MS;
        self.passed += passed.saturating_sub(before.after.0 / INTERVAL_MS);
    }

    /// The states after an append whose answer is lost, and after one whose answer arrives.
    fn send(
        &self,
        known: &Schedule,
        deletions: u8,
        claim: RunClaim,
        off: Option<Mutation>,
    ) -> Vec<Self> {
        let run = (deletions, claim.at);
        let seq = match off {
            Some(Mutation::SequenceOmitsRecoveries) => WalSeq(claim.seq.0 & u64::from(u32::MAX)),
            Some(Mutation::SequenceCountsRuns) => WalSeq(known.runs + known.skipped + 1),
            _ => claim.seq,
        };

        let mut unanswered = self.clone();
        unanswered.append(claim.partition, seq, run);
        let mut answered = unanswered.clone();
        answered.confirm(claim, run);
        let mut all = vec![unanswered, answered];

        let mut mutated = self.clone();
        match off {
            Some(Mutation::ClaimIsRerouted) => {
                mutated.append(PartitionIndex(1 - claim.partition.0), seq, run);
            }
            Some(Mutation::RefusedRunIsClosed) => mutated.confirm(claim, run),
            _ => return all,
        }
        all.push(mutated);
        all
    }

    fn append(&mut self, partition: PartitionIndex, seq: WalSeq, run: Run) {
        let mark = &mut self.marks[partition.0 as usize];
        if !is_new_wal_sequence(seq, *mark) {
            return;
        }
        *mark = seq;

        if run.1.0 > TIMES_MS[self.latest_tick] {
            self.broken = Some("a run is early");
        } else if self.stored.contains(&run) && !self.is_recovered {
            self.broken = Some("J15: a time is stored twice");
        }
        self.stored.push(run);
    }

    fn confirm(&mut self, claim: RunClaim, run: Run) {
        if self.schedule().claim == Some(claim) && !self.stored.contains(&run) {
            self.broken = Some("J15: a run counts, but its job is lost");
        }
        self.close(claim, RunOutcome::Stored);
    }

    fn close(&mut self, claim: RunClaim, outcome: RunOutcome) {
        let report = RunReport {
            id: ID,
            seq: claim.seq,
            outcome,
        };
        self.apply(&Command::CloseRuns {
            reports: vec![report],
        });
    }

    fn set(&mut self, value: &str) {
        self.apply(&Command::SetSchedule {
            topic: self.topic(),
            name: "s".into(),
            definition: definition(value),
            now: self.now(),
        });
    }

    fn set_again(&mut self, value: &str, off: Option<Mutation>) {
        let before = self.schedule().clone();
        self.set(value);

        match off {
            Some(Mutation::SetBeginsAnew) => {
                self.schedule_mut().after = before.after.max(self.now())
            }
            Some(Mutation::SetResumes) => self.schedule_mut().is_paused = false,
            _ => {}
        }
        self.note_passed_times(&before);
    }

    fn pause(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
        self.apply(&Command::PauseSchedule {
            topic: self.topic(),
            name: "s".into(),
            is_paused,
            now: self.now(),
        });
    }

    /// The new schedule gets the number of the old one.
    fn delete_and_set(&mut self) {
        self.apply(&Command::DeleteSchedule {
            topic: self.topic(),
            name: "s".into(),
        });
        self.set("a");

        self.deletions += 1;
        self.is_paused = false;
        self.passed = 0;
    }

    /// The survivor knows only the first state. No node of the old quorum takes part any more.
    fn recover_quorum(&mut self) {
        self.meta = Self::first().meta;
        let recovery = QuorumRecovery {
            id: RecoveryId(1),
            kept: RaftLogPosition {
                term: RaftTerm(1),
                index: self.meta.applied,
            },
        };
        self.apply(&Command::Recovered { recovery });

        self.is_recovered = true;
        self.stalled = None;
        self.is_paused = false;
        self.passed = 0;
    }

    fn broken(&self) -> Option<&'static str> {
        let schedule = self.schedule();
        let counted = schedule.runs + schedule.skipped + u64::from(schedule.claim.is_some());

        if self.broken.is_none() && counted < self.passed {
            return Some("J15: a time is skipped without being counted");
        }
        self.broken
    }
}

/// Explores the model; the number of its states.
///
/// # Errors
/// What is broken, and the path to it.
pub fn check(off: Option<Mutation>) -> Result<usize, String> {
    explore_by(
        Hash128::of,
        State::first(),
        |state| state.next(off),
        State::broken,
    )
}
