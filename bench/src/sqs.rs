//! The SQS rows of `produce` and `flow`: signed calls against our own HTTP routes.
//!
//! Invariants: both sides use one node that requires logins, equal queues and as many connections;
//! the node refuses a wrong signature; after every measurement, the queue holds exactly what the
//! answers have said.

mod ours;
mod signed;

use crate::error::wrong;
use crate::error::{RigError, call};
use crate::http::Http;
use crate::report::bars::{Bar, Bound};
use crate::rig::bench_cluster::{ClusterArgs, Measured};
use crate::rig::callers::Caller;
use crate::rig::drive::{self, Slot, Until, slots};
use crate::rig::rounds::{Rounds, compare, each};
use crate::stop::Stop;
use narad_wire::client::NewSecret;
use narad_wire::error::WireError;
use ours::Ours;
use serde_json::{Map, Value, json};
use signed::Signed;
use std::rc::Rc;
use std::sync::LazyLock;
use std::time::Duration;

const QUEUE: &str = "narad-bench-sqs";
const RECORD_BYTES: usize = crate::limits::RECORD_BYTES;
/// Connections of each side, with one call at a time.
const CONNECTIONS: usize = 64;
/// Least share of our own routes.
const SHARE: Bound = Bound::AtLeast(0.7);
/// How long a receive waits. Its caller has sent as many messages as it asks for, so an empty
/// answer fails the run.
const WAIT_S: u32 = 10;

/// What one bar measures.
#[derive(Clone, Copy)]
pub(crate) struct Row {
    pub(crate) name: &'static str,
    /// Messages a call.
    batch: usize,
    /// Whether they are received and deleted as well.
    is_flow: bool,
    bound: Bound,
}

impl Row {
    const fn new(name: &'static str, batch: usize, is_flow: bool, bound: Bound) -> Self {
        Self {
            name,
            batch,
            is_flow,
            bound,
        }
    }
}

pub(crate) const PRODUCE: [Row; 2] = [
    Row::new(
        "SQS, one message a call: share of our own routes",
        1,
        false,
        SHARE,
    ),
    Row::new(
        "SQS, batches of 10: share of our own routes",
        10,
        false,
        Bound::None,
    ),
];
pub(crate) const FLOW: [Row; 2] = [
    Row::new(
        "SQS flow, one message a call: share of our own routes",
        1,
        true,
        Bound::None,
    ),
    Row::new(
        "SQS flow, batches of 10: share of our own routes",
        10,
        true,
        SHARE,
    ),
];

/// One side's calls, for its size of batch. They fail unless every entry has succeeded.
trait Side {
    async fn send(&self) -> Result<(), WireError>;
    /// Takes up to `max` messages, compares their bodies, and returns their receipt handles.
    async fn receive(&self, max: usize) -> Result<Vec<String>, WireError>;
    async fn delete(&self, handles: &[String]) -> Result<(), WireError>;
}

/// The body of every message.
static BODY: LazyLock<String> = LazyLock::new(|| ('a'..='z').cycle().take(RECORD_BYTES).collect());

fn expect_count(label: &str, count: usize, wanted: usize) -> Result<(), WireError> {
    if count == wanted {
        return Ok(());
    }
    Err(wrong(format!("{count} of {wanted} messages were {label}")))
}

/// The handle of a message that has come back as it was sent.
fn handle_of(body: &str, handle: String) -> Result<String, WireError> {
    (body == *BODY)
        .then_some(handle)
        .ok_or_else(|| wrong("a message has come back with another body"))
}

/// Sends a batch and, in a flow, receives and deletes as many messages.
struct Worker<S>(S, Row);

impl<S: Side> Caller for Worker<S> {
    async fn call(&self, _: usize) -> Result<u64, WireError> {
        let Self(side, row) = self;
        side.send().await?;
        let mut left = if row.is_flow { row.batch } else { 0 };
        while left > 0 {
            let handles = side.receive(left).await?;
            if !(1..=left).contains(&handles.len()) {
                expect_count("received", handles.len(), left)?;
            }
            side.delete(&handles).await?;
            left -= handles.len();
        }
        Ok(row.batch as u64)
    }

    fn record_bytes(&self) -> u64 {
        RECORD_BYTES as u64
    }
}

/// What all measurements share.
struct Run<'a> {
    node: &'a Measured,
    creator: Signed,
    time: Duration,
    stop: &'a Stop,
}

impl Run<'_> {
    /// One measurement, on a new queue.
    async fn slot<S: Side + 'static>(&self, worker: &Rc<Worker<S>>) -> Result<Slot, RigError> {
        self.node.delete(QUEUE).await?;
        call("creating a queue", self.creator.create().await)?;
        let drive = async |until| {
            drive::closed(worker, CONNECTIONS, until, self.node.cpu(), self.stop).await
        };
        // These make the connections and the logs.
        let first = drive(Until::Calls(CONNECTIONS as u64)).await?;
        let slot = drive(Until::Time(self.time)).await?;
        let queue = call(
            "looking at the queue",
            self.node.client().describe_topic(QUEUE).await,
        )?;
        let sent = (first.records + slot.records) as usize;
        let stored = queue
            .partitions
            .iter()
            .map(|partition| partition.hwm as usize)
            .sum();
        let acked = queue
            .partitions
            .iter()
            .map(|partition| partition.frontier as usize)
            .sum();
        let counted = expect_count("stored", stored, sent)
            .and_then(|()| expect_count("deleted", acked, if worker.1.is_flow { sent } else { 0 }));
        call("counting the queue's messages", counted)?;
        Ok(slot)
    }
}

/// Measures these rows on a node of their own, in so many pairs of so long a time.
pub(crate) async fn bars(
    args: &ClusterArgs,
    rows: &[Row],
    pairs: usize,
    time: Duration,
    figures: &mut Map<String, Value>,
    stop: &Stop,
) -> Result<Vec<Bar>, RigError> {
    let mut bars = Vec::new();
    if rows.is_empty() {
        return Ok(bars);
    }

    let (_dir, node) = Measured::start_with_logins(args, &[])?;
    let client = node.client();
    let grants = ["create", "produce", "consume"].map(|action| format!("{action}:{QUEUE}"));
    let (_, key) = call(
        "adding a user",
        client.set_access_key("sqs", Some(&grants)).await,
    )?;
    let (_, token) = call(
        "adding a user",
        client.add_user("http", &grants, &NewSecret::Token).await,
    )?;

    let http = async || {
        call(
            "looking for the HTTP port",
            Http::of(client, Default::default()).await,
        )
    };
    call(
        "sending a wrong signature",
        Signed::expect_refusal(http().await?, &key).await,
    )?;

    let creator = Signed::new(http().await?, &key, 1);
    let run = Run {
        node: &node,
        creator,
        time,
        stop,
    };

    for row in rows {
        let signed = Rc::new(Worker(Signed::new(http().await?, &key, row.batch), *row));
        let ours = Rc::new(Worker(Ours::new(http().await?, &token, row.batch), *row));
        let sides = Rounds::warm(pairs).of_pair(row.name, || run.slot(&signed), || run.slot(&ours));
        let (signed, ours) = &sides.await?;

        let rates = [signed, ours].map(|side| each(side, Slot::records_per_s));
        compare(&mut bars, row.name, rates, row.bound);
        let told = json!({ "sqs": slots(signed), "http": slots(ours) });
        figures.insert(format!("sqs_{}", row.batch), told);
    }
    Ok(bars)
}
