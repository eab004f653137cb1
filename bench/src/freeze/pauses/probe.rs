//! One move as a producer and a worker see it, who call the node that takes no part in it.
//!
//! Each job of the probe has a fresh key, and a fresh id if the case has ids, so nothing but the
//! move holds it up. A produce can succeed into an ingress WAL long before its job can run. The
//! probe therefore goes on until the worker has jobs that were produced after the move had ended.
//!
//! Invariants: a job of the probe that does not come, or comes twice, fails the run, and so does
//! any other job that comes.

use super::cases::{Case, Size};
use crate::error::{RigError, call};
use crate::freeze::jobs::{Span, ack_each, longest_us};
use crate::rig::callers::{CONSUME_ROUND, value};
use crate::rig::moves::{Mover, Route, check_flipped};
use crate::rig::stock::Stock;
use futures::channel::mpsc;
use glommio::timer::sleep;
use narad_wire::client::calls::ConsumeRequest;
use narad_wire::client::{Client, Lease, Record, random_dedup_id};
use narad_wire::error::WireError;
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Between two jobs, and so the least gap that can be measured.
const PRODUCE_EVERY: Duration = Duration::from_millis(10);
/// So many new jobs must have run before the move, and again after it.
const STEADY_JOBS: usize = 20;
/// Far beyond the target, since a new poll would make up for a wake-up that a move has lost.
const POLL: ConsumeRequest = ConsumeRequest {
    wait_ms: 5_000,
    ..CONSUME_ROUND
};

/// One move, from its order until jobs flow again.
#[derive(Debug, serde::Serialize)]
pub(super) struct Pause {
    pub(super) longest_gap_ms: f64,
    /// With its retries.
    pub(super) slowest_produce_ms: f64,
    /// As the target reports it.
    pub(super) freeze_ms: f64,
    /// Over the time of the whole move.
    pub(super) copy_mib_per_s: f64,
    pub(super) copy_records_per_s: f64,
    /// Delivered jobs that were produced after the move had ended.
    jobs_after_move: usize,
    /// Old ids that the new owner was given again, and has dropped.
    dropped_repeats: usize,
}

struct Probe {
    stock: Stock,
    has_ids: bool,
    /// When the produce of each job began that has not come yet, by its key.
    awaited: RefCell<HashMap<Vec<u8>, Instant>>,
    /// The same times of the jobs that have come.
    delivered: RefCell<Vec<Instant>>,
    should_end: Cell<bool>,
    is_last_sent: Cell<bool>,
}

pub(super) async fn one_move(mover: &Mover, case: Case, size: Size) -> Result<Pause, RigError> {
    let topic = case.name();
    let bytes = mover.log_bytes(topic).await?;
    let client = Client::new(vec![mover.bystander(topic, Route::Follower).await?]);
    let probe = Probe {
        stock: Stock::of(&client, topic, &mover.stop),
        has_ids: case.has_ids(),
        awaited: RefCell::default(),
        delivered: RefCell::default(),
        should_end: Cell::new(false),
        is_last_sent: Cell::new(false),
    };

    let moving = async {
        probe.until_steady(Instant::now()).await?;
        let ordered = Instant::now();
        let (_, moved) = mover.once(topic, Route::Follower, bytes, 0).await?;
        check_flipped(&moved)?;

        let ended = Instant::now();
        probe.until_steady(ended).await?;
        probe.should_end.set(true);
        Ok((ordered, moved, ended))
    };
    let (taken, to_ack) = mpsc::unbounded();
    let acking = ack_each(&probe.stock, to_ack);
    let ((ordered, moved, ended), produces, gaps, _) =
        futures::try_join!(moving, probe.produce(), probe.work(taken), acking)?;

    let mut repeats = Vec::new();
    if case.has_ids() {
        let value = value(size.record_bytes as usize);
        let numbers = [0, size.records / 2, size.records - 1];
        repeats.extend(numbers.map(|number| case.record(number, &value)));
        probe.stock.until_dropped(&repeats).await?;
    }
    client.close().await;

    let move_s = moved.elapsed_ms.max(1) as f64 / 1e3;
    Ok(Pause {
        longest_gap_ms: longest_us(&gaps, ordered) as f64 / 1e3,
        slowest_produce_ms: longest_us(&produces, ordered) as f64 / 1e3,
        freeze_ms: moved.freeze_us as f64 / 1e3,
        copy_mib_per_s: moved.bytes_done as f64 / f64::from(1 << 20) / move_s,
        copy_records_per_s: size.records as f64 / move_s,
        jobs_after_move: probe.delivered_since(ended),
        dropped_repeats: repeats.len(),
    })
}

impl Probe {
    /// How many of the jobs that were produced from this time on have come.
    fn delivered_since(&self, since: Instant) -> usize {
        let delivered = self.delivered.borrow();
        delivered.iter().filter(|sent| **sent >= since).count()
    }

    async fn until_steady(&self, since: Instant) -> Result<(), RigError> {
        while self.delivered_since(since) < STEADY_JOBS {
            self.stock.go_on(since, "new jobs to be delivered")?;
            sleep(PRODUCE_EVERY).await;
        }
        Ok(())
    }

    /// Produces one job after the other, and returns how long each took.
    async fn produce(&self) -> Result<Vec<Span>, RigError> {
        let mut produces = Vec::new();
        while !self.is_last_sent.get() {
            // The worker must know this before the last job comes, or it would poll once more.
            self.is_last_sent.set(self.should_end.get());
            let name = random_dedup_id();
            let mut record = Record::new(Vec::new()).key(name.as_str());
            if self.has_ids {
                record = record.dedup_id(&name);
            }

            let began = Instant::now();
            self.awaited.borrow_mut().insert(name.into_bytes(), began);
            self.produce_until_taken(&[record], began).await?;
            produces.push((began, Instant::now()));
            sleep(PRODUCE_EVERY.saturating_sub(began.elapsed())).await;
        }
        Ok(produces)
    }

    /// An ordered topic refuses a job that has waited too long, and producers then try again.
    async fn produce_until_taken(&self, job: &[Record], began: Instant) -> Result<(), RigError> {
        let is_refusal = |error: &WireError| error.is_transient() && !error.outcome_unknown();
        loop {
            match self.stock.produce(job).await {
                Err(RigError::Call { error, .. }) if is_refusal(&error) => {}
                result => return result,
            }
            self.stock.go_on(began, "a job to be taken")?;
            sleep(PRODUCE_EVERY).await;
        }
    }

    /// Takes every job of the probe, and returns the gaps between the deliveries. The topic's
    /// `max_leases` bounds the channel.
    async fn work(&self, taken: mpsc::UnboundedSender<Lease>) -> Result<Vec<Span>, RigError> {
        let Stock { client, topic, .. } = &self.stock;
        let mut gaps = Vec::new();
        let mut last = Instant::now();
        while !(self.is_last_sent.get() && self.awaited.borrow().is_empty()) {
            self.stock.go_on(last, "a confirmed job")?;
            let jobs = match client.consume_once(topic, POLL).await {
                Err(error) if error.is_transient() => continue,
                jobs => call("consuming", jobs)?,
            };

            let now = Instant::now();
            for job in jobs {
                let key = job.record.key.unwrap_or_default();
                let Some(sent) = self.awaited.borrow_mut().remove(&key) else {
                    let offset = job.lease.offset;
                    let why = format!("record {offset} of {topic} came again, or before its turn");
                    return Err(RigError::Failed(why));
                };
                self.delivered.borrow_mut().push(sent);
                gaps.push((std::mem::replace(&mut last, now), now));
                // If the receiver is gone, its own error ends the run.
                let _ = taken.unbounded_send(job.lease);
            }
        }
        Ok(gaps)
    }
}
