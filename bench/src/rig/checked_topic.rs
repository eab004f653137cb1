//! A topic whose first partition is filled and written to, and whose records are looked up before
//! it is deleted.
//!
//! Invariants: every record is in the ledger before it is sent.

use super::moves::Mover;
use crate::error::{RigError, call};
use crate::ledger::Totals;
use crate::lines::Lines;
use crate::load::{self, Load, Shape};
use crate::replay;
use narad_wire::client::Settings;
use narad_wire::runtime::tasks;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Bytes of a record, at least.
pub(crate) const RECORD_BYTES: usize = 1 << 10;
/// The writer sends so much time's worth at once: little beside a lag bound.
pub(crate) const BATCH_EVERY: Duration = Duration::from_millis(4);
/// Produce calls in flight.
const IN_FLIGHT: usize = 16;
/// More than this a record's frame does not add to a record of [`RECORD_BYTES`].
const OVERHEAD_MOST: f64 = 1.25;
/// How long accepted records may take from one node's WAL into the partition.
const SETTLE_WITHIN: Duration = Duration::from_secs(60);
/// Between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(20);

pub(crate) struct CheckedTopic<'a> {
    mover: &'a Mover,
    lines: &'a Lines,
    pub(crate) load: Rc<Load>,
    partitions: u32,
    /// Records that the topic had before, which are not in the ledger.
    earlier_records: u64,
    /// Bytes of the log for each byte of the records: what the copy carries for what the writer
    /// sends.
    overhead: f64,
}

impl<'a> CheckedTopic<'a> {
    pub(crate) async fn create(
        mover: &'a Mover,
        lines: &'a Lines,
        name: &str,
        partitions: u32,
    ) -> Result<Self, RigError> {
        mover.stop.check()?;
        let settings = Settings::default();
        let client = mover.servers.next();
        let created = client.create_topic(name, partitions, None, &settings);
        call("creating a topic", created.await)?;

        Ok(Self {
            partitions,
            ..Self::of(mover, lines, name, 0)
        })
    }

    /// Of a topic with one partition, which exists and has so many records.
    pub(crate) fn of(mover: &'a Mover, lines: &'a Lines, name: &str, records: u64) -> Self {
        let shape = Shape {
            record_bytes: RECORD_BYTES,
            batch_every: BATCH_EVERY,
            in_flight: IN_FLIGHT,
            keys: false,
        };
        let run = format!("{name}-{}", std::process::id());
        let load = Load::shaped(name, Some(0), run, shape);
        load.measure.set(false);

        Self {
            mover,
            lines,
            load,
            partitions: 1,
            earlier_records: records,
            overhead: 1.0,
        }
    }

    pub(crate) fn name(&self) -> &str {
        &self.load.topic
    }

    /// By how many bytes the confirmed records have made the log grow.
    pub(crate) fn written_bytes(&self) -> u64 {
        (self.load.acked_bytes.get() as f64 * self.overhead) as u64
    }

    /// Adds so many bytes as fast as the owner takes them, or fewer if they take longer than
    /// `within`. Returns how long that took.
    pub(crate) async fn fill(
        &mut self,
        bytes: u64,
        within: Option<Duration>,
    ) -> Result<Duration, RigError> {
        let earlier_bytes = self.mover.log_bytes(self.name()).await?;
        self.mover.prefer_owner(self.name()).await?;

        let load = self.load.clone();
        let timer = within.map(|within| {
            tasks::spawn(async move {
                glommio::timer::sleep(within).await;
                load.stop.set(true);
            })
        });
        let began = Instant::now();
        self.write(0, Some(bytes)).await;
        let took = began.elapsed();
        drop(timer);

        self.settled().await?;
        let log_bytes = self.mover.log_bytes(self.name()).await?;
        let grown_bytes = log_bytes.saturating_sub(earlier_bytes);
        let overhead = grown_bytes as f64 / self.load.acked_bytes.get().max(1) as f64;
        self.overhead = overhead.clamp(1.0, OVERHEAD_MOST);
        Ok(took)
    }

    /// Makes the log grow at this rate, or with 0 as fast as it goes, until the load's `stop` is
    /// set or the limit is reached.
    pub(crate) fn write(&self, bytes_per_s: u64, limit_bytes: Option<u64>) -> tasks::Task<()> {
        let rate = (bytes_per_s as f64 / self.overhead).ceil() as u64;
        let load = self.load.clone();
        let servers = self.mover.servers.clone();
        let mut lines = self.lines.clone();

        load.stop.set(load.failed());
        tasks::spawn(
            async move { load::produce(&load, &servers, &mut lines, rate, limit_bytes).await },
        )
    }

    /// Fails if the load has failed.
    pub(crate) fn check(&self) -> Result<(), RigError> {
        self.load.failure.take().map_or(Ok(()), Err)
    }

    /// Waits until every acknowledged record is in the partition: those that another node took come
    /// through its ingress WAL.
    async fn settled(&self) -> Result<(), RigError> {
        self.check()?;
        let acked = self.earlier_records + self.load.ledger.borrow().progress().0;

        let began = Instant::now();
        loop {
            let (_, hwm) = self.mover.owner(self.name()).await?;
            if hwm.is_some_and(|hwm| hwm >= acked) {
                return Ok(());
            }
            if began.elapsed() >= SETTLE_WITHIN {
                let found = hwm.unwrap_or(0);
                return Err(RigError::Failed(format!(
                    "{acked} records were acknowledged and only {found} are in the partition; see the nodes' logs"
                )));
            }
            self.mover.stop.check()?;
            glommio::timer::sleep(LOOK_EVERY).await;
        }
    }

    /// Looks every acknowledged record up, and deletes the topic.
    pub(crate) async fn verify_and_delete(self) -> Result<Totals, RigError> {
        self.mover.prefer_owner(self.name()).await?;
        self.settled().await?;
        replay::all(&self.load, &self.mover.servers, self.partitions).await?;

        let totals = self.load.ledger.borrow().totals(true);
        self.count_and_delete().await?;
        Ok(totals)
    }

    /// Fails unless the topic has as many records as were acknowledged, and deletes it.
    pub(crate) async fn count_and_delete(self) -> Result<(), RigError> {
        self.settled().await?;
        let deleted = self.mover.servers.next().delete_topic(self.name()).await;
        call("deleting a topic", deleted)
    }
}
