//! The pause that clients see in a move, by what the partition holds.
//!
//! The freeze that a move reports ends when the new owner serves. Clients wait longer if that owner
//! must first learn the partition's dedup ids or keys, so a [`probe`] measures from outside.
//! Each size has new nodes. Their partitions are filled once, and then moved in rounds between the
//! two nodes that do not lead.
//!
//! Invariants: a new owner that stores a repeat of an old id fails the run; the baseline's moves
//! are in the same rounds as ours.

mod cases;
mod probe;

pub(super) use cases::{Case, Size};

use super::{FreezeArgs, REST};
use crate::error::RigError;
use crate::report::bars::{Bar, Bound, Pairs};
use crate::report::{render, table};
use crate::rig::bench_cluster::{ClusterArgs, Measured};
use crate::rig::moves::Mover;
use crate::rig::place::temp_dir_in;
use crate::rig::rounds::{Rounds, each, ratios};
use crate::stop::Stop;
use probe::Pause;

/// No client should wait longer because of a move, whatever the partition holds.
const PAUSE_MAX_MS: f64 = 300.0;
/// A plain partition must not pay for the others. These leave room for the noise of a median.
const PLAIN_FREEZE_RATIO_MAX: f64 = 1.2;
const PLAIN_COPY_RATIO_MIN: f64 = 0.9;

/// A source, a target, and the node that clients call.
const NODES: usize = 3;

/// The moves of one case at one size, by round.
#[derive(Debug, serde::Serialize)]
pub(super) struct Pauses {
    case: Case,
    size: Size,
    moves: Vec<Pause>,
    /// Empty without `--baseline`.
    baseline_moves: Vec<Pause>,
}

impl Pauses {
    pub(super) fn bars(&self) -> Vec<Bar> {
        let name = |figure| format!("{figure}: {}, {}", self.case.name(), self.size);
        let pause = |figure, of: fn(&Pause) -> f64| {
            let bound = Bound::AtMost(PAUSE_MAX_MS);
            Bar::median(name(figure), "ms", &each(&self.moves, of), bound)
        };
        let mut bars = vec![
            pause("longest gap in deliveries", |pause| pause.longest_gap_ms),
            pause("slowest produce", |pause| pause.slowest_produce_ms),
        ];
        if self.baseline_moves.is_empty() {
            return bars;
        }

        let compared = |figure, plain_bound, of: fn(&Pause) -> f64| {
            let ratios = ratios(&each(&self.moves, of), &each(&self.baseline_moves, of));
            let bound = match self.case {
                Case::Plain => plain_bound,
                _ => Bound::None,
            };
            Bar::paired(name(figure), &ratios, bound)
        };
        let freeze = Bound::AtMost(PLAIN_FREEZE_RATIO_MAX);
        let copy = Bound::AtLeast(PLAIN_COPY_RATIO_MIN);
        bars.extend([
            compared("freeze / baseline", freeze, |pause| pause.freeze_ms),
            compared("copy speed / baseline", copy, |pause| pause.copy_mib_per_s),
        ]);
        bars
    }
}

/// Every figure of every case, for people.
pub(super) fn text(all: &[Pauses]) -> String {
    let mut out = table(&[
        "case",
        ">jobs x bytes",
        ">longest gap, ms",
        ">slowest produce, ms",
        ">freeze, ms",
        ">copy, MiB/s",
        ">copy, 1000 jobs/s",
    ]);

    for pauses in all {
        for (remark, moves) in [("", &pauses.moves), (" (baseline)", &pauses.baseline_moves)] {
            let spread = |of: fn(&Pause) -> f64| {
                let Pairs {
                    median,
                    lowest,
                    highest,
                    ..
                } = Pairs::of(&each(moves, of))?;
                Some(format!("{median:.1} ({lowest:.1} .. {highest:.1})"))
            };
            let row = [
                Some(format!("{}{remark}", pauses.case.name())),
                Some(pauses.size.to_string()),
                spread(|pause| pause.longest_gap_ms),
                spread(|pause| pause.slowest_produce_ms),
                spread(|pause| pause.freeze_ms),
                spread(|pause| pause.copy_mib_per_s),
                spread(|pause| pause.copy_records_per_s / 1e3),
            ];
            if let Some(row) = row.into_iter().collect::<Option<Vec<_>>>() {
                out.add_row(row);
            }
        }
    }

    let legend = "what clients see of a move: median (lowest .. highest)";
    format!("{}\n\n{legend}", render(&out))
}

/// Each of `--cases` at each of `--case-sizes`.
pub(super) async fn measure(
    args: &FreezeArgs,
    place: &ClusterArgs,
    stop: &Stop,
) -> Result<Vec<Pauses>, RigError> {
    let mut all = Vec::new();
    for size in args.pause_sizes() {
        all.extend(at_size(args, place, *size, stop).await?);
    }
    Ok(all)
}

async fn at_size(
    args: &FreezeArgs,
    place: &ClusterArgs,
    size: Size,
    stop: &Stop,
) -> Result<Vec<Pauses>, RigError> {
    let mut cases = args.cases.clone();
    cases.sort_unstable();
    cases.dedup();
    // One node may get all cases, and a target prepares ids and keys only in spare memory.
    // The large index of a replacing topic must also leave room for that of a fair one.
    let shares = match cases.contains(&Case::Replacing) {
        true => cases.len().max(8),
        false => cases.len(),
    };
    let memory = Measured::memory_for_ids(3 * size.records * shares as u64);

    let mut programs = vec![place.narad.clone()];
    programs.extend(args.baseline.clone().map(Some));
    let mut clusters = Vec::new();
    let mut movers = Vec::new();
    for narad in programs {
        let mut dir = temp_dir_in(&place.dir)?;
        dir.disable_cleanup(place.keep);
        let place = ClusterArgs {
            narad,
            dir: dir.path().to_owned(),
            ..place.clone()
        };
        let cluster = Measured::start_with(&place, NODES, &["--memory", &memory]).await?;
        let mover = Mover::new(cluster.servers(), stop).await?;
        // In this order, the nodes end before their directory is removed.
        clusters.push((cluster, dir));

        mover.take_over().await?;
        for case in &cases {
            case.fill(&mover, size).await?;
        }
        movers.push(mover);
    }

    let label = format!("pauses at {size}");
    let rounds = Rounds::cold(args.moves as usize);
    let sides = rounds.of_many(&label, cases.len() * movers.len(), async |side| {
        // Removing the copy that the last move has left behind is no part of this one.
        for mover in &movers {
            mover.reclaimed().await;
        }
        glommio::timer::sleep(REST).await;
        let case = cases[side / movers.len()];
        probe::one_move(&movers[side % movers.len()], case, size).await
    });

    let mut sides = sides.await?.into_iter();
    let of_case = |case: &Case| {
        let mut programs = sides.by_ref().take(movers.len());
        Pauses {
            case: *case,
            size,
            moves: programs.next().unwrap_or_default(),
            baseline_moves: programs.next().unwrap_or_default(),
        }
    };
    Ok(cases.iter().map(of_case).collect())
}
