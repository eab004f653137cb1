//! Load with a content ledger: one producer, some consumers, and what they have seen.
//!
//! Invariants: a record is in the ledger before it is sent; an answer that was lost
//! leaves it unknown and it is sent again; consumers acknowledge only the records of checks.

mod repeats;

use crate::error::RigError;
use crate::figures::histogram;
use crate::ledger::{Delivery, Ledger, wall_ms};
use crate::limits::{
    BATCH_BYTES, BATCH_EVERY, BATCH_RECORDS, CONSUME_BYTES, CONSUME_RECORDS, CONSUME_WAIT,
    PRODUCE_IN_FLIGHT, RETRIES, RETRY_PAUSE,
};
use crate::lines::Lines;
use crate::own_topic::{in_use, is_of_a_check};
use crate::servers::Servers;
use hdrhistogram::Histogram;
use narad_cli::stderr_line;
use narad_wire::client::{Lease, Record};
use narad_wire::error::{ErrorCode, WireError};
use narad_wire::runtime::tasks;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// How a load is shaped.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// Lines are put together until a record has so many bytes; 0: a record a line.
    pub record_bytes: usize,
    /// A batch is so much time's worth of the rate: how coarse the writer is.
    pub batch_every: Duration,
    /// Produce calls in flight.
    pub in_flight: usize,
    /// Every fourth record that names no partition has a key, so that both ways of routing are
    /// used.
    pub keys: bool,
}

impl Default for Shape {
    fn default() -> Self {
        Self {
            record_bytes: 0,
            batch_every: BATCH_EVERY,
            in_flight: PRODUCE_IN_FLIGHT,
            keys: true,
        }
    }
}

/// What clients saw in one kind of time: while a partition moves, or while it does not.
#[derive(Debug)]
pub struct Timings {
    /// Produce calls until everything of them is acknowledged, in µs.
    pub produce_us: Histogram<u64>,
    /// From the sending of a record to its first delivery, in µs.
    pub delivery_us: Histogram<u64>,
}

impl Default for Timings {
    fn default() -> Self {
        Self {
            produce_us: histogram(),
            delivery_us: histogram(),
        }
    }
}

impl Timings {
    /// Takes another's samples over.
    pub fn add(&mut self, other: &Self) {
        self.produce_us.add(&other.produce_us).expect("both grow");
        self.delivery_us.add(&other.delivery_us).expect("both grow");
    }
}

/// What all tasks of a run share. One executor, so cells are enough; no borrow lives across a wait.
pub struct Load {
    /// Topic.
    pub topic: String,
    /// The one partition that is written to, or wherever the cluster puts records.
    pub partition: Cell<Option<u32>>,
    /// The ledger.
    pub ledger: RefCell<Ledger>,
    /// Bytes that were acknowledged.
    pub acked_bytes: Cell<u64>,
    /// Times of produce calls, in µs, while [`Load::measure`] is set.
    pub produce_us: RefCell<Histogram<u64>>,
    /// Whether times of produce calls are recorded.
    pub measure: Cell<bool>,
    /// What clients saw while nothing moved, and during moves; while [`Load::measure`] is set.
    pub seen: RefCell<[Timings; 2]>,
    /// A move is running.
    pub moving: Cell<bool>,
    /// Records sent again after a lost answer.
    pub sent_again: Cell<u64>,
    /// Calls that failed and were repeated.
    pub failed_calls: Cell<u64>,
    /// How long consumers hold each record before they ack it.
    pub job_time: Cell<Duration>,
    /// Records that are held now.
    pub jobs: Cell<usize>,
    /// The most that were held at once.
    pub jobs_max: Cell<usize>,
    /// Acks of records that were not confirmed.
    pub failed_acks: Cell<u64>,
    /// No more is produced.
    pub stop: Cell<bool>,
    /// Consumers end.
    pub done: Cell<bool>,
    /// Why the run cannot go on, once that is so.
    pub failure: RefCell<Option<RigError>>,
    /// The lanes that have no produce call under way. A lane goes on only when all of its batch is
    /// acknowledged.
    free_lanes: RefCell<Vec<usize>>,
    repeats: RefCell<repeats::Repeats>,
    shape: Shape,
    began: Instant,
    /// When each record was sent, in µs since the beginning, by number.
    sent_us: RefCell<Vec<u64>>,
}

fn us_since(began: Instant) -> u64 {
    u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX)
}

impl Load {
    /// A load on a topic; `run` is the name of the run in every record.
    pub fn new(topic: &str, partition: Option<u32>, run: String) -> Rc<Self> {
        Self::shaped(topic, partition, run, Shape::default())
    }

    /// As [`Load::new`], of another shape.
    pub fn shaped(topic: &str, partition: Option<u32>, run: String, shape: Shape) -> Rc<Self> {
        Rc::new(Self {
            topic: topic.to_owned(),
            partition: Cell::new(partition),
            ledger: RefCell::new(Ledger::new(run)),
            acked_bytes: Cell::new(0),
            produce_us: RefCell::new(histogram()),
            measure: Cell::new(true),
            seen: RefCell::default(),
            moving: Cell::new(false),
            sent_again: Cell::new(0),
            failed_calls: Cell::new(0),
            job_time: Cell::default(),
            jobs: Cell::new(0),
            jobs_max: Cell::new(0),
            failed_acks: Cell::new(0),
            stop: Cell::new(false),
            done: Cell::new(false),
            failure: RefCell::new(None),
            free_lanes: RefCell::new((0..shape.in_flight).collect()),
            repeats: RefCell::default(),
            shape,
            began: Instant::now(),
            sent_us: RefCell::default(),
        })
    }

    /// A record was delivered for the first time.
    fn first_delivery(&self, number: usize) {
        if !self.measure.get() {
            return;
        }
        let Some(sent) = self.sent_us.borrow().get(number).copied() else {
            return;
        };
        let us = us_since(self.began).saturating_sub(sent);
        self.seen.borrow_mut()[usize::from(self.moving.get())]
            .delivery_us
            .record(us)
            .expect("the histogram grows");
    }

    /// Whether the run cannot go on.
    pub fn failed(&self) -> bool {
        self.failure.borrow().is_some()
    }

    /// The cluster has acknowledged a record, or its repeat.
    fn acked(&self, number: usize, record: Record) {
        let mut ledger = self.ledger.borrow_mut();
        if ledger.acked(number) {
            self.acked_bytes.update(|sum| sum + record.bytes() as u64);
            if ledger.carried.dedup {
                self.repeats
                    .borrow_mut()
                    .acked(number, record, Instant::now());
            }
        }
    }

    /// Tells the first, second, fourth failure and so on.
    fn count_failed(&self, call: &str, error: &WireError) {
        self.failed_calls.update(|count| count + 1);
        if self.failed_calls.get().is_power_of_two() {
            stderr_line!("{call} failed: {error}");
        }
    }

    fn fail(&self, error: RigError) {
        self.failure.borrow_mut().get_or_insert(error);
        self.stop.set(true);
    }
}

/// A line, or as many as make a record of `bytes`.
fn payload(lines: &mut Lines, bytes: usize) -> Vec<u8> {
    let mut payload = lines.line().to_vec();
    while payload.len() < bytes {
        payload.push(b'\n');
        payload.extend_from_slice(lines.line());
    }
    payload
}

/// Makes a lane's next batch, at most so many bytes of payload beside repeats.
fn batch(
    load: &Load,
    lane: usize,
    lines: &mut Lines,
    max_bytes: usize,
) -> (Vec<usize>, Vec<Record>, usize) {
    let mut ledger = load.ledger.borrow_mut();
    let mut sent_us = load.sent_us.borrow_mut();
    let mut numbers = Vec::new();
    let mut records = Vec::new();
    let mut bytes = 0;
    let now = wall_ms();

    while records.len() < BATCH_RECORDS && bytes < max_bytes {
        let payload = payload(lines, load.shape.record_bytes);
        let key = if ledger.carried.ordered {
            Some(ledger.next_key(lane))
        } else {
            (load.shape.keys && load.partition.get().is_none() && (numbers.len() % 4 == 0))
                .then(|| payload.iter().take(8).copied().collect::<Vec<u8>>())
        };
        let (number, value) = ledger.next(key.as_deref(), &payload);
        sent_us.push(us_since(load.began));
        bytes += value.len();
        numbers.push(number);
        let record = Record {
            key,
            ..Record::new(value)
        };
        records.push(ledger.equip(number, record, now));
    }

    if ledger.carried.dedup {
        load.repeats
            .borrow_mut()
            .add_to(&mut numbers, &mut records, Instant::now());
    }
    (numbers, records, bytes)
}

/// Produces until [`Load::stop`] or, with `limit`, until so many bytes are acknowledged; at `rate`
/// bytes/s, or as fast as it goes with 0. Returns when nothing is in flight any more.
pub async fn produce(
    load: &Rc<Load>,
    servers: &Rc<Servers>,
    lines: &mut Lines,
    rate: u64,
    limit: Option<u64>,
) {
    let began = Instant::now();
    let mut sent_bytes = 0_u64;
    // A moment's worth at most, so that slow rates are steady and not in bursts.
    let worth = rate as f64 * load.shape.batch_every.as_secs_f64();
    let max_bytes = match rate {
        0 => BATCH_BYTES,
        _ => (worth as usize).clamp(1, BATCH_BYTES),
    };

    while !load.stop.get() && limit.is_none_or(|limit| sent_bytes < limit) {
        if load.free_lanes.borrow().is_empty() {
            glommio::timer::sleep(Duration::from_millis(1)).await;
            continue;
        }
        if rate > 0 {
            let due = Duration::from_secs_f64(sent_bytes as f64 / rate as f64);
            if let Some(early) = due.checked_sub(began.elapsed()) {
                glommio::timer::sleep(early.min(Duration::from_millis(100))).await;
                continue;
            }
        }

        let lane = load.free_lanes.borrow_mut().pop().expect("one is free");
        let left = limit.map_or(usize::MAX, |limit| (limit - sent_bytes) as usize);
        let (numbers, records, bytes) = batch(load, lane, lines, max_bytes.min(left));
        sent_bytes += bytes as u64;
        let load = load.clone();
        let servers = servers.clone();
        tasks::spawn(async move {
            send(&load, &servers, numbers, records).await;
            load.free_lanes.borrow_mut().push(lane);
        })
        .detach();
    }

    while load.free_lanes.borrow().len() < load.shape.in_flight {
        glommio::timer::sleep(Duration::from_millis(1)).await;
    }
}

/// Sends one batch until every record of it is acknowledged.
async fn send(load: &Load, servers: &Servers, mut numbers: Vec<usize>, mut records: Vec<Record>) {
    let mut failures = 0;
    let began = Instant::now();
    while !records.is_empty() {
        let error = match servers
            .produce(&load.topic, &records, load.partition.get())
            .await
        {
            Ok(results) => {
                let mut refused = None;
                let mut results = results.into_iter();
                let mut again = Vec::new();
                for (number, record) in numbers.drain(..).zip(records.drain(..)) {
                    match results.next() {
                        Some(Ok(_)) => load.acked(number, record),
                        Some(Err(fault)) => {
                            refused = Some(WireError::Fault(fault));
                            again.push((number, record));
                        }
                        None => again.push((number, record)),
                    }
                }
                (numbers, records) = again.into_iter().unzip();
                if records.is_empty() {
                    break;
                }
                refused.unwrap_or(WireError::Protocol {
                    message: "fewer results than records".to_owned(),
                })
            }
            Err(error) => error,
        };

        failures += 1;
        load.count_failed("produce", &error);
        if error.outcome_unknown() {
            load.sent_again
                .set(load.sent_again.get() + records.len() as u64);
        }

        // An ordered topic refuses a key until its owner is back.
        let may_pass = error.is_transient() || error.code() == Some(ErrorCode::Dead);
        if failures >= RETRIES || !(may_pass || error.outcome_unknown()) {
            if !error.outcome_unknown() {
                let mut ledger = load.ledger.borrow_mut();
                numbers.iter().for_each(|number| ledger.refused(*number));
            }
            let why = format!("producing failed {RETRIES} times in a row, last with: {error}");
            load.fail(RigError::Failed(why));
            return;
        }
        glommio::timer::sleep(RETRY_PAUSE).await;
    }

    if load.measure.get() {
        let us = us_since(began);
        load.produce_us
            .borrow_mut()
            .record(us)
            .expect("the histogram grows");
        load.seen.borrow_mut()[usize::from(load.moving.get())]
            .produce_us
            .record(us)
            .expect("the histogram grows");
    }
}

/// Consumes, checks and acknowledges until [`Load::done`].
pub async fn consume(load: &Rc<Load>, servers: &Rc<Servers>) {
    let wait_ms = u32::try_from(CONSUME_WAIT.as_millis()).expect("a short wait");
    while !load.done.get() {
        let call = servers.consume(&load.topic, CONSUME_RECORDS, CONSUME_BYTES, wait_ms);
        let deliveries = match call.await {
            Ok(deliveries) => deliveries,
            Err(error) => {
                load.count_failed("consume", &error);
                glommio::timer::sleep(RETRY_PAUSE).await;
                continue;
            }
        };
        if deliveries.is_empty() {
            continue;
        }

        let is_others =
            |value: &[u8]| load.ledger.borrow().number_of(value).is_none() && !is_of_a_check(value);
        if deliveries.iter().any(|job| is_others(&job.record.value)) {
            let leases = Vec::from_iter(deliveries.iter().map(|job| job.lease));
            return give_up_topic(load, servers, &leases).await;
        }

        let mut leases = Vec::with_capacity(deliveries.len());
        let mut numbers = Vec::new();
        {
            let mut ledger = load.ledger.borrow_mut();
            let received = wall_ms();
            for delivery in &deliveries {
                let key = delivery.record.key.as_deref();
                let value = &delivery.record.value;
                ledger.check_time(&delivery.record, received);
                if ledger.check_headers(&delivery.record)
                    && ledger.leased(delivery.lease, key, value) == Delivery::First
                    && let Some(number) = ledger.number_of(value)
                {
                    load.first_delivery(number);
                }
                if ledger.carried.ordered {
                    numbers.extend(ledger.number_of(value));
                }
                // A wrong record is acknowledged too: it would only come again, and the totals
                // tell of it.
                leases.push(delivery.lease);
            }
            ledger.check_order(&numbers);
        }

        if load.job_time.get().is_zero() {
            ack(load, servers, &leases, &numbers).await;
        } else {
            start_jobs(load.clone(), servers.clone(), leases, numbers);
        }
    }
}

/// Ends the run at a job of someone else's, and gives it back without using up a delivery.
async fn give_up_topic(load: &Load, servers: &Servers, leases: &[Lease]) {
    load.fail(in_use(&load.topic, "has got jobs of others"));
    load.done.set(true);

    // If this fails, the jobs come again when their leases end.
    if let Err(error) = servers.next().return_unread(&load.topic, leases).await {
        load.count_failed("giving jobs back", &error);
    }
}

/// Holds records for the job time beside their consumer, which goes on. The topic's `max_leases`
/// bounds their number.
fn start_jobs(load: Rc<Load>, servers: Rc<Servers>, leases: Vec<Lease>, numbers: Vec<usize>) {
    load.jobs.update(|jobs| jobs + leases.len());
    load.jobs_max.update(|most| most.max(load.jobs.get()));
    tasks::spawn(async move {
        glommio::timer::sleep(load.job_time.get()).await;
        ack(&load, &servers, &leases, &numbers).await;
        load.jobs.update(|jobs| jobs - leases.len());
    })
    .detach();
}

/// A lost or refused acknowledgement means a duplicate later, nothing else.
async fn ack(load: &Load, servers: &Servers, leases: &[Lease], numbers: &[usize]) {
    load.ledger.borrow_mut().done(numbers);
    let failed = match servers.ack(&load.topic, leases).await {
        Ok(results) => {
            let faults = results.iter().filter_map(|result| result.as_ref().err());
            if let (Some(fault), 0) = (faults.clone().next(), load.failed_acks.get()) {
                stderr_line!("the first ack that is refused: {:?}: {fault}", fault.code);
            }
            faults.count()
        }
        Err(error) => {
            load.count_failed("ack", &error);
            leases.len()
        }
    };
    load.failed_acks.update(|count| count + failed as u64);
}
