//! Works off a backlog of a fair topic and of a plain one, with several layouts of the keys.
//!
//! Invariants: the node has the default memory, which decides how much it keeps of its reads; each
//! key has as many jobs in every layout.

use super::OnceArgs;
use crate::error::RigError;
use crate::flow::{self, BATCH, TOPIC, WorkOff};
use crate::report::bars::{Bar, Bound};
use crate::rig::bench_cluster::Measured;
use crate::rig::callers::Marks;
use crate::rig::rounds::{Rounds, compare, each};
use crate::stop::Stop;
use narad_wire::client::Settings;
use serde_json::{Value, json};

/// A backlog of `--bytes` has so many keys.
const KEYS_PER_BACKLOG: u64 = 1_000;

struct Layout {
    name: &'static str,
    keys: u64,
    is_scattered: bool,
    /// Of a fair topic, over that of a plain one.
    speed: Bound,
    /// How often a fair topic reads its backlog.
    reads: Bound,
}

const LAYOUTS: [Layout; 4] = [
    Layout {
        name: "scattered",
        keys: 1_000,
        is_scattered: true,
        speed: Bound::AtLeast(0.45),
        reads: Bound::None,
    },
    Layout {
        name: "in blocks",
        keys: 1_000,
        is_scattered: false,
        speed: Bound::AtLeast(0.25),
        reads: Bound::None,
    },
    Layout {
        name: "many scattered",
        keys: 10_000,
        is_scattered: true,
        speed: Bound::AtLeast(0.25),
        reads: Bound::AtMost(2.5),
    },
    Layout {
        name: "many in blocks",
        keys: 10_000,
        is_scattered: false,
        speed: Bound::None,
        reads: Bound::AtMost(5.0),
    },
];

async fn work_off(
    args: &OnceArgs,
    cluster: &Measured,
    layout: &Layout,
    stop: &Stop,
) -> Result<WorkOff, RigError> {
    let calls = args.calls() * layout.keys / KEYS_PER_BACKLOG;
    let marks = match layout.is_scattered {
        true => Marks::ScatteredKeys(layout.keys),
        false => Marks::KeyBlocks((calls * BATCH as u64).div_ceil(layout.keys)),
    };
    let caller = flow::producer(cluster, marks).await?;
    let records = flow::produce(&caller, calls, cluster, stop).await?.records;

    flow::work_off(cluster, records, stop).await
}

pub(super) async fn measure(
    args: &OnceArgs,
    bars: &mut Vec<Bar>,
    stop: &Stop,
) -> Result<Value, RigError> {
    let cluster = Measured::start(&args.cluster, 1).await?;
    let mut figures = json!({});

    for layout in &LAYOUTS {
        let runs = Rounds::USUAL.of_two(layout.name, async |side| {
            let mut settings = Settings::default();
            settings.fair = side == 0;
            cluster.fresh_with(TOPIC, 1, &settings).await?;
            work_off(args, &cluster, layout, stop).await
        });
        let runs = runs.await?;

        let order = if layout.is_scattered {
            "scattered"
        } else {
            "in blocks"
        };
        let backlog = format!("backlog of {} keys, {order}", layout.keys);
        let rates = runs
            .each_ref()
            .map(|runs| each(runs, |run| run.records_per_s));
        let name = format!("{backlog}: speed fair / plain");
        let [fair, plain] = compare(bars, &name, rates, layout.speed);

        let times_read = each(&runs[0], |run| run.times_read);
        let name = format!("{backlog}: bytes read / stored");
        bars.push(Bar::paired(name, &times_read, layout.reads));
        figures[layout.name] = json!({"fair": fair, "plain": plain});
    }
    Ok(figures)
}
