//! `narad-bench throttle`: what moves cost others while copies adapt to them, and what that costs
//! the moves.
//!
//! Invariants: no moves, adaptive moves and unthrottled moves take turns within one run, under one
//! load that goes on all the time; a ratio is of slots of one round; a record that does not come is
//! a failed run.

mod foreground;

use crate::cpu::Ticks;
use crate::error::RigError;
use crate::report::bars::{Bar, BarReport, Bound, Pairs};
use crate::report::machine::Machine;
use crate::rig::bench_cluster::{ClusterArgs, Measured};
use crate::rig::drive::{self, Until};
use crate::rig::moves::Mover;
use crate::rig::rounds::{Rounds, each};
use crate::stop::Stop;
use crate::units::parse_bytes;
use foreground::{Running, Times};
use serde_json::{Value, json};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// The topic whose partitions move.
const MOVING: &str = "narad-bench-moving";
/// How many.
const PARTITIONS: u32 = 8;
/// The topic of the load.
const FOREGROUND: &str = "narad-bench-foreground";
/// Its partitions, for each node.
const FOREGROUND_PARTITIONS: u32 = 2;
/// Connections over which it comes.
const CONNECTIONS: usize = 16;
/// Bytes of a record that fills a moving partition.
const FILL_BYTES: usize = 512 << 10;
/// The load alone between two slots: old copies are reclaimed, and nodes learn what is usual for
/// it.
const REST: Duration = Duration::from_secs(2);
/// The most that the foreground's p99 may be while things move, in ms.
const P99_MAX_MS: f64 = 10.0;

/// Arguments.
#[derive(Clone, Debug, clap::Args)]
pub struct ThrottleArgs {
    #[command(flatten)]
    #[allow(missing_docs)]
    pub cluster: ClusterArgs,
    /// Turns, at least 9
    #[arg(long, default_value_t = 9, value_name = "N")]
    pub turns: usize,
    /// Bytes of each of the eight partitions that move
    #[arg(long, default_value = "128MiB", value_parser = parse_bytes, value_name = "SIZE")]
    pub bytes: u64,
    /// Produce calls a second, one record of 1 KiB each
    #[arg(long, default_value_t = 1_000.0, value_name = "CALLS")]
    pub rate: f64,
    /// Seconds of a slot without moves
    #[arg(long, default_value_t = 3.0, value_name = "SECONDS")]
    pub quiet: f64,
    /// Exit with 1 when a bar falls short
    #[arg(long)]
    pub check: bool,
}

/// What happens in a slot beside the load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Quiet,
    Adaptive,
    Unthrottled,
}

const KINDS: [Kind; 3] = [Kind::Quiet, Kind::Adaptive, Kind::Unthrottled];

/// What one slot came to.
struct Measure {
    times: Times,
    /// Bytes a second that moved.
    bytes_per_s: f64,
    /// Orders that waited for an old copy.
    waited: usize,
    /// Share of the processors' time that a hypervisor held back, in percent.
    stolen_percent: f64,
}

/// One round of the benchmark (`--turns` counts them): a slot of each kind, in the order of
/// [`KINDS`].
type Round = [Measure; 3];

/// Runs everything.
pub async fn run(args: &ThrottleArgs, stop: &Stop) -> Result<BarReport, RigError> {
    Rounds::check("--turns", args.turns)?;
    if !(args.rate >= 50.0 && args.quiet >= 1.0) {
        return Err(RigError::Failed(
            "a p99 needs --rate 50 and --quiet 1 at least".into(),
        ));
    }
    let machine = Machine::of(&args.cluster.dir);
    let cluster = Measured::start(&args.cluster, 2).await?;
    // The load of calls is another machine's: it is not to wait for the copies of nodes that happen
    // to be here. Not before the nodes are started, which would inherit it.
    narad_wire::runtime::request_short_time_slices();
    let mover = Mover::new(cluster.servers(), stop).await?;
    mover.take_over().await?;
    let rounds = all(args, &cluster, &mover).await?;
    Ok(BarReport {
        command: "throttle",
        machine,
        bars: bars(&rounds),
        figures: figures(args, &rounds),
    })
}

async fn all(
    args: &ThrottleArgs,
    cluster: &Measured,
    mover: &Mover,
) -> Result<Vec<Round>, RigError> {
    let nodes = u32::try_from(cluster.servers().len()).unwrap_or(2);
    cluster.fresh(MOVING, PARTITIONS).await?;
    let topic = FOREGROUND_PARTITIONS * nodes.max(2);
    cluster.fresh(FOREGROUND, topic).await?;
    eprintln!("filling {PARTITIONS} partitions");
    let filler = Rc::new(cluster.producer(MOVING, 8, (1, FILL_BYTES)).await?);
    let calls = (args.bytes * u64::from(PARTITIONS) / FILL_BYTES as u64).max(1);
    drive::closed(&filler, 8, Until::Calls(calls), cluster.cpu(), &mover.stop).await?;

    let load = Running::start(cluster, args.rate).await?;
    let kinds = Rounds::warm(args.turns).of_many("moves beside a load", KINDS.len(), async |at| {
        let measure = slot(args, cluster, &load, KINDS[at], mover).await?;
        eprintln!("{:?}: {}", KINDS[at], told(&measure));
        Ok(measure)
    });
    let mut kinds = kinds.await?;
    load.end().await;
    let round = |_| std::array::from_fn(|at| kinds[at].remove(0));
    Ok((0..args.turns).map(round).collect())
}

async fn slot(
    args: &ThrottleArgs,
    cluster: &Measured,
    load: &Running,
    kind: Kind,
    mover: &Mover,
) -> Result<Measure, RigError> {
    let stop = &mover.stop;
    mover.throttle(Some((0, kind != Kind::Unthrottled))).await?;
    beside(cluster, load, stop, async {
        glommio::timer::sleep(REST).await;
        mover.reclaimed().await;
        Ok(())
    })
    .await?;

    let before = Ticks::now();
    if kind == Kind::Quiet {
        let quiet = async {
            glommio::timer::sleep(Duration::from_secs_f64(args.quiet)).await;
            Ok(())
        };
        let (times, ()) = beside(cluster, load, stop, quiet).await?;
        return Ok(Measure {
            times,
            bytes_per_s: 0.0,
            waited: 0,
            stolen_percent: Ticks::now().stolen_since(before),
        });
    }

    let (times, done) = beside(cluster, load, stop, mover.all(MOVING)).await?;
    let bytes: u64 = done.moves.iter().map(|finished| finished.bytes_done).sum();
    Ok(Measure {
        times,
        bytes_per_s: bytes as f64 / done.seconds,
        waited: done.waited,
        stolen_percent: Ticks::now().stolen_since(before),
    })
}

/// What the load takes while something happens.
async fn beside<T>(
    cluster: &Measured,
    load: &Running,
    stop: &Stop,
    work: impl Future<Output = Result<T, RigError>>,
) -> Result<(Times, T), RigError> {
    let over = Cell::new(false);
    let work = async {
        let came = work.await?;
        over.set(true);
        Ok(came)
    };
    let times = load.slot(cluster, || !over.get(), stop);
    // A load that is stopped, or fails, does not wait for what happens beside it.
    futures::future::try_join(times, work).await
}

fn told(slot: &Measure) -> String {
    format!(
        "p99 of produce / delivery {:.2} / {:.2} ms ({:.0} % stolen), {:.0} MiB/s moved",
        slot.times.produce_p99_us() / 1e3,
        slot.times.delivery_p99_us() / 1e3,
        slot.stolen_percent,
        slot.bytes_per_s / f64::from(1 << 20),
    )
}

fn bars(rounds: &[Round]) -> Vec<Bar> {
    let produce = each(rounds, |[quiet, adaptive, _]| {
        adaptive.times.produce_p99_us() / quiet.times.produce_p99_us()
    });
    let delivery = each(rounds, |[quiet, adaptive, _]| {
        adaptive.times.delivery_p99_us() / quiet.times.delivery_p99_us()
    });
    let share = each(rounds, |[_, adaptive, unthrottled]| {
        adaptive.bytes_per_s / unthrottled.bytes_per_s
    });
    let p99_ms = |of, p99_us: fn(&Times) -> f64| {
        let values = each(rounds, |[_, adaptive, _]| p99_us(&adaptive.times) / 1e3);
        let name = format!("p99 of {of}, 8 partitions moving");
        Bar::median(name, "ms", &values, Bound::AtMost(P99_MAX_MS))
    };

    vec![
        Bar::paired(
            "p99 of produce, 8 partitions moving / none",
            &produce,
            Bound::None,
        ),
        Bar::paired(
            "p99 of delivery, 8 partitions moving / none",
            &delivery,
            Bound::None,
        ),
        Bar::paired(
            "B of adaptive copies / of unthrottled ones",
            &share,
            Bound::None,
        ),
        p99_ms("produce", Times::produce_p99_us),
        p99_ms("delivery", Times::delivery_p99_us),
    ]
}

fn figures(args: &ThrottleArgs, rounds: &[Round]) -> Value {
    let of = |at: usize| {
        let values =
            |figure: &dyn Fn(&Measure) -> f64| Pairs::of(&each(rounds, |round| figure(&round[at])));
        json!({
            "produce_p50_us": values(&|slot| slot.times.produce.us(0.5) as f64),
            "produce_p99_us": values(&|slot| slot.times.produce_p99_us()),
            "delivery_p50_us": values(&|slot| slot.times.delivery.value_at_quantile(0.5) as f64),
            "delivery_p99_us": values(&|slot| slot.times.delivery_p99_us()),
            "calls_per_s": values(&|slot| slot.times.produce.calls_per_s()),
            "moved_bytes_per_s": values(&|slot| slot.bytes_per_s),
            "stolen_percent": values(&|slot| slot.stolen_percent),
            "orders_that_waited": rounds.iter().map(|round| round[at].waited).sum::<usize>(),
        })
    };
    let unthrottled = each(rounds, |[quiet, _, unthrottled]| {
        unthrottled.times.produce_p99_us() / quiet.times.produce_p99_us()
    });
    json!({
        "bytes_a_partition": args.bytes,
        "partitions": PARTITIONS,
        "calls_per_s": args.rate,
        "without_moves": of(0),
        "adaptive": of(1),
        "unthrottled": of(2),
        "produce_p99_unthrottled_over_none": Pairs::of(&unthrottled),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rig::drive::Slot;

    fn measure(p99_us: u64, bytes_per_s: f64) -> Measure {
        let mut times = crate::report::histogram();
        times.record_n(p99_us, 1_000).unwrap();
        Measure {
            times: Times {
                produce: Slot {
                    calls: 1_000,
                    records: 1_000,
                    bytes: 1_000 << 10,
                    seconds: 1.0,
                    cpu_seconds: None,
                    client_cpu_seconds: 0.0,
                    times: times.clone(),
                    stolen_percent: 0.0,
                },
                delivery: times,
            },
            bytes_per_s,
            waited: 0,
            stolen_percent: 0.0,
        }
    }

    #[test]
    fn bars_compare_slots_of_one_round() {
        // The machine is slower in every round, for all kinds alike.
        let rounds: Vec<Round> = (1..=9)
            .map(|n| {
                [
                    measure(n * 1_000, 0.0),
                    measure(n * 1_400, 60e6 / n as f64),
                    measure(n * 4_000, 100e6 / n as f64),
                ]
            })
            .collect();

        let values: Vec<_> = bars(&rounds)
            .iter()
            .map(|b| (b.value.unwrap(), b.ok))
            .collect();
        let near = |at: usize, wanted: f64| (values[at].0 - wanted).abs() < 0.01 && values[at].1;
        assert!(near(0, 1.4) && near(1, 1.4) && near(2, 0.6), "{values:?}");
        assert!(near(3, 7.0) && near(4, 7.0), "{values:?}");

        let bad: Vec<Round> = (0..9)
            .map(|_| {
                [
                    measure(1_000, 0.0),
                    measure(10_100, 4e6),
                    measure(2_000, 10e6),
                ]
            })
            .collect();
        assert!(bars(&bad)[3..].iter().all(|bar| !bar.ok));
        assert!(bars(&rounds[..8]).iter().all(|bar| !bar.ok), "too few");
    }
}
