//! Moves of ordered partitions that share one target's disk: seeded histories, in simulated time.
//!
//! Each partition is written more slowly than its copy could go alone, and together they are often
//! written faster. One may outrun the whole disk, and the source of one may die for good.
//!
//! Invariants: the workers, their queue and their timers are the code that a node runs. A log is a
//! count of bytes, and a move ends when it prepares its handoff.

use crate::placing::{apply, create, register};
use crate::rng::Rng;
use narad_core::defaults::{DEAD_AFTER_MS, LAG_AT_FREEZE_MAX_BYTES};
use narad_core::ids::{Epoch, MonoMs, MoveId, NodeId, Offset, RaftIndex};
use narad_core::manifest::{Manifest, SegmentId, SegmentState};
use narad_core::meta::{MetaState, MoveTarget};
use narad_core::moves::precedence::{PrecedenceQueue, Standing};
use narad_core::moves::target::{StuckReason, StuckTimer};
use narad_core::moves::{
    InboundMoveEffect as Effect, InboundMoveInput as Input, InboundMoveMachine,
};

/// One rule that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// No move learns that it shares its target.
    NoPrecedence,
    /// A move keeps its precedence although its source has died.
    FailureKeepsPrecedence,
    /// A move that waits for another counts as stuck.
    WaitingIsStuck,
}

const MIB: u64 = 1 << 20;
const TICK_MS: u64 = 20;
/// Far beyond the slowest sound history.
const ENDS_AT_MS: u64 = 1_800_000;
/// What the flood leaves to copies, and what it leaves while one has precedence.
const SHARED_BYTES_PER_S: u64 = 16 * MIB;
const HOLDER_BYTES_PER_S: u64 = 24 * MIB;
/// No copy can keep up with this.
const RUNAWAY_BYTES_PER_S: u64 = 30 * MIB;

type Broken = &'static str;

/// What a worker waits for.
#[derive(Clone, Copy)]
enum Operation {
    /// The bytes up to `to`, of which it had `from` when it `began`.
    Pass {
        from: u64,
        to: u64,
        began: MonoMs,
    },
    Pause {
        until: MonoMs,
    },
    Handoff,
}

struct Move {
    machine: InboundMoveMachine,
    operation: Operation,
    standing: Standing,
    timer: StuckTimer,
    has_asked: bool,
    /// Otherwise it only knows of the other moves, and asks for precedence later.
    shares_saturated_disk: bool,
    log_bytes: u64,
    staged_bytes: u64,
    write_bytes_per_s: u64,
    source_dies_at: Option<MonoMs>,
}

/// A log of one segment, in which each byte is a record.
fn segments(bytes: u64) -> Vec<SegmentState> {
    let segment = SegmentState {
        id: SegmentId {
            base: Offset(0),
            epoch: Epoch(1),
        },
        durable_len: bytes,
        digest: bytes as u32,
        end: Offset(bytes),
        sealed: false,
    };
    Vec::from_iter((bytes > 0).then_some(segment))
}

fn new_machine(move_id: MoveId) -> InboundMoveMachine {
    let mut state = MetaState::default();
    apply(&mut state, &register("source", 1));
    apply(&mut state, &create("t", 1));

    let node = NodeId("target".into());
    let (key, assignment) = state.assignments().next().expect("it was created");
    let mut assignment = assignment.clone();
    assignment.target = Some(MoveTarget {
        node: node.clone(),
        move_id,
        handoff: None,
        manual: false,
    });
    InboundMoveMachine::new(node, key, move_id, RaftIndex(0), &assignment)
}

impl Move {
    fn new(move_id: MoveId, shares_saturated_disk: bool, rng: &mut Rng) -> Self {
        Self {
            machine: new_machine(move_id),
            operation: Operation::Handoff,
            standing: Standing::Alone,
            timer: StuckTimer::new(MonoMs(0)),
            has_asked: false,
            shares_saturated_disk,
            log_bytes: (20 + rng.below(200) as u64) * MIB,
            staged_bytes: 0,
            write_bytes_per_s: rng.below(13) as u64 * MIB,
            source_dies_at: None,
        }
    }

    fn is_source_dead(&self, now: MonoMs) -> bool {
        self.source_dies_at.is_some_and(|at| at <= now)
    }

    /// Steps the worker, and answers its calls until it begins something that takes time.
    fn feed(&mut self, input: Input, now: MonoMs) {
        for effect in self.machine.step(input) {
            if let Some(answer) = self.perform(effect, now) {
                self.feed(answer, now);
            }
        }
    }

    fn perform(&mut self, effect: Effect, now: MonoMs) -> Option<Input> {
        let write_bytes_per_s = self.write_bytes_per_s;
        let manifest = Manifest {
            segments: segments(self.log_bytes),
            hwm: Offset(self.log_bytes),
            ..Manifest::default()
        };

        self.operation = match effect {
            Effect::Log(_) => return None,
            Effect::Interrupt => return Some(self.stop_operation()),
            Effect::CheckLocal => return Some(Input::LocalClear),
            Effect::OpenStaging => {
                let staged = Vec::new();
                let report = None;
                return Some(Input::StagingReady { staged, report });
            }
            Effect::OpenSource | Effect::RefreshSource | Effect::SteerSource(_)
                if self.is_source_dead(now) =>
            {
                let why = String::new();
                return Some(Input::SourceUnreachable { why });
            }
            Effect::OpenSource => {
                return Some(Input::SourceOpened {
                    manifest,
                    write_bytes_per_s,
                });
            }
            // The source of an ordered partition declines to steer.
            Effect::RefreshSource | Effect::SteerSource(_) => {
                return Some(Input::Refreshed {
                    manifest,
                    write_bytes_per_s,
                });
            }
            Effect::CopyRanges { ranges, .. } => Operation::Pass {
                from: self.staged_bytes,
                to: ranges.last().map_or(self.staged_bytes, |range| range.to),
                began: now,
            },
            Effect::Wait { ms } => Operation::Pause {
                until: now.plus_ms(ms),
            },
            Effect::PrepareInstall { .. } => Operation::Handoff,
            other => unreachable!("a sound copy needs no {other:?}"),
        };
        None
    }

    fn stop_operation(&self) -> Input {
        match self.operation {
            Operation::Pass { .. } => Input::CopyFailed {
                staged: segments(self.staged_bytes),
                why: String::new(),
            },
            Operation::Pause { .. } | Operation::Handoff => Input::Interrupted,
        }
    }

    /// Lets a tick pass, in which a pass can copy `copy_bytes`.
    fn tick(&mut self, copy_bytes: u64, now: MonoMs) {
        self.log_bytes += self.write_bytes_per_s * TICK_MS / 1_000;

        match self.operation {
            Operation::Pass { .. } if self.is_source_dead(now) => {
                self.feed(self.stop_operation(), now);
            }
            Operation::Pass { from, to, began } => {
                self.staged_bytes = to.min(self.staged_bytes + copy_bytes);
                if self.staged_bytes == to {
                    let copied = Input::Copied {
                        staged: segments(to),
                        bytes: to - from,
                        elapsed_us: now.since(began) * 1_000,
                    };
                    self.feed(copied, now);
                }
            }
            Operation::Pause { until } if until <= now => self.feed(Input::Timer, now),
            Operation::Pause { .. } | Operation::Handoff => {}
        }
    }

    fn update_standing(&mut self, queue: &mut PrecedenceQueue, off: Option<Mutation>, now: MonoMs) {
        let move_id = self.machine.move_id();
        let asks = self.machine.asks_for_precedence();
        self.has_asked |= asks;

        let keeps_asking = self.has_asked && off == Some(Mutation::FailureKeepsPrecedence);
        queue.set_asking(move_id, asks || keeps_asking);

        let standing = match off {
            Some(Mutation::NoPrecedence) => Standing::Alone,
            _ => queue.standing_of(move_id, 2, self.shares_saturated_disk),
        };
        if std::mem::replace(&mut self.standing, standing) != standing {
            self.feed(Input::StandingChanged(standing), now);
        }
    }

    fn is_stuck(&mut self, off: Option<Mutation>, now: MonoMs) -> bool {
        if self.machine.waits_for().is_some() && off != Some(Mutation::WaitingIsStuck) {
            self.timer.note_waiting(now);
        }

        let progress = self.machine.progress();
        let awaited = StuckReason::Transfer;
        self.timer
            .observe(&progress, self.staged_bytes, 0, awaited, DEAD_AFTER_MS, now)
            .is_some()
    }
}

struct World {
    off: Option<Mutation>,
    moves: Vec<Move>,
    queue: PrecedenceQueue,
}

impl World {
    fn new(seed: u64, off: Option<Mutation>) -> Self {
        let mut rng = Rng::new(seed);
        let is_saturated = rng.percent(50);
        let ids = (0..2 + rng.below(3) as u64).map(MoveId);
        let mut moves = Vec::from_iter(ids.map(|id| Move::new(id, is_saturated, &mut rng)));

        let unlucky = rng.below(moves.len());
        match rng.below(3) {
            0 => moves[unlucky].source_dies_at = Some(MonoMs(rng.below(90_000) as u64)),
            1 => moves[unlucky].write_bytes_per_s = RUNAWAY_BYTES_PER_S,
            _ => {}
        }

        for one in &mut moves {
            one.feed(Input::Start, MonoMs(0));
        }
        Self {
            off,
            moves,
            queue: PrecedenceQueue::default(),
        }
    }

    fn copy_bytes_per_tick(&self) -> u64 {
        let is_in_pass = |one: &&Move| matches!(one.operation, Operation::Pass { .. });
        let passes = self.moves.iter().filter(is_in_pass).count().max(1) as u64;
        let bytes_per_s = match self.queue.is_held() {
            true => HOLDER_BYTES_PER_S,
            false => SHARED_BYTES_PER_S,
        };
        bytes_per_s * TICK_MS / 1_000 / passes
    }

    fn tick(&mut self, now: MonoMs) -> Result<(), Broken> {
        let copy_bytes = self.copy_bytes_per_tick();
        let off = self.off;

        for one in &mut self.moves {
            one.tick(copy_bytes, now);
            if one.is_stuck(off, now) && !one.is_source_dead(now) {
                return Err("a move counts as stuck, and may lose its copy");
            }

            one.update_standing(&mut self.queue, off, now);
        }

        let ended = self
            .moves
            .extract_if(.., |one| matches!(one.operation, Operation::Handoff));
        for one in Vec::from_iter(ended) {
            self.queue.set_asking(one.machine.move_id(), false);

            let tail_bytes = one.log_bytes - one.staged_bytes;
            if tail_bytes > LAG_AT_FREEZE_MAX_BYTES && one.write_bytes_per_s < HOLDER_BYTES_PER_S {
                return Err("a move freezes with a long tail, although it could have caught up");
            }
        }
        Ok(())
    }
}

/// Plays the history of a seed.
///
/// # Errors
/// What is broken, and in which history.
pub fn check(seed: u64, off: Option<Mutation>) -> Result<(), String> {
    let mut world = World::new(seed, off);

    for now in (1..=ENDS_AT_MS / TICK_MS).map(|tick| MonoMs(tick * TICK_MS)) {
        world
            .tick(now)
            .map_err(|broken| format!("{broken}: seed {seed}, at {now:?}"))?;

        if world.moves.iter().all(|one| one.is_source_dead(now)) {
            return Ok(());
        }
    }
    Err(format!("a move never ends: seed {seed}"))
}
