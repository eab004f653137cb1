//! The report of `narad-bench cluster`: as text, as JSON and as a plot.

use super::drains::Drain;
use super::freezes::FreezePoint;
use super::nodes::Node;
use super::pairs::{self, Pair};
use crate::plot::{Chart, Series};
use crate::report::machine::describe;
use crate::report::{render, table};
use narad_text::units::{
    format_micros, format_millis, format_partly_known_size, format_rate, format_size,
};
use serde::Serialize;

/// A row says so if the writer has reached less than this part of its W/B.
const RATIO_REACHED_MIN: f64 = 0.8;

#[derive(Debug, Serialize)]
pub(super) struct Outcome {
    pub(super) nodes: Vec<Node>,
    /// Members that were not measured.
    pub(super) dead_nodes: Vec<String>,
    pub(super) pairs: Vec<Pair>,
    /// Of the slowest pair.
    pub(super) freezes: Vec<FreezePoint>,
    pub(super) drains: Vec<Drain>,
    /// The cluster's own fixed throttle, which the drains have.
    pub(super) throttle_bytes_per_s: Option<u64>,
    pub(super) is_throttle_adaptive: bool,
    pub(super) advice: String,
    /// Confirmed records that were missing or changed after a move.
    pub(super) lost: u64,
}

impl Outcome {
    pub(super) fn text(&self) -> String {
        let advice = narad_cli::wrap_text(&self.advice);
        let parts = [
            self.machines(),
            self.produces(),
            self.bandwidths(),
            self.freezes(),
            self.drains(),
            format!("The change that would help most\n{advice}"),
            format!("lost: {}", self.lost),
        ];
        parts.join("\n\n")
    }

    fn machines(&self) -> String {
        let mut lines = vec!["Machines".to_owned()];
        for Node { machine, .. } in &self.nodes {
            let free = machine
                .disk_free_bytes
                .map_or("unknown".into(), format_size);
            lines.push(format!(
                "{}: Narad {}, shards {}, free space {free}",
                machine.id, machine.version, machine.shards
            ));

            let hardware = machine.hardware.iter().flat_map(describe);
            let warning = machine
                .disk_warning
                .iter()
                .map(|why| format!("warning: {why}"));
            lines.extend(hardware.chain(warning).map(|line| format!("  {line}")));
        }

        let dead = self.dead_nodes.iter();
        lines.extend(dead.map(|id| format!("{id}: dead, and not measured")));
        lines.join("\n")
    }

    fn produces(&self) -> String {
        let mut rows = table(&["node", ">median", ">p99", ">round trip alone"]);
        for node in &self.nodes {
            rows.add_row([
                node.machine.id.clone(),
                format_micros(node.produce_us.p50),
                format_micros(node.produce_us.p99),
                format_micros(node.round_trip_us.p50),
            ]);
        }
        format!("A synced produce of 1 KiB\n{}", render(&rows))
    }

    fn bandwidths(&self) -> String {
        let mut rows = table(&["from", "to", ">B", ">moved", ">took", "bottleneck"]);
        for pair in &self.pairs {
            let bottleneck = pair.bottleneck.map(|part| part.to_string());
            rows.add_row([
                pair.from.clone(),
                pair.to.clone(),
                format_rate(pair.bytes_per_s),
                format_size(pair.bytes),
                format_millis(pair.elapsed_ms),
                bottleneck.unwrap_or_else(|| "too short to tell".into()),
            ]);
        }
        format!(
            "B, the speed of a move without a throttle\n{}",
            render(&rows)
        )
    }

    fn freezes(&self) -> String {
        let mut rows = table(&[
            ">W/B",
            ">B",
            ">converged",
            ">freeze",
            ">longest",
            ">client's pause",
            ">slowest produce",
            "",
        ]);
        for point in &self.freezes {
            let mut remarks = Vec::new();
            if point.ratio < point.wanted_ratio * RATIO_REACHED_MIN {
                remarks.push(format!("fell short of {:.2}", point.wanted_ratio));
            }
            let on_link = point.link_freeze_us.map(format_micros);
            remarks.extend(on_link.map(|time| format!("throttled; on a link {time}")));

            rows.add_row([
                format!("{:.2}", point.ratio),
                format_rate(point.bytes_per_s),
                format!("{} of {}", point.converged_moves, point.moves),
                format_micros(point.freeze_us),
                format_micros(point.longest_freeze_us),
                format_micros(point.longest_pause_us),
                format_micros(point.slowest_produce_us),
                remarks.join("; "),
            ]);
        }

        let mut text = format!("The freeze {}, while W is written\n", self.slowest_route());
        text += &render(&rows);
        text += "\nThe freeze is the median. The pause is the longest time without a new job.";
        if let Some(rate) = self.throttled_rate() {
            text += &format!(
                "\nWhere this client cannot write fast enough, B is throttled. A freeze lifts the \
                 throttle,\nso those rows also give the freeze on a link that carries only {rate}."
            );
        }
        text
    }

    fn drains(&self) -> String {
        let mut rows = table(&["node", ">partitions", ">size", ">would take"]);
        for drain in &self.drains {
            rows.add_row([
                drain.node.clone(),
                drain.partitions.to_string(),
                format_partly_known_size(drain.bytes, drain.are_all_sizes_known),
                format_millis(drain.estimated_ms),
            ]);
        }

        let mut lines = vec!["A drain today".to_owned(), render(&rows)];
        if let Some(limit) = self.throttle_bytes_per_s {
            lines.push(format!("The throttle is {}.", format_rate(limit)));
        }
        if self.is_throttle_adaptive {
            lines
                .push("The adaptive throttle can double these times beside busy producers.".into());
        }
        let blockers = self.drains.iter().flat_map(|drain| &drain.blockers);
        lines.extend(blockers.map(|blocker| format!("note: {blocker}")));
        lines.join("\n")
    }

    fn slowest_route(&self) -> String {
        let Pair { from, to, .. } = pairs::slowest(&self.pairs);
        format!("from {from} to {to}")
    }

    fn throttled_rate(&self) -> Option<String> {
        let point = self.freezes.iter().find(|point| point.throttled)?;
        Some(format_rate(point.bytes_per_s))
    }

    pub(super) fn chart(&self) -> Chart {
        let line = |name: String, colour, of: fn(&FreezePoint) -> Option<u64>| {
            let place = |point: &FreezePoint| Some((point.ratio, of(point)? as f64 / 1e3));
            let mut points = Vec::from_iter(self.freezes.iter().filter_map(place));
            points.sort_by(|left, right| left.0.total_cmp(&right.0));
            Series {
                name,
                points,
                dashed: false,
                colour,
            }
        };

        let real = format_rate(pairs::slowest(&self.pairs).bytes_per_s);
        let throttled = self.throttled_rate().unwrap_or_default();
        let series = vec![
            line(format!("freeze, at the real B of {real}"), 0, |point| {
                (!point.throttled).then_some(point.freeze_us)
            }),
            line("the client's longest pause".into(), 1, |point| {
                Some(point.longest_pause_us)
            }),
            line(format!("freeze, throttled to {throttled}"), 3, |point| {
                point.throttled.then_some(point.freeze_us)
            }),
            line(
                format!("freeze on a link of {throttled}, computed"),
                2,
                |point| point.link_freeze_us,
            ),
        ];

        Chart {
            title: format!("The freeze of a move {}", self.slowest_route()),
            x: "W/B: write rate over copy bandwidth".into(),
            y: "ms".into(),
            falling: false,
            series,
        }
    }
}
