//! `narad-bench check --job-control`: jobs that are postponed, rejected, repeated and cancelled
//! beside the main load.
//!
//! They have topics of their own, with ids that count until done, and one worker. One partition
//! begins with large jobs, among which a few stay delayed or leased for the whole run, so that it
//! has to be compacted.

mod ledger;

pub use ledger::Report;

use crate::limits::{RETRIES, RETRY_PAUSE};
use crate::servers::Servers;
use glommio::timer::sleep;
use ledger::{Kind, Ledger, POSTPONE_FOR, REASON, Step};
use narad_core::routing::partition_for_key;
use narad_wire::client::{
    CancelOutcome, Failure, PartitionView, Produced, Record, Settings, Stored, Task, WorkerOptions,
};
use narad_wire::error::WireError;
use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

const PARTITIONS: u32 = 3;
/// Large jobs: more bytes than a partition may keep after their acks.
const LARGE_JOBS: usize = 300;
const LARGE_BYTES: usize = 256 << 10;
/// Of so many large jobs, one stays delayed and one leased.
const UNFINISHED_EVERY: usize = 100;
/// What a partition may keep: twice its unfinished records, and 64 MiB.
const KEPT_MAX_BYTES: usize = 2 * (2 * LARGE_JOBS / UNFINISHED_EVERY) * LARGE_BYTES + (64 << 20);
/// Longer than any run.
const LONG_DELAY: Duration = Duration::from_secs(30 * 86_400);
/// Between two small jobs, so that they hardly show in the main load's figures.
const PAUSE: Duration = Duration::from_millis(20);

struct Run<'a> {
    servers: &'a Servers,
    urgent: String,
    normal: String,
    dead: String,
    ledger: RefCell<Ledger>,
    /// Delayed records to cancel at the end, and whether each must still be there.
    delayed: RefCell<Vec<(Record, bool)>>,
    /// The jobs that were leased for the whole run may end.
    is_ending: Cell<bool>,
}

/// Creates topics that begin with `prefix`, and produces until `stop` is set. The rest may take
/// `patience`.
///
/// # Errors
/// [`WireError`] of a call that has failed for good.
pub async fn run(
    servers: &Servers,
    prefix: &str,
    stop: &Cell<bool>,
    patience: Duration,
) -> Result<Report, WireError> {
    let [urgent, normal, dead] =
        ["urgent", "normal", "dead"].map(|name| format!("{prefix}-{name}"));
    let topics = format!("{urgent},{normal},{dead}");
    let run = Run {
        servers,
        urgent,
        normal,
        dead,
        ledger: RefCell::default(),
        delayed: RefCell::default(),
        is_ending: Cell::new(false),
    };
    run.fill().await?;

    let mut produced = Ok(());
    let producing = async { produced = run.produce(stop, patience).await };
    let worker = servers.next().worker(&topics, WorkerOptions::new(16));
    worker
        .run(async |task| run.handle(task).await, producing)
        .await
        .1?;
    produced?;

    let report = run.ledger.take().report();
    if report.is_good() {
        for topic in topics.split(',') {
            servers.next().delete_topic(topic).await?;
        }
    }
    Ok(report)
}

impl Run<'_> {
    /// Creates the topics, and stores the large jobs and then a few urgent ones.
    async fn fill(&self) -> Result<(), WireError> {
        let client = self.servers.next();
        let mut settings = Settings::default();
        client.ensure_topic(&self.dead, 1, &settings).await?;

        settings.max_deliveries = 2;
        settings.dead_letter = self.dead.clone();
        settings.delete_acked = true;
        settings.dedup_until_done = true;
        client
            .ensure_topic(&self.urgent, PARTITIONS, &settings)
            .await?;
        let normal = client
            .ensure_topic(&self.normal, PARTITIONS, &settings)
            .await?;

        // The quickstart drains the first node, so the partition with the large jobs moves.
        let first = normal
            .partitions
            .iter()
            .min_by_key(|partition| &partition.owner)
            .map_or(0, |partition| partition.index);
        let key = (0..u32::MAX)
            .map(u32::to_le_bytes)
            .find(|key| partition_for_key(key, PARTITIONS).0 == first);

        for nth in 0..LARGE_JOBS {
            let kind = match nth % UNFINISHED_EVERY {
                0 => Kind::Cancelled,
                1 => Kind::Held,
                _ => Kind::Plain,
            };
            let mut record = self.ledger.borrow_mut().add(kind, LARGE_BYTES);
            record.key = key.map(Vec::from);
            if kind == Kind::Cancelled {
                record = record.delay(LONG_DELAY);
                self.delayed.borrow_mut().push((record.clone(), true));
            }
            self.store(&self.normal, &record).await?;
        }

        for _ in 0..4 * PARTITIONS {
            let record = self.ledger.borrow_mut().add(Kind::Plain, 0);
            let is_there = self.store(&self.urgent, &record).await?.place != Produced::Accepted;
            self.ledger.borrow_mut().urgent_waiting += u64::from(is_there);
        }
        Ok(())
    }

    async fn produce(&self, stop: &Cell<bool>, patience: Duration) -> Result<(), WireError> {
        while !stop.get() {
            for topic in [&self.urgent, &self.normal] {
                for kind in [Kind::Plain, Kind::Postponed, Kind::Rejected] {
                    let record = self.ledger.borrow_mut().add(kind, 0);
                    self.store(topic, &record).await?;
                    sleep(PAUSE).await;
                }
            }
            self.reschedule().await?;
        }
        let is_small = |partition: &PartitionView| partition.bytes <= KEPT_MAX_BYTES as u64;
        self.await_partitions(patience, is_small, "acked jobs keep their space")
            .await;
        self.is_ending.set(true);
        for (record, is_there) in self.delayed.take() {
            self.cancel(&record, is_there).await?;
        }
        self.await_partitions(
            patience,
            |partition| partition.frontier >= partition.hwm,
            "jobs are left unfinished",
        )
        .await;
        Ok(())
    }

    /// Delays a job, repeats it through another node, cancels it, and gives its id to a job that is
    /// due.
    async fn reschedule(&self) -> Result<(), WireError> {
        let record = self
            .ledger
            .borrow_mut()
            .add(Kind::Cancelled, 0)
            .delay(LONG_DELAY);
        let first = self.store(&self.normal, &record).await?;
        let repeat = self.store(&self.normal, &record).await?;
        // A copy in an ingress WAL could arrive after the cancel.
        let is_told =
            self.ledger
                .borrow_mut()
                .repeated(first.place, repeat.place, repeat.is_duplicate);
        if is_told && self.cancel(&record, true).await? {
            let next = self.ledger.borrow_mut().add(Kind::Plain, 0);
            self.store(
                &self.normal,
                &next.dedup_id(record.extras.dedup_id().unwrap_or_default()),
            )
            .await?;
        } else {
            self.delayed.borrow_mut().push((record, false));
        }
        Ok(())
    }

    /// Whether the cancel was answered.
    async fn cancel(&self, record: &Record, is_there: bool) -> Result<bool, WireError> {
        let id = record.extras.dedup_id().unwrap_or_default();
        match self
            .servers
            .next()
            .cancel(&self.normal, id, record.key.as_deref())
            .await
        {
            Ok(CancelOutcome::Waiting) => self.ledger.borrow_mut().report.cancelled += 1,
            Ok(_) => self
                .ledger
                .borrow_mut()
                .require(!is_there, "a cancel missed a delayed job"),
            Err(error) if error.is_transient() => return Ok(false),
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    async fn store(&self, topic: &str, record: &Record) -> Result<Stored, WireError> {
        let mut tries = 0..RETRIES;
        loop {
            let answer = self
                .servers
                .next()
                .produce_once(topic, std::slice::from_ref(record), None)
                .await;
            match answer.and_then(|mut results| Ok(results.remove(0)?)) {
                Err(error) if error.is_transient() && tries.next().is_some() => {
                    sleep(RETRY_PAUSE).await
                }
                stored => return stored,
            }
        }
    }

    /// Waits until all jobs that can run have run, and every partition `is_so`.
    async fn await_partitions(
        &self,
        patience: Duration,
        is_so: impl Fn(&PartitionView) -> bool,
        breach: &'static str,
    ) {
        let began = Instant::now();
        for topic in [&self.urgent, &self.normal, &self.dead] {
            loop {
                let has_run = self.ledger.borrow().missing() == 0;
                let view = self.servers.next().describe_topic(topic).await;
                let holds = view.is_ok_and(|view| {
                    view.partitions
                        .iter()
                        .all(|partition| partition.known && is_so(partition))
                });
                if (has_run && holds) || began.elapsed() >= patience {
                    self.ledger.borrow_mut().require(holds, breach);
                    break;
                }
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    async fn handle(&self, task: Task) -> Result<(), Failure> {
        let step = {
            let mut ledger = self.ledger.borrow_mut();
            ledger.check_order(task.topic() == self.urgent);
            ledger.delivered(
                &task.record,
                task.deliveries,
                task.topic() == self.dead,
                Instant::now(),
            )
        };
        while step == Step::Hold && !self.is_ending.get() {
            sleep(RETRY_PAUSE).await;
        }
        match step {
            Step::Ack | Step::Hold => Ok(()),
            Step::Postpone => Err(Failure::postpone(POSTPONE_FOR)),
            Step::Reject => Err(Failure::reject(REASON)),
        }
    }
}
