//! Each node's machine, and its time for a synced produce.

use super::session::Session;
use crate::error::{RigError, call};
use crate::report::{Spread, histogram, record_since};
use crate::rig::callers::value;
use crate::rig::checked_topic::RECORD_BYTES;
use crate::rig::moves::Mover;
use crate::rig::stock::all_stored;
use narad_storage::hardware::Hardware;
use narad_wire::client::Record;
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};

/// Timed calls of one kind: enough for a p99.
const CALLS: u64 = 200;
/// Fewer are timed if they take longer than this.
const CALLS_WITHIN: Duration = Duration::from_secs(1);

/// What a node says of itself.
#[derive(Debug, Serialize)]
pub(super) struct NodeMachine {
    pub(super) id: String,
    pub(super) version: String,
    pub(super) shards: u32,
    pub(super) disk_free_bytes: Option<u64>,
    pub(super) disk_warning: Option<String>,
    /// A node of 0.21.0 does not tell.
    pub(super) hardware: Option<Hardware>,
}

/// The part of a node's report that is used here.
#[derive(Deserialize)]
struct NodeReport {
    hardware: Option<Hardware>,
}

impl NodeMachine {
    /// This needs the same grant as a move, so a user without it is refused here.
    pub(super) async fn of_all(mover: &Mover) -> Result<Vec<Self>, RigError> {
        let mut machines = Vec::new();
        for node in &mover.nodes {
            let text = mover.servers.next().report(&node.addr).await;
            let text = call("asking for a node's machine", text)?;
            let report: Option<NodeReport> = serde_json::from_str(&text).ok();

            machines.push(Self {
                id: node.id.clone(),
                version: node.version.clone(),
                shards: node.shards,
                disk_free_bytes: node.disk_free_bytes,
                disk_warning: node.disk_warning.clone(),
                hardware: report.and_then(|report| report.hardware),
            });
        }
        Ok(machines)
    }
}

#[derive(Debug, Serialize)]
pub(super) struct Node {
    #[serde(flatten)]
    pub(super) machine: NodeMachine,
    /// One record at a time, to a partition of this node.
    pub(super) produce_us: Spread,
    /// A call that touches no disk.
    pub(super) round_trip_us: Spread,
}

impl Node {
    pub(super) async fn measure(
        session: &Session<'_>,
        machine: NodeMachine,
    ) -> Result<Self, RigError> {
        session.show(&format!("synced produces at {}", machine.id));
        let topic = session.topic_at(&machine.id).await?;
        let client = session.mover.servers.next();

        let records = [Record::new(value(RECORD_BYTES))];
        let produce = async || all_stored(client.produce_once(topic.name(), &records, None).await);
        let produce_us = time_calls(produce).await?;
        let ask = async || call("calling a node", client.info().await).map(drop);
        let round_trip_us = time_calls(ask).await?;

        topic.count_and_delete().await?;
        Ok(Self {
            machine,
            produce_us,
            round_trip_us,
        })
    }
}

async fn time_calls(once: impl AsyncFn() -> Result<(), RigError>) -> Result<Spread, RigError> {
    // The first produce also creates the log.
    once().await?;

    let mut times = histogram();
    let began = Instant::now();
    while times.len() < CALLS && began.elapsed() < CALLS_WITHIN {
        let sent = Instant::now();
        once().await?;
        record_since(&mut times, sent);
    }
    Ok(Spread::from(&times))
}
