//! Moves of a partition with leases and waiting records, in rounds with one that has none.
//!
//! Invariants: both partitions have the same log and the same worker; a lease that a move has
//! lost fails the run, and so does a record that comes twice.

use super::{FreezeArgs, REST};
use crate::error::RigError;
use crate::report::bars::{Bar, Bound};
use crate::report::{Spread, render, spread_ms, table};
use crate::rig::moves::{Mover, Route, check_flipped};
use crate::rig::rounds::Rounds;
use crate::rig::stock::{self, PUT_OFF, SMALL_BYTES, Stock};
use crate::stop::Stop;
use futures::StreamExt;
use futures::channel::mpsc;
use narad_cli::stderr_line;
use narad_wire::client::Lease;
use narad_wire::client::calls::Settle;
use std::cell::Cell;
use std::time::{Duration, Instant};

/// Between two deliveries: short beside a freeze, and long enough to leave the processors to the
/// move.
const WORKER_PAUSE: Duration = Duration::from_micros(300);
/// Ready records before each move: the worker needs half a minute for them.
const BACKLOG: u64 = 100_000;
/// How long before the freeze and after the move the worker's times count.
const MARGIN: Duration = Duration::from_millis(50);

/// One move.
#[derive(Debug, serde::Serialize)]
struct Flip {
    freeze_us: u64,
    longest_ack_us: u64,
    longest_gap_us: u64,
}

/// The moves of both partitions, by round.
#[derive(Debug, serde::Serialize)]
pub(super) struct Compared {
    leases: u32,
    waiting: u64,
    with: Vec<Flip>,
    without: Vec<Flip>,
}

impl Compared {
    pub(super) fn bars(&self) -> [Bar; 3] {
        let bar = |name: &str, most, of: fn(&Flip, &Flip) -> (u64, u64)| {
            let pairs = self
                .with
                .iter()
                .zip(&self.without)
                .map(|(with, without)| of(with, without));
            let ratios: Vec<f64> = pairs.map(|(a, b)| a as f64 / b as f64).collect();
            Bar::paired(name, &ratios, Bound::AtMost(most))
        };
        [
            bar("freeze with jobs / without", 1.2, |with, without| {
                (with.freeze_us, without.freeze_us)
            }),
            bar("longest ack / freeze, with jobs", 3.0, |with, _| {
                (with.longest_ack_us, with.freeze_us)
            }),
            bar(
                "longest gap in deliveries / freeze, with jobs",
                3.0,
                |with, _| (with.longest_gap_us, with.freeze_us),
            ),
        ]
    }

    pub(super) fn table(&self) -> String {
        let mut out = table(&[
            ">leases",
            ">waiting",
            ">freeze ms p50/p99/max",
            ">longest ack",
            ">longest gap",
        ]);
        for (leases, waiting, flips) in [
            (0, 0, &self.without),
            (self.leases, self.waiting, &self.with),
        ] {
            let spread = |of: fn(&Flip) -> u64| spread_ms(&Spread::of(flips.iter().map(of)));
            out.add_row(vec![
                leases.to_string(),
                waiting.to_string(),
                spread(|flip| flip.freeze_us),
                spread(|flip| flip.longest_ack_us),
                spread(|flip| flip.longest_gap_us),
            ]);
        }
        render(&out)
    }
}

pub(super) async fn measure(
    args: &FreezeArgs,
    mover: &Mover,
    stop: &Stop,
) -> Result<Option<Compared>, RigError> {
    let leases = u64::from(args.leases);
    let waiting = args.waiting;
    if leases + waiting == 0 {
        return Ok(None);
    }

    let create = async |topic, how| {
        stderr_line!("freeze: filling {topic}");
        let stock = Stock::create(mover.servers.next(), topic, &stock::settings(), stop).await?;
        stock.fill(waiting + leases + BACKLOG, SMALL_BYTES).await?;
        stock.work_off(waiting, &[how]).await?;
        let held = stock::leases(&stock.take(leases).await?);
        Ok::<_, RigError>((stock, held))
    };

    let (with, held) = create("freeze-jobs.narad-bench", PUT_OFF).await?;
    let (without, done) = create("freeze-no-jobs.narad-bench", Settle::Ack).await?;
    without.settle(&done, Settle::Ack).await?;

    let mut stocks = [with, without];
    let mut next_offsets = [waiting + leases; 2];
    let flips = Rounds::cold(args.moves as usize).of_two("freezes with jobs", async |side| {
        one_move(mover, &mut stocks[side], &mut next_offsets[side]).await
    });
    let [with, without] = flips.await?;

    stocks[0].settle(&held, Settle::Ack).await?;
    for stock in stocks {
        stock.delete().await?;
    }

    Ok(Some(Compared {
        leases: args.leases,
        waiting,
        with,
        without,
    }))
}

/// The beginning and the end of a wait.
pub(super) type Span = (Instant, Instant);

/// The worker calls the old owner throughout, which forwards after the flip.
async fn one_move(
    mover: &Mover,
    stock: &mut Stock,
    next_offset: &mut u64,
) -> Result<Flip, RigError> {
    glommio::timer::sleep(REST).await;
    mover.prefer_owner(stock.topic).await?;
    stock.client = mover.servers.next().clone();
    let bytes = mover.log_bytes(stock.topic).await?;

    let over = Cell::new(false);
    let (taken, to_ack) = mpsc::unbounded();
    let moving = async {
        glommio::timer::sleep(MARGIN).await;
        let moved = mover.once(stock.topic, Route::Next, bytes, 0).await;
        glommio::timer::sleep(MARGIN).await;
        over.set(true);
        moved
    };
    let (moved, gaps, acks) = futures::join!(
        moving,
        take_each(stock, next_offset, &over, taken),
        ack_each(stock, to_ack)
    );

    let (ordered, moved) = moved?;
    let gaps = gaps?;
    let acks = acks?;
    check_flipped(&moved)?;
    stock.fill(gaps.len() as u64, SMALL_BYTES).await?;

    let catch_up = Duration::from_millis(moved.elapsed_ms)
        .saturating_sub(Duration::from_micros(moved.freeze_us));
    let from = ordered + catch_up - MARGIN;
    Ok(Flip {
        freeze_us: moved.freeze_us,
        longest_ack_us: longest_us(&acks, from),
        longest_gap_us: longest_us(&gaps, from),
    })
}

pub(super) fn longest_us(spans: &[Span], from: Instant) -> u64 {
    let late = spans.iter().filter(|(_, end)| *end >= from);
    late.map(|(began, end)| (*end - *began).as_micros() as u64)
        .max()
        .unwrap_or(0)
}

/// Takes one record after the other, and returns the gaps between them. The topic's `max_leases`
/// bounds the channel.
async fn take_each(
    stock: &Stock,
    next_offset: &mut u64,
    over: &Cell<bool>,
    taken: mpsc::UnboundedSender<Lease>,
) -> Result<Vec<Span>, RigError> {
    let mut gaps = Vec::new();
    let mut last = Instant::now();
    while !over.get() {
        let lease = stock.take(1).await?[0].lease;
        let now = Instant::now();
        gaps.push((std::mem::replace(&mut last, now), now));
        if lease.offset.0 < *next_offset {
            let why = format!("record {} of {} came again", lease.offset, stock.topic);
            return Err(RigError::Failed(why));
        }
        *next_offset = lease.offset.0 + 1;
        if taken.unbounded_send(lease).is_err() {
            break;
        }
        glommio::timer::sleep(WORKER_PAUSE).await;
    }
    Ok(gaps)
}

/// Acks beside the deliveries, so that a slow ack is no gap.
pub(super) async fn ack_each(
    stock: &Stock,
    leases: mpsc::UnboundedReceiver<Lease>,
) -> Result<Vec<Span>, RigError> {
    let mut acks = Vec::new();
    let mut batches = leases.ready_chunks(stock::BATCH as usize);
    while let Some(batch) = batches.next().await {
        let began = Instant::now();
        stock.settle(&batch, Settle::Ack).await?;
        acks.push((began, Instant::now()));
    }
    Ok(acks)
}
