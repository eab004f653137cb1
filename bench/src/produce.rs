//! `narad-bench produce`: calls and records a second, processor time and times of calls, against a
//! bare Cap'n Proto echo and the bare disk.
//!
//! Invariants: every bar is the median of pairs that took turns in this run; the first
//! pair warms up and is not counted; a run in which a call failed has no figures.

pub mod bars;
mod http;
pub mod matrix;
mod placement;

use crate::error::RigError;
use crate::limits::{PARTITIONS, TOPIC};
use crate::report::bars::{Bar, BarReport};
use crate::report::machine::Machine;
use crate::rig::bench_cluster::{ClusterArgs, Measured};
use crate::rig::echo::{EchoKind, EchoProcess};
use crate::rig::place::temp_dir_in;
use crate::rig::rounds::Rounds;
use crate::sqs;
use crate::stop::Stop;
use crate::units::parse_bytes;
use matrix::Row;
use serde_json::{Map, Value, json};
use std::time::Duration;

/// Arguments.
#[derive(Clone, Debug, clap::Args)]
pub struct ProduceArgs {
    #[command(flatten)]
    #[allow(missing_docs)]
    pub cluster: ClusterArgs,
    /// Nodes of the clusters that are measured one after the other; the bars are those of the first
    #[arg(long, default_value = "1,3", value_delimiter = ',', value_name = "N,…")]
    pub nodes: Vec<usize>,
    /// Pairs of each bar, at least 9
    #[arg(long, default_value_t = 9, value_name = "N")]
    pub pairs: usize,
    /// Length of one measurement, in ms
    #[arg(long, default_value_t = 1_000, value_name = "MS")]
    pub slot_ms: u64,
    /// Bytes that one measurement of batches writes
    #[arg(long, default_value = "128MiB", value_parser = parse_bytes, value_name = "SIZE")]
    pub bytes: u64,
    /// Only bars whose name contains this; "matrix" is the table of rates
    #[arg(long, value_name = "TEXT")]
    pub only: Option<String>,
    /// Exit with 1 when a bar falls short
    #[arg(long)]
    pub check: bool,
}

impl ProduceArgs {
    /// Whether this part is asked for.
    pub fn wants(&self, name: &str) -> bool {
        let only = self.only.as_ref();
        only.is_none_or(|text| name.contains(text.as_str()))
    }

    /// Length of one measurement.
    pub fn slot(&self) -> Duration {
        Duration::from_millis(self.slot_ms)
    }
}

/// What a run has found.
pub struct Outcome {
    /// The bars.
    pub report: BarReport,
    /// The table of rates.
    pub rows: Vec<Row>,
}

impl Outcome {
    /// For people.
    pub fn text(&self) -> String {
        let mut text = self.report.text();
        if !self.rows.is_empty() {
            text.push_str("\n\n");
            text.push_str(&matrix::text(&self.rows));
        }
        text
    }
}

/// What all parts of a run share.
pub struct Bench<'a> {
    /// The arguments.
    pub args: &'a ProduceArgs,
    /// The cluster.
    pub cluster: &'a Measured,
    /// The bare echo.
    pub echo: &'a EchoProcess,
    /// The one with a node's connection code.
    pub own_echo: &'a EchoProcess,
    /// Room on the disk.
    pub place: &'a tempfile::TempDir,
    /// Whether to end.
    pub stop: &'a Stop,
}

impl Bench<'_> {
    fn rounds(&self) -> Rounds {
        Rounds::warm(self.args.pairs)
    }
}

/// Runs everything.
pub async fn run(args: &ProduceArgs, stop: &Stop) -> Result<Outcome, RigError> {
    Rounds::check("--pairs", args.pairs)?;
    let place = temp_dir_in(&args.cluster.dir)?;
    let machine = Machine::of(place.path());

    let failed = |error| RigError::Failed(format!("the echo process: {error}"));
    let start = |kind| EchoProcess::start(kind).map_err(failed);
    let echo = start(EchoKind::Bare)?;
    let own_echo = start(EchoKind::Own)?;

    let mut bars: Vec<Bar> = Vec::new();
    let mut rows: Vec<Row> = Vec::new();
    let mut figures = Map::new();

    for (index, nodes) in args.nodes.iter().copied().enumerate() {
        let cluster = Measured::start(&args.cluster, nodes).await?;
        let bench = Bench {
            args,
            cluster: &cluster,
            echo: &echo,
            own_echo: &own_echo,
            place: &place,
            stop,
        };
        if index == 0 {
            bars.extend(bars::all(&bench, &mut figures).await?);
            bars.extend(http::bars(&bench, &mut figures).await?);
            bars.extend(placement::keyed(&bench, &mut figures).await?);
        }
        bars.extend(placement::spread(&bench, nodes, &mut figures).await?);
        if args.wants("matrix") {
            rows.extend(matrix::measure(&bench, nodes).await?);
        }
        cluster.delete(TOPIC).await?;
    }

    let wanted: Vec<_> = sqs::PRODUCE
        .into_iter()
        .filter(|row| args.wants(row.name))
        .collect();
    let slot = args.slot();
    bars.extend(sqs::bars(&args.cluster, &wanted, args.pairs, slot, &mut figures, stop).await?);

    figures.insert("matrix".into(), json!(rows));
    Ok(Outcome {
        report: BarReport {
            command: "produce",
            machine,
            bars,
            figures: Value::Object(figures),
        },
        rows,
    })
}
