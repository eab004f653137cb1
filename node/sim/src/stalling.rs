//! Drains and joins beside bad links and sick sources: seeded histories, second by second.
//!
//! One trouble begins at a random time, and ends after [`HEALS_AT_S`]. Beside a sick source, an
//! upset may come with it that would otherwise end the moves.
//!
//! Invariants: the targets' timers, the leader's watch, the planner and the metadata are the code
//! that a node runs. A move is a count of bytes, and flips when that is full.

use crate::placing::{apply, create, finish_move, register};
use crate::rng::Rng;
use narad_core::defaults::DEAD_AFTER_MS;
use narad_core::ids::{MonoMs, MoveId, NodeId, PartitionKey, RaftIndex};
use narad_core::meta::{Command, MetaState};
use narad_core::moves::InboundMoveMachine;
use narad_core::moves::target::{
    MovePhase, MoveProgress, StuckMoveReport, StuckReason, StuckTimer,
};
use narad_core::planner::{
    ConcurrentMoveLimits, HeardFromNode, ReportedDiskUsage, StuckMoveWatch, StuckMoves,
    compute_rebalance_plan,
};
use std::collections::{BTreeMap, BTreeSet};

/// One rule that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// Heartbeats name no stuck moves.
    StuckIsNotReported,
    /// A target's applied index is not compared with its moves.
    LagIsIgnored,
    /// A route is taken again right after its moves were given up.
    RouteIsNotAvoided,
    /// Only whole chunks count as progress.
    SlowIsStuck,
    /// A source's old heartbeat counts as a fresh one.
    SilenceIsIgnored,
    /// What a source reports of its disk is ignored.
    FailingDiskIsIgnored,
    /// So is the damage that a target has met.
    DamageIsIgnored,
    /// Heartbeats name damage only for stuck moves.
    OnlyStuckMovesTellDamage,
    /// No source is in doubt during this upset.
    DoubtIsIgnoredIn(Upset),
}

/// What ends a healthy source's moves. It lasts as long as the trouble.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Upset {
    /// The drain of n1 is cancelled.
    Cancel,
    /// n5 drains.
    TargetDrains,
    /// n5 is dead.
    TargetDies,
    /// The disk of n5 hangs.
    TargetHangs,
}

/// What goes wrong between n1, a source, and n5, a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trouble {
    /// n5 cannot reach n1.
    Link,
    /// n5 can reach no source.
    AllLinks,
    /// n5 gets no metadata.
    Behind,
    /// The link takes minutes for a chunk.
    Slow,
    /// Nobody can reach n1 or n2. They drain, and so does n3.
    ClosedPorts,
    /// As `Link`, and n1 sends no heartbeats.
    Silent,
    /// As `Link`, and n1 reports a failing disk.
    FailingDisk,
    /// As `Link`, and the targets have met damage on n1.
    Damage,
}

const TROUBLES: [Trouble; 8] = [
    Trouble::Link,
    Trouble::AllLinks,
    Trouble::Behind,
    Trouble::Slow,
    Trouble::ClosedPorts,
    Trouble::Silent,
    Trouble::FailingDisk,
    Trouble::Damage,
];

/// Several times as long as a route is avoided.
pub const HEALS_AT_S: u64 = 1_200;
const ENDS_AT_S: u64 = HEALS_AT_S + 300;
/// The promised bound on a drain's delay beside one bad target.
const DELAY_MAX_S: u64 = 90;
/// A good link carries a chunk in a second.
const CHUNK_BYTES: u64 = 1 << 20;
const PARTITION_CHUNKS_MAX: usize = 5;
const SLOW_BYTES_PER_S: u64 = 8 << 10;

type Broken = &'static str;

fn node(number: u64) -> NodeId {
    NodeId(format!("n{number}"))
}

struct Copying {
    received_bytes: u64,
    timer: StuckTimer,
    progress: MoveProgress,
}

struct World {
    off: Option<Mutation>,
    state: MetaState,
    sizes: BTreeMap<PartitionKey, u64>,
    copies: BTreeMap<MoveId, Copying>,
    watch: StuckMoveWatch,
    /// The trouble, while it lasts.
    trouble: Option<Trouble>,
    upset: Option<Upset>,
    applied_at_n5: RaftIndex,
    flips: usize,
}

impl World {
    /// Five nodes, of which the last two have just joined unless some drain.
    fn new(off: Option<Mutation>, draining: &[NodeId], rng: &mut Rng) -> Self {
        let mut state = MetaState::default();
        let founders = if draining.is_empty() { 3 } else { 5 };
        for number in 1..=5 {
            apply(&mut state, &register(node(number).as_str(), number));
            if number == founders {
                apply(&mut state, &create("t", 20 + rng.below(140) as u32));
            }
        }

        let ids = draining.to_vec();
        apply(
            &mut state,
            &Command::SetDrainingTogether {
                ids,
                draining: true,
            },
        );

        let mut size = || (1 + rng.below(PARTITION_CHUNKS_MAX) as u64) * CHUNK_BYTES;
        Self {
            off,
            sizes: state.assignments().map(|(key, _)| (key, size())).collect(),
            applied_at_n5: state.applied,
            state,
            copies: BTreeMap::new(),
            watch: StuckMoveWatch::default(),
            trouble: None,
            upset: None,
            flips: 0,
        }
    }

    fn bytes_per_s(&self, source: &NodeId, target: &NodeId) -> u64 {
        let is_hit = match self.trouble {
            None | Some(Trouble::Behind) => false,
            Some(Trouble::AllLinks) => *target == node(5),
            Some(Trouble::ClosedPorts) => *source <= node(2),
            Some(_) => *source == node(1) && *target == node(5),
        };

        match is_hit {
            true if self.trouble == Some(Trouble::Slow) => SLOW_BYTES_PER_S,
            true => 0,
            false => CHUNK_BYTES,
        }
    }

    /// Whether n1 has this trouble, and the rule that shows it is in force.
    fn shows(&self, id: &NodeId, trouble: Trouble, rule: Mutation) -> bool {
        self.trouble == Some(trouble) && self.off != Some(rule) && *id == node(1)
    }

    /// Lets every move copy for a second, and returns the targets' reports.
    fn copy(&mut self, now: MonoMs) -> Vec<StuckMoveReport> {
        let mut reports = Vec::new();

        let moving = self.state.moving_partitions().into_iter();
        for (key, assignment) in Vec::from_iter(moving.map(|(key, now)| (key, now.clone()))) {
            let target = assignment.target.as_ref().expect("it moves");
            let move_id = target.move_id;
            if target.node == node(5) && self.applied_at_n5.0 < move_id.0 {
                continue;
            }

            let bytes = self.bytes_per_s(&assignment.owner, &target.node);
            let copy = self.copies.entry(move_id).or_insert_with(|| {
                let machine = InboundMoveMachine::new(
                    target.node.clone(),
                    key,
                    move_id,
                    RaftIndex(0),
                    &assignment,
                );
                Copying {
                    received_bytes: 0,
                    timer: StuckTimer::new(now),
                    progress: MoveProgress {
                        phase: MovePhase::CatchUp,
                        ..machine.progress()
                    },
                }
            });

            copy.received_bytes += bytes;
            if copy.received_bytes >= self.sizes[&key] {
                finish_move(&mut self.state, key);
                self.flips += 1;
                continue;
            }

            let staged_bytes = copy.received_bytes / CHUNK_BYTES * CHUNK_BYTES;
            let arriving_bytes = match self.off {
                Some(Mutation::SlowIsStuck) => 0,
                _ => copy.received_bytes - staged_bytes,
            };
            let stuck = copy.timer.observe(
                &copy.progress,
                staged_bytes,
                arriving_bytes,
                StuckReason::Transfer,
                DEAD_AFTER_MS,
                now,
            );
            reports.extend(stuck.map(|reason| StuckMoveReport {
                move_id,
                reason,
                staged_bytes,
                error: String::new(),
            }));
        }
        reports
    }

    /// The moves that heartbeats name as damaged.
    fn damaged(&self, reports: &[StuckMoveReport]) -> Vec<MoveId> {
        let moving = self.state.moving_partitions().into_iter();
        let hit = moving
            .filter(|(_, now)| self.shows(&now.owner, Trouble::Damage, Mutation::DamageIsIgnored));
        let ids = hit.filter_map(|(_, now)| Some(now.target.as_ref()?.move_id));

        let is_told = |id: &MoveId| {
            self.off != Some(Mutation::OnlyStuckMovesTellDamage)
                || reports.iter().any(|report| report.move_id == *id)
        };
        ids.filter(is_told).collect()
    }

    fn hear(&mut self, reports: &[StuckMoveReport], now: MonoMs) -> StuckMoves {
        let damaged = self.damaged(reports);
        let mut watch = std::mem::take(&mut self.watch);
        let heard = |id: &NodeId| {
            let tells_lag = *id == node(5) && self.off != Some(Mutation::LagIsIgnored);
            Some(HeardFromNode {
                applied: if tells_lag {
                    self.applied_at_n5
                } else {
                    self.state.applied
                },
                is_fresh: !self.shows(id, Trouble::Silent, Mutation::SilenceIsIgnored),
                is_disk_failing: self.shows(
                    id,
                    Trouble::FailingDisk,
                    Mutation::FailingDiskIsIgnored,
                ),
                damaged: &damaged,
                stuck: if self.off == Some(Mutation::StuckIsNotReported) {
                    &[]
                } else {
                    reports
                },
            })
        };

        let mut stuck = watch.observe(&self.state, &heard, DEAD_AFTER_MS, now);
        if self.off == Some(Mutation::RouteIsNotAvoided) {
            stuck.avoided_routes.clear();
        }
        if matches!(self.off, Some(Mutation::DoubtIsIgnoredIn(upset)) if self.upset == Some(upset))
        {
            stuck.sources_in_doubt.clear();
            stuck.moves_in_doubt.clear();
        }
        self.watch = watch;
        stuck
    }

    fn plan(&mut self, stuck: &StuckMoves) -> Result<(), Broken> {
        let hangs = self.trouble.is_some() && self.upset == Some(Upset::TargetHangs);
        let free = (1..=5).map(|number| (node(number), 1 << 40)).collect();
        let disks = ReportedDiskUsage {
            hung: &BTreeSet::from_iter(hangs.then(|| node(5))),
            ..ReportedDiskUsage::of_space(&self.sizes, &free, stuck)
        };
        let plan =
            compute_rebalance_plan(&self.state, Some(disks), ConcurrentMoveLimits::default());

        let drops_copy =
            !plan.cancels.is_empty() || plan.steps.iter().any(|step| step.replaces.is_some());
        match self.trouble {
            Some(Trouble::Silent | Trouble::FailingDisk | Trouble::Damage) if drops_copy => {
                return Err("a copy is dropped that may be the best one left");
            }
            None | Some(Trouble::Slow) if drops_copy => {
                return Err("a copy is dropped that gets on");
            }
            _ => {}
        }

        for step in &plan.steps {
            apply(&mut self.state, &step.to_raft_command());
        }
        Ok(())
    }

    /// Begins or ends the upset.
    fn switch_upset(&mut self, begins: bool) {
        let id = node(5);
        let incarnation = self.state.members[&id].incarnation;
        let deaths = self.state.members[&id].deaths;

        let command = match self.upset {
            Some(Upset::Cancel) => Command::SetDraining {
                id: node(1),
                draining: !begins,
            },
            Some(Upset::TargetDrains) => Command::SetDraining {
                id,
                draining: begins,
            },
            Some(Upset::TargetDies) if begins => Command::MarkDead {
                id,
                incarnation,
                deaths,
            },
            Some(Upset::TargetDies) => Command::MarkAlive {
                id,
                incarnation,
                deaths,
            },
            Some(Upset::TargetHangs) | None => return,
        };
        apply(&mut self.state, &command);
    }

    /// Runs to the end, and returns the second in which `watched` came to own nothing.
    fn run(
        mut self,
        trouble: Option<Trouble>,
        begins_at_s: u64,
        watched: &NodeId,
    ) -> Result<u64, Broken> {
        let mut emptied_at_s = ENDS_AT_S;
        let mut planned_on = None;

        for second in 0..ENDS_AT_S {
            self.trouble = trouble.filter(|_| (begins_at_s..HEALS_AT_S).contains(&second));
            if second == begins_at_s || second == HEALS_AT_S {
                self.switch_upset(second == begins_at_s);
                planned_on = None;
            }
            if self.trouble != Some(Trouble::Behind) {
                self.applied_at_n5 = self.state.applied;
            }

            let now = MonoMs(second * 1_000);
            let reports = self.copy(now);
            let inputs = (self.state.applied, self.hear(&reports, now));
            if planned_on.as_ref() != Some(&inputs) {
                self.plan(&inputs.1)?;
                planned_on = Some(inputs);
            }

            if self.state.partition_counts(watched).owned == 0 {
                emptied_at_s = emptied_at_s.min(second);
            }
            let is_upset = self.upset.is_some() && self.trouble.is_some();
            if self.state.moving_partitions().is_empty() && !is_upset {
                break;
            }
        }
        self.check_at_rest().map(|()| emptied_at_s)
    }

    fn check_at_rest(&self) -> Result<(), Broken> {
        let staying = self
            .state
            .members
            .values()
            .filter(|member| !member.draining);
        let counts =
            Vec::from_iter(staying.map(|member| self.state.partition_counts(&member.id).owned));
        let floor = self.sizes.len() / counts.len();

        if counts.iter().sum::<usize>() < self.sizes.len()
            || !self.state.moving_partitions().is_empty()
        {
            Err("moves go on long after the trouble")
        } else if counts
            .iter()
            .any(|count| !(floor..=floor + 1).contains(count))
        {
            Err("the counts do not even out")
        } else if self.flips > self.sizes.len() {
            Err("partitions are passed around")
        } else {
            Ok(())
        }
    }
}

/// Plays the history of a seed. Returns by how many seconds a bad target has delayed a drain, if
/// that is what it was about.
///
/// # Errors
/// What is broken, and in which history.
pub fn check(seed: u64, off: Option<Mutation>) -> Result<Option<u64>, String> {
    let mut rng = Rng::new(seed);
    let trouble = TROUBLES[rng.below(TROUBLES.len())];
    let begins_at_s = rng.below(8) as u64;
    let draining = match trouble {
        _ if rng.percent(30) => Vec::new(),
        Trouble::ClosedPorts => vec![node(1), node(2), node(3)],
        _ => vec![node(1)],
    };

    let watched = draining.last().cloned().unwrap_or_else(|| node(1));
    let describe = |broken| format!("{broken}: seed {seed}, {trouble:?}, draining {draining:?}");
    let run =
        |trouble| World::new(off, &draining, &mut rng.clone()).run(trouble, begins_at_s, &watched);
    let calm_s = run(None).map_err(describe)?;
    let delay_s = run(Some(trouble)).map_err(describe)?.saturating_sub(calm_s);

    let has_way_around = matches!(
        trouble,
        Trouble::Link | Trouble::AllLinks | Trouble::Behind | Trouble::ClosedPorts
    );
    let delay_s = (has_way_around && !draining.is_empty()).then_some(delay_s);
    if delay_s > Some(DELAY_MAX_S) {
        return Err(describe("a drain waits for a stuck move"));
    }
    Ok(delay_s)
}

/// Plays a history in which n1 falls sick while it drains, at the moment of an upset.
///
/// # Errors
/// What is broken, and in which history.
pub fn check_upset(seed: u64, upset: Upset, off: Option<Mutation>) -> Result<(), String> {
    let mut rng = Rng::new(seed);
    let trouble = [Trouble::Silent, Trouble::FailingDisk, Trouble::Damage][rng.below(3)];
    let begins_at_s = 1 + rng.below(7) as u64;

    let mut world = World::new(off, &[node(1)], &mut rng);
    world.upset = Some(upset);
    match world.run(Some(trouble), begins_at_s, &node(1)) {
        Ok(_) => Ok(()),
        Err(broken) => Err(format!("{broken}: seed {seed}, {trouble:?}, {upset:?}")),
    }
}
