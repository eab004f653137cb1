//! `copy` over a link: whole moves take turns with a bare TCP stream of as many bytes.

use super::{CopyArgs, Side, mover};
use crate::error::RigError;
use crate::freeze::text_lines;
use crate::link::{Link, cannot_link};
use crate::node::Cluster;
use crate::plot::Chart;
use crate::report::bars::{Bar, BarReport, Bound};
use crate::report::{self, machine::Machine};
use crate::rig::place::program;
use crate::rig::rounds::ratios;
use crate::stop::Stop;
use serde_json::json;
use std::path::Path;
use std::time::Duration;

/// 1 Gbit/s. On a faster link the disk or the processor may be the limit, so a copy's share has no
/// bound.
const JUDGED_UP_TO_BYTES_PER_S: u64 = 125_000_000;

/// The share of a bare stream that a copy has to reach.
fn share_bound(rtt: Duration, bytes_per_s: u64, has_raised_buffers: bool) -> Bound {
    match rtt.as_micros() {
        _ if bytes_per_s > JUDGED_UP_TO_BYTES_PER_S => Bound::None,
        ..=2_000 => Bound::AtLeast(0.9),
        2_001..=20_000 => Bound::AtLeast(0.7),
        20_001..=150_000 if has_raised_buffers => Bound::AtLeast(0.75),
        _ => Bound::None,
    }
}

/// The rounds' bars.
pub(super) struct Outcome {
    report: BarReport,
    lost: u64,
}

pub(super) async fn run(
    args: &CopyArgs,
    link: &Link,
    disk: &Path,
    stop: &Stop,
) -> Result<Outcome, RigError> {
    let machine = Machine::of(disk);
    let mut cluster = Cluster::start_on(
        Some(link.network.clone()),
        &program(args.narad.as_ref()),
        disk,
        2,
        &[],
    )?;
    cluster.keep = args.keep;

    let mover = mover(&cluster, stop).await?;
    let lines = text_lines(args.input.as_ref())?;
    let mut side = Side::new(&cluster, &mover, &lines, args.size);

    let mut copies = Vec::new();
    let mut streams = Vec::new();
    let mut times_ms = Vec::new();
    for round in 0..args.rounds {
        eprintln!("copy: round {} of {}", round + 1, args.rounds);
        copies.push(side.copy().await?.bytes_per_s);
        let moved = side.partition.last_move().expect("it has just moved");
        times_ms.push(moved.elapsed_ms as f64);
        let stream = link.network.try_stream(0, 1, moved.bytes_done);
        streams.push(stream.map_err(cannot_link)?);
    }
    let lost = side.partition.end().await?.lost;

    let speed = |name, rates: &[f64]| {
        let rates: Vec<f64> = rates.iter().map(|rate| rate / f64::from(1 << 20)).collect();
        Bar::median(name, "MiB/s", &rates, Bound::None)
    };
    let bound = share_bound(link.rtt, link.bytes_per_s, link.tcp_buffers.is_some());
    let name = format!("move of {} MiB", report::mib(args.size));
    let mut bars = Vec::from(link.timed(&name, &times_ms, None));
    bars.extend([
        speed("B", &copies),
        speed("bare TCP stream of as many bytes", &streams),
        Bar::paired("B / bare TCP stream", &ratios(&copies, &streams), bound),
        Bar::single("records lost", "count", lost as f64, Bound::AtMost(0.0)),
    ]);

    let mut report = BarReport {
        command: "copy",
        machine,
        bars,
        figures: json!({
            "size_bytes": args.size,
            "in_memory": args.in_memory,
            "copies_bytes_per_s": copies,
            "streams_bytes_per_s": streams,
            "lost": lost,
        }),
    };
    link.describe(&mut report);
    Ok(Outcome { report, lost })
}

impl report::Outcome for Outcome {
    fn report(&self) -> &BarReport {
        &self.report
    }

    fn text(&self) -> String {
        format!("{}\n\nlost: {}", self.report.text(), self.lost)
    }

    fn lost(&self) -> u64 {
        self.lost
    }

    fn charts(&self) -> Vec<(&'static str, Chart)> {
        Vec::new()
    }
}
