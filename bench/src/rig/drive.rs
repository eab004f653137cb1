//! Driving calls: as many at a time as wanted, or as many a second.
//!
//! Invariants: at a wanted rate the time of a call counts from when it was due, not from when there
//! was room to send it, so a server that stalls cannot hide it by being asked less often.

use super::callers::Caller;
use crate::cpu::{self, Cpu, Ticks};
use crate::error::RigError;
use crate::report::bars::Pairs;
use crate::report::{histogram, record_since};
use crate::rig::rounds::each;
use crate::stop::Stop;
use hdrhistogram::Histogram;
use narad_wire::error::WireError;
use narad_wire::runtime::tasks;
use serde_json::{Value, json};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Calls at a wanted rate that may be under way; further ones wait, and their time counts.
const OPEN_IN_FLIGHT: usize = 4_096;

/// What a measurement came to.
#[derive(Clone, Debug)]
pub struct Slot {
    /// Calls that were answered.
    pub calls: u64,
    /// Records that they were for.
    pub records: u64,
    /// Payload bytes.
    pub bytes: u64,
    /// Seconds on the clock, from the first call to the last answer.
    pub seconds: f64,
    /// Processor seconds of the processes that answered, where they are known.
    pub cpu_seconds: Option<f64>,
    /// Processor seconds of the thread that called.
    pub client_cpu_seconds: f64,
    /// Times of the calls, in µs.
    pub times: Histogram<u64>,
    /// The share of the processors' time that a hypervisor held back meanwhile.
    pub stolen_percent: f64,
}

impl Slot {
    /// Calls a second.
    pub fn calls_per_s(&self) -> f64 {
        self.calls as f64 / self.seconds
    }

    /// Records a second.
    pub fn records_per_s(&self) -> f64 {
        self.records as f64 / self.seconds
    }

    /// Bytes a second.
    pub fn bytes_per_s(&self) -> f64 {
        self.bytes as f64 / self.seconds
    }

    /// Processor seconds for a million records.
    pub fn cpu_s_per_million(&self) -> Option<f64> {
        Some(self.cpu_seconds? * 1e6 / self.records as f64)
    }

    /// The calling thread's processor time for a record, in µs.
    pub fn client_cpu_us(&self) -> f64 {
        self.client_cpu_seconds * 1e6 / self.records as f64
    }

    /// A quantile of the times, in µs.
    pub fn us(&self, quantile: f64) -> u64 {
        self.times.value_at_quantile(quantile)
    }
}

/// How long calls are made.
#[derive(Clone, Copy, Debug)]
pub enum Until {
    /// For this time.
    Time(Duration),
    /// For so many calls.
    Calls(u64),
}

struct Tally {
    began: Ticks,
    thread_began_s: f64,
    calls: Cell<u64>,
    records: Cell<u64>,
    failed: Cell<u64>,
    last: RefCell<String>,
    times: RefCell<Histogram<u64>>,
}

impl Tally {
    fn new() -> Rc<Self> {
        Rc::new(Self {
            began: Ticks::now(),
            thread_began_s: cpu::thread(),
            calls: Cell::new(0),
            records: Cell::new(0),
            failed: Cell::new(0),
            last: RefCell::default(),
            times: RefCell::new(histogram()),
        })
    }

    fn note(&self, since: Instant, result: Result<u64, WireError>) {
        match result {
            Ok(records) => {
                self.calls.set(self.calls.get() + 1);
                self.records.set(self.records.get() + records);
                record_since(&mut self.times.borrow_mut(), since);
            }
            Err(error) => {
                self.failed.set(self.failed.get() + 1);
                *self.last.borrow_mut() = error.to_string();
            }
        }
    }

    fn slot(
        &self,
        record_bytes: u64,
        seconds: f64,
        cpu: (Option<f64>, Option<f64>),
    ) -> Result<Slot, RigError> {
        let calls = self.calls.get();
        let failed = self.failed.get();
        if failed > 0 || calls == 0 {
            let calls = calls + failed;
            let last = self.last.borrow();
            let why = format!("{failed} of {calls} calls failed, the last one with: {last}");
            return Err(RigError::Failed(why));
        }
        Ok(Slot {
            calls,
            records: self.records.get(),
            bytes: self.records.get() * record_bytes,
            seconds,
            cpu_seconds: cpu.0.zip(cpu.1).map(|(before, after)| after - before),
            client_cpu_seconds: cpu::thread() - self.thread_began_s,
            times: self.times.borrow().clone(),
            stolen_percent: Ticks::now().stolen_since(self.began),
        })
    }
}

/// Keeps `concurrent` calls under way, each over a connection of its own as far as there are so
/// many.
///
/// # Errors
/// [`RigError::Failed`] when one failed, [`RigError::Stopped`].
pub async fn closed<C: Caller + 'static>(
    caller: &Rc<C>,
    concurrent: usize,
    until: Until,
    cpu: &Cpu,
    stop: &Stop,
) -> Result<Slot, RigError> {
    let tally = Tally::new();
    let begun = Rc::new(Cell::new(0_u64));
    let before = cpu.seconds();
    let began = Instant::now();

    let mut tasks = Vec::with_capacity(concurrent);
    for at in 0..concurrent {
        let caller = caller.clone();
        let tally = tally.clone();
        let begun = begun.clone();
        let stop = stop.clone();
        tasks.push(tasks::spawn(async move {
            loop {
                let more = match until {
                    Until::Time(time) => began.elapsed() < time,
                    Until::Calls(calls) => begun.get() < calls,
                };
                if !more || stop.wanted() || tally.failed.get() > 0 {
                    return;
                }
                begun.set(begun.get() + 1);
                let since = Instant::now();
                let result = caller.call(at).await;
                tally.note(since, result);
            }
        }));
    }

    for task in tasks {
        task.await;
    }

    let seconds = began.elapsed().as_secs_f64();
    stop.check()?;
    tally.slot(caller.record_bytes(), seconds, (before, cpu.seconds()))
}

/// Makes `rate` calls a second for `time`, over `connections` in turn.
///
/// # Errors
/// As [`closed`].
pub async fn open<C: Caller + 'static>(
    caller: &Rc<C>,
    connections: usize,
    rate: f64,
    time: Duration,
    cpu: &Cpu,
    stop: &Stop,
) -> Result<Slot, RigError> {
    let calls = (rate * time.as_secs_f64()).ceil().max(1.0) as usize;
    open_while(caller, connections, rate, |n| n < calls, cpu, stop).await
}

/// Makes `rate` calls a second, over `connections` in turn, as long as `more` says so, which is
/// asked before each with the number of those before it.
///
/// # Errors
/// As [`closed`].
pub async fn open_while<C: Caller + 'static>(
    caller: &Rc<C>,
    connections: usize,
    rate: f64,
    more: impl Fn(usize) -> bool,
    cpu: &Cpu,
    stop: &Stop,
) -> Result<Slot, RigError> {
    let tally = Tally::new();
    let room = std::sync::Arc::new(Semaphore::new(OPEN_IN_FLIGHT));
    let before = cpu.seconds();
    let began = Instant::now();

    for n in (0..).take_while(|n| more(*n)) {
        let due = began + Duration::from_secs_f64(n as f64 / rate);
        let early = due.saturating_duration_since(Instant::now());
        if !early.is_zero() {
            glommio::timer::sleep(early).await;
        }
        if stop.wanted() || tally.failed.get() > 0 {
            break;
        }

        let permit = room.clone().acquire_owned().await;
        let caller = caller.clone();
        let tally = tally.clone();
        tasks::spawn(async move {
            let _permit = permit;
            let result = caller.call(n % connections).await;
            tally.note(due, result);
        })
        .detach();
    }

    let all = u32::try_from(OPEN_IN_FLIGHT).expect("it fits");
    let _ended = room.acquire_many(all).await;
    stop.check()?;

    let seconds = began.elapsed().as_secs_f64();
    tally.slot(caller.record_bytes(), seconds, (before, cpu.seconds()))
}

/// Measurements of one kind, for programs.
pub fn slots(slots: &[Slot]) -> Value {
    let of = |figure: &dyn Fn(&Slot) -> f64| Pairs::of(&each(slots, figure));
    let cpus: Option<Vec<f64>> = slots.iter().map(Slot::cpu_s_per_million).collect();
    json!({
        "calls_per_s": of(&Slot::calls_per_s),
        "records_per_s": of(&Slot::records_per_s),
        "bytes_per_s": of(&Slot::bytes_per_s),
        "cpu_s_per_million_records": cpus.and_then(|cpus| Pairs::of(&cpus)),
        "client_cpu_s_per_million_records": of(&Slot::client_cpu_us),
        "p50_us": of(&|slot| slot.us(0.5) as f64),
        "p99_us": of(&|slot| slot.us(0.99) as f64),
        "stolen_percent": of(&|slot| slot.stolen_percent),
    })
}
