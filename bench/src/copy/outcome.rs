//! What a run of `copy` came to.
//!
//! Invariants: ratios are of one round; a figure that was not measured is `-`.

use super::CopyArgs;
use super::bare::Copied;
use crate::plot::{Chart, Series};
use crate::report::bars::{Bar, BarReport, Bound, Pairs};
use crate::report::machine::Machine;
use crate::report::{self, mib, render, table};
use serde_json::json;

/// Everything once.
#[derive(Clone, Copy, Debug)]
pub(super) struct Round {
    pub(super) splice: Copied,
    pub(super) bare_splice: Copied,
    pub(super) read_send: Copied,
    pub(super) bare_read_send: Copied,
    pub(super) tls: Copied,
    pub(super) bare_tls: Copied,
    /// Bytes/s.
    pub(super) disk_read: f64,
    pub(super) disk_write: f64,
    /// Reading and writing at once, as a copy on one disk does.
    pub(super) disk_copy: f64,
    pub(super) loopback: f64,
    pub(super) rsync: Option<f64>,
    /// Processor seconds a GiB.
    pub(super) checksum_cpu: f64,
    pub(super) cores: usize,
}

impl Round {
    /// Bytes/s at which the bare splice loop and a checksum use up all cores, or the one that
    /// receives.
    fn processor(&self) -> f64 {
        let bare = self.bare_splice;
        let all = (bare.machine_cpu.unwrap_or(0.0) + self.checksum_cpu) / self.cores as f64;
        f64::from(1 << 30) / all.max(bare.target_cpu + self.checksum_cpu)
    }
}

/// What can limit a copy.
const CEILINGS: [(&str, Of<f64>); 3] = [
    ("disk", |r| r.disk_copy),
    ("loopback", |r| r.loopback),
    ("processor", Round::processor),
];

/// The lowest limit by its median, and B with splice as a share of it in each round.
fn share_of_limit(rounds: &[Round]) -> Option<(&'static str, Pairs)> {
    let over = |of: &dyn Fn(&Round) -> f64| Pairs::of(&rounds.iter().map(of).collect::<Vec<_>>());
    let medians = CEILINGS
        .into_iter()
        .filter_map(|(name, of)| Some((over(&of)?.median, name, of)));
    let (_, name, of) = medians.min_by(|one, other| one.0.total_cmp(&other.0))?;
    Some((name, over(&|r| r.splice.bytes_per_s / of(r))?))
}

/// The further bars of a copy in memory, where the processor is the limit.
fn memory_bars(rounds: &[Round]) -> [Bar; 2] {
    let per_round = |of: Of<f64>| rounds.iter().map(of).collect::<Vec<f64>>();
    [
        Bar::paired(
            "in memory: B / bare splice loop, splice",
            &per_round(|r| r.splice.bytes_per_s / r.bare_splice.bytes_per_s),
            Bound::None,
        ),
        Bar::paired(
            "in memory: CPU a GiB at the target / bare splice loop and checksum, splice",
            &per_round(|r| r.splice.target_cpu / (r.bare_splice.target_cpu + r.checksum_cpu)),
            Bound::None,
        ),
    ]
}

type Of<T> = fn(&Round) -> T;

/// The copies: what each is called.
const COPIES: [(&str, Of<Copied>); 6] = [
    ("narad, splice", |r| r.splice),
    ("bare splice loop", |r| r.bare_splice),
    ("narad, read + send", |r| r.read_send),
    ("bare read + send loop", |r| r.bare_read_send),
    ("narad, TLS", |r| r.tls),
    ("bare TLS loop", |r| r.bare_tls),
];

/// The limits.
const LIMITS: [(&str, Of<Option<f64>>); 6] = [
    ("disk read", |r| Some(r.disk_read)),
    ("disk write and sync", |r| Some(r.disk_write)),
    ("disk read and write", |r| Some(r.disk_copy)),
    ("loopback", |r| Some(r.loopback)),
    ("processor", |r| Some(r.processor())),
    ("rsync, file to file", |r| r.rsync),
];

/// Everything.
#[derive(Debug)]
pub(super) struct Outcome {
    report: BarReport,
    rounds: Vec<Round>,
    size: u64,
    lost: u64,
}

/// Both ways are held against the bare splice loop: it is what the hardware gives for the least
/// work.
fn bars(rounds: &[Round], lost: u64, in_memory: bool) -> Vec<Bar> {
    let ratios = |of: &dyn Fn(&Round) -> f64| rounds.iter().map(of).collect::<Vec<f64>>();
    let mut bars = Vec::new();
    let bare = COPIES[1].1;
    for (way, of) in [("splice", COPIES[0].1), ("read + send", COPIES[2].1)] {
        // In memory, the cost of splice is that of the machine's page allocation.
        let judged = |bound| match in_memory && way == "splice" {
            true => Bound::None,
            false => bound,
        };
        bars.push(Bar::paired(
            format!("B / bare splice loop, {way}"),
            &ratios(&|r| of(r).bytes_per_s / bare(r).bytes_per_s),
            judged(Bound::AtLeast(0.9)),
        ));
        bars.push(Bar::paired(
            format!("CPU a GiB at the source / bare splice loop, {way}"),
            &ratios(&|r| of(r).source_cpu / bare(r).source_cpu),
            Bound::AtMost(1.25),
        ));
        bars.push(Bar::paired(
            format!("CPU a GiB at the target without checksum / bare splice loop, {way}"),
            &ratios(&|r| (of(r).target_cpu - r.checksum_cpu) / bare(r).target_cpu),
            judged(Bound::AtMost(1.25)),
        ));
    }

    bars.push(Bar::paired(
        "B / bare TLS loop, TLS",
        &ratios(&|r| r.tls.bytes_per_s / r.bare_tls.bytes_per_s),
        Bound::AtLeast(0.9),
    ));
    let lost = Bar::single("records lost", "count", lost as f64, Bound::AtMost(0.0));
    bars.push(lost);
    bars
}

impl Outcome {
    pub(super) fn new(args: &CopyArgs, machine: Machine, rounds: Vec<Round>, lost: u64) -> Self {
        let copied = |copied: Copied| {
            json!({
                "bytes_per_s": copied.bytes_per_s,
                "source_cpu_s_per_gib": copied.source_cpu,
                "target_cpu_s_per_gib": copied.target_cpu,
            })
        };

        let figures = json!({
            "size_bytes": args.size,
            "streams": args.streams,
            "in_memory": args.in_memory,
            "limit": share_of_limit(&rounds).map(|(name, share)| json!({ "name": name, "share": share })),
            "rounds": rounds.iter().map(|r| json!({
                "splice": copied(r.splice),
                "bare_splice": copied(r.bare_splice),
                "read_send": copied(r.read_send),
                "bare_read_send": copied(r.bare_read_send),
                "tls": copied(r.tls),
                "bare_tls": copied(r.bare_tls),
                "disk_read_bytes_per_s": r.disk_read,
                "disk_write_bytes_per_s": r.disk_write,
                "disk_copy_bytes_per_s": r.disk_copy,
                "processor_bytes_per_s": r.processor(),
                "loopback_bytes_per_s": r.loopback,
                "rsync_bytes_per_s": r.rsync,
                "checksum_cpu_s_per_gib": r.checksum_cpu,
            })).collect::<Vec<_>>(),
            "lost": lost,
        });

        let mut bars = bars(&rounds, lost, args.in_memory);
        if args.in_memory {
            bars.extend(memory_bars(&rounds));
        }

        let report = BarReport {
            command: "copy",
            machine,
            bars,
            figures,
        };
        Self {
            report,
            rounds,
            size: args.size,
            lost,
        }
    }

    fn spread(&self, of: impl Fn(&Round) -> Option<f64>) -> Option<Pairs> {
        let values: Vec<f64> = self.rounds.iter().filter_map(of).collect();
        Pairs::of(&values)
    }

    fn chart(&self) -> Chart {
        let line = |at: usize, name: &str, dashed, of: &dyn Fn(&Round) -> Option<f64>| Series {
            name: name.to_owned(),
            points: self
                .rounds
                .iter()
                .enumerate()
                .filter_map(|(i, r)| Some((i as f64 + 1.0, of(r)? / f64::from(1 << 20))))
                .collect(),
            dashed,
            colour: at,
        };
        let copies = COPIES.iter().enumerate();
        let mut series: Vec<Series> = copies
            .map(|(at, (name, of))| line(at, name, false, &|r| Some(of(r).bytes_per_s)))
            .collect();
        let limits = LIMITS.iter().enumerate();
        series.extend(limits.map(|(at, (name, of))| line(at, name, true, of)));
        series.retain(|series| !series.points.is_empty());
        Chart {
            title: "Bandwidth of a copy, and what limits it".into(),
            x: "round".into(),
            y: "MiB/s".into(),
            falling: true,
            series,
        }
    }
}

impl report::Outcome for Outcome {
    fn report(&self) -> &BarReport {
        &self.report
    }

    fn text(&self) -> String {
        let mut out = table(&[
            "",
            ">MiB/s",
            ">q1 .. q3",
            ">CPU s/GiB at the source",
            ">at the target",
        ]);

        let speed = |p: Option<Pairs>| {
            p.map_or(["-".into(), "-".into()], |p| {
                let spread = format!("{} .. {}", mib(p.q1 as u64), mib(p.q3 as u64));
                [mib(p.median as u64), spread]
            })
        };
        let seconds = |p: Option<Pairs>| p.map_or("-".into(), |p| format!("{:.3}", p.median));

        for (name, of) in COPIES {
            let [median, spread] = speed(self.spread(|r| Some(of(r).bytes_per_s)));
            out.add_row(vec![
                name.to_owned(),
                median,
                spread,
                seconds(self.spread(|r| Some(of(r).source_cpu))),
                seconds(self.spread(|r| Some(of(r).target_cpu))),
            ]);
        }
        for (name, of) in LIMITS {
            let [median, spread] = speed(self.spread(of));
            out.add_row(vec![
                name.to_owned(),
                median,
                spread,
                "-".into(),
                "-".into(),
            ]);
        }

        let checksum = seconds(self.spread(|r| Some(r.checksum_cpu)));
        let share = share_of_limit(&self.rounds).map_or(String::new(), |(name, p)| {
            format!(
                "\n\nthe limit is the {name}; B with splice is {:.2} of it ({:.2} .. {:.2})",
                p.median, p.q1, p.q3
            )
        });

        format!(
            "copies of {} MiB, each with its syncs; medians of {} rounds; the checksum alone costs {checksum} \
             CPU s/GiB\n\n{}{share}\n\n{}\n\nlost: {}",
            mib(self.size),
            self.rounds.len(),
            render(&out),
            self.report.text(),
            self.lost
        )
    }

    fn lost(&self) -> u64 {
        self.lost
    }

    fn charts(&self) -> Vec<(&'static str, Chart)> {
        vec![("copy", self.chart())]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bars_compare_within_a_round() {
        let copied = |b: f64, source_cpu, target_cpu| Copied {
            bytes_per_s: b,
            source_cpu,
            target_cpu,
            machine_cpu: Some(1.9),
        };
        let round = Round {
            tls: copied(48.0, 0.5, 0.5),
            bare_tls: copied(50.0, 0.5, 0.5),
            splice: copied(95.0, 0.2, 0.6),
            bare_splice: copied(100.0, 0.2, 0.4),
            read_send: copied(80.0, 0.3, 0.4),
            bare_read_send: copied(100.0, 0.2, 0.4),
            disk_read: 200.0,
            disk_write: 150.0,
            disk_copy: 100.0,
            cores: 2,
            loopback: 900.0,
            rsync: None,
            checksum_cpu: 0.1,
        };

        let bars = bars(&[round; 9], 0, false);
        let ok: Vec<bool> = bars.iter().map(|bar| bar.ok).collect();
        assert_eq!(ok, [true, true, true, false, false, true, true, true]);
        assert!((bars[2].value.unwrap() - 1.25).abs() < 1e-9);

        let limit = |round| share_of_limit(&[round; 9]).map(|(name, share)| (name, share.median));
        assert_eq!(limit(round), Some(("disk", 0.95)));
        let disk_copy = f64::MAX;
        let loopback = f64::MAX;
        let fast = Round {
            disk_copy,
            loopback,
            ..round
        };
        assert_eq!(limit(fast), Some(("processor", 95.0 / f64::from(1 << 30))));
    }
}
