//! `narad-bench cluster`: measures a user's running cluster by real moves.
//!
//! Invariants: it measures nothing before the user has agreed, and only while it has the cluster on
//! loan. The records of every move are counted, and read back if they were written during it. The
//! report has no target of the project's.

mod advice;
mod drains;
mod freezes;
mod nodes;
mod outcome;
mod pairs;
mod reader;
mod session;

use crate::error::{RigError, call};
use crate::report;
use crate::rig::loan::{self, SUFFIX};
use crate::rig::moves::Mover;
use crate::rig::running;
use crate::stop::Stop;
use drains::{Drain, DrainPlan};
use narad_cli::{GlobalArgs, stderr_line};
use narad_core::plural::count_with_noun;
use narad_text::units::format_size;
use nodes::{Node, NodeMachine};
use outcome::Outcome;
use session::{Budget, Session};
use std::path::PathBuf;
use std::time::Duration;

/// Between two looks for the user's answer.
const ANSWER_POLL: Duration = Duration::from_millis(50);

/// Arguments.
#[derive(Clone, Debug, clap::Args)]
pub struct ClusterRunArgs {
    /// Do not ask before beginning
    #[arg(long, short)]
    yes: bool,
    /// Where cluster.json, cluster.txt and the plot go
    #[arg(long, default_value = "narad-bench-report", value_name = "DIR")]
    out: PathBuf,
    /// The time to aim at; tests shorten it
    #[arg(long, hide = true, default_value_t = 120, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    #[command(flatten)]
    global: GlobalArgs,
}

/// Measures, prints the report and saves it. Returns whether every record was found again.
pub async fn run(args: &ClusterRunArgs, stop: &Stop) -> Result<bool, RigError> {
    let mover = running::connect(&args.global, stop).await?;
    let client = mover.servers.next();

    // What can refuse the run comes before the question.
    loan::recover(client).await?;
    loan::require_idle(client).await?;
    let machines = NodeMachine::of_all(&mover).await?;
    let budget = Budget::of(&mover, Duration::from_secs(args.seconds)).await?;

    announce(args, &mover, &budget);
    if !args.yes {
        require_yes(stop).await?;
    }
    std::fs::create_dir_all(&args.out).map_err(report::cannot_write(&args.out))?;

    let outcome = measure(args, &mover, machines, budget).await?;
    let json = serde_json::json!(outcome);
    let text = outcome.text();
    narad_check::program::print(args.global.json, &json, || text.clone());

    let charts = [("cluster", outcome.chart())];
    report::save(&args.out, "cluster", &json, &text, &charts)?;
    let plot = args.out.join("cluster.svg");
    stderr_line!("narad-bench: the plot is {}", plot.display());
    Ok(outcome.lost == 0)
}

fn announce(args: &ClusterRunArgs, mover: &Mover, budget: &Budget) {
    let ids = Vec::from_iter(mover.nodes.iter().map(|node| node.id.as_str()));
    stderr_line!(
        "This measures {} for about {}. It will\n\
         * write test topics named *{SUFFIX}, up to {} at a time on a node, and delete them;\n\
         * move them between the nodes at full speed, which can slow down your clients;\n\
         * pause rebalancing and change the throttle, and restore both;\n\
         * save its report in {}.\n\
         None of your partitions moves.",
        ids.join(", "),
        count_with_noun(budget.whole.as_secs().div_ceil(60), "minute", "minutes"),
        format_size(budget.room_bytes),
        args.out.display(),
    );
}

async fn require_yes(stop: &Stop) -> Result<(), RigError> {
    stderr_line!("Go on? [y/N]");

    // The read blocks, and on this thread it would keep Ctrl-C from working.
    let reading = std::thread::spawn(narad_cli::read_yes);
    while !reading.is_finished() {
        stop.check()?;
        glommio::timer::sleep(ANSWER_POLL).await;
    }

    match reading.join() {
        Ok(true) => Ok(()),
        _ => Err(RigError::Failed(
            "nothing was measured; answer y, or use --yes".into(),
        )),
    }
}

async fn measure(
    args: &ClusterRunArgs,
    mover: &Mover,
    machines: Vec<NodeMachine>,
    budget: Budget,
) -> Result<Outcome, RigError> {
    // These have to be of the cluster as the user has it.
    let client = mover.servers.next();
    let (limit, is_adaptive) = call("reading the throttle", client.copy_limit(None).await)?;
    let plans = DrainPlan::of_all(mover).await?;
    let members = call("looking at the members", client.members().await)?.members;
    let dead = members.into_iter().filter(|node| node.status != "alive");
    let dead_nodes = Vec::from_iter(dead.map(|node| node.id));

    let measuring = loan::borrow(mover, async |loan| {
        let session = Session::begin(mover, budget, args.global.json);

        let mut nodes = Vec::new();
        for machine in machines {
            nodes.push(Node::measure(&session, machine).await?);
        }
        let pairs = pairs::measure_ring(&session).await?;
        let freezes = freezes::measure(&session, loan, pairs::slowest(&pairs)).await?;
        Ok((nodes, pairs, freezes, session.lost()))
    });
    let (nodes, pairs, freezes, lost) = measuring.await?;

    let throttle = Some(limit).filter(|limit| *limit > 0 && !is_adaptive);
    let idle_freeze_us = freezes.first().map_or(0, |point| point.freeze_us);
    let estimate = |plan: &DrainPlan| Drain::estimate(plan, &pairs, throttle, idle_freeze_us);
    let drains = Vec::from_iter(plans.iter().map(estimate));

    Ok(Outcome {
        advice: advice::most_helpful(&pairs, throttle),
        throttle_bytes_per_s: throttle,
        is_throttle_adaptive: is_adaptive,
        nodes,
        dead_nodes,
        pairs,
        freezes,
        drains,
        lost,
    })
}
