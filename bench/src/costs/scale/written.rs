//! The bytes that a node writes for a small job, when its jobs are spread over many quiet topics.
//!
//! Invariants: the bytes are those that the kernel counts for the process, so the file system's
//! journal is not among them.

use super::Findings;
use super::side::Side;
use crate::error::RigError;
use crate::report::bars::{Bar, Bound};
use crate::rig::bench_cluster::ClusterArgs;
use crate::rig::callers::{CONSUME_ROUND, Caller, value};
use crate::rig::drive::{self, Until};
use crate::rig::stock::leases;
use crate::stop::Stop;
use narad_wire::client::calls::Settle;
use narad_wire::client::{Client, Record, TopicView};
use narad_wire::error::WireError;
use std::cell::Cell;
use std::rc::Rc;

const TOPICS: usize = 500;
const JOB_BYTES: usize = 200;
/// A job in each topic every 2.5 s, so that none shares a write with the next.
const JOBS_PER_S: f64 = 200.0;
/// More than the writes after which a log may begin to fill zeros ahead.
const JOBS_OF_TOPIC: usize = 20;
/// Logs that are opened at a time before the measurement, so that they share syncs.
const OPENED_AT_ONCE: usize = 16;
const WRITTEN: &str = "written_bytes_per_job";

/// Produces, consumes and acks one job, in one topic after the other.
struct Rotation {
    client: Client,
    topics: Vec<TopicView>,
    begun: Cell<usize>,
}

impl Caller for Rotation {
    async fn call(&self, _: usize) -> Result<u64, WireError> {
        let nth = self.begun.replace(self.begun.get() + 1);
        let topic = &self.topics[nth % self.topics.len()].name;

        let job = [Record::new(value(JOB_BYTES))];
        for stored in self.client.produce_once(topic, &job, None).await? {
            stored?;
        }

        let taken = leases(&self.client.consume_once(topic, CONSUME_ROUND).await?);
        for acked in self.client.settle_once(topic, &taken, Settle::Ack).await? {
            acked?;
        }
        Ok(taken.len() as u64)
    }

    fn record_bytes(&self) -> u64 {
        JOB_BYTES as u64
    }
}

/// `None` if the kernel does not count them.
fn written_bytes(pid: u32) -> Option<f64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    let count = text
        .lines()
        .find_map(|line| line.strip_prefix("write_bytes: "))?;

    // A file system in memory counts nothing, which must not pass for a good figure.
    count.parse().ok().filter(|bytes| *bytes > 0.0)
}

pub(super) async fn measure(args: &ClusterArgs, stop: &Stop) -> Result<Findings, RigError> {
    let mut side = Side::start(args, 1, &[]).await?;
    let pid = side.cluster.own().pids()[0];
    let cpu = side.cluster.cpu();
    let rotation = Rc::new(Rotation {
        client: side.cluster.client().clone(),
        topics: side.create_topics("quiet", TOPICS, 1).await?,
        begun: Cell::new(0),
    });
    drive::closed(
        &rotation,
        OPENED_AT_ONCE,
        Until::Calls(TOPICS as u64),
        cpu,
        stop,
    )
    .await?;

    let totals = || [written_bytes(pid), cpu.seconds()].map(|total| total.unwrap_or(f64::NAN));
    let [before_bytes, before_s] = totals();
    let more = |begun| begun < JOBS_OF_TOPIC * TOPICS;
    let slot = drive::open_while(&rotation, 1, JOBS_PER_S, more, cpu, stop).await?;
    let [after_bytes, after_s] = totals();

    let job_bytes = (after_bytes - before_bytes) / slot.records as f64;
    let job_us = (after_s - before_s) * 1e6 / slot.records as f64;
    let figures = vec![(WRITTEN, job_bytes), ("quiet_job_cpu_us", job_us)];

    let name = format!("{WRITTEN}: {TOPICS} quiet topics");
    Ok(Findings {
        sides: vec![(format!("{TOPICS} topics"), vec![figures])],
        bars: vec![Bar::single(
            name,
            "KiB",
            job_bytes / 1_024.0,
            Bound::AtMost(12.0),
        )],
    })
}
