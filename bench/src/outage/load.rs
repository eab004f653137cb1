//! Records that are no jobs of the clients. They go straight to the victim, from its own machine.

use super::testbed::Testbed;
use narad_launch::{Node, http};
use std::io::{Error, Result};
use std::sync::Arc;
use std::thread::JoinHandle;

/// Enough that the victim always has calls waiting.
const CALLERS: usize = 64;
const RECORD_BYTES: usize = 16 << 10;
/// A small log has reserved about 1 MiB, which the largest padding takes in a few calls.
const PADDING_BYTES: [usize; 5] = [256 << 10, 32 << 10, 4 << 10, 512, 1];
/// Of each size. A node that takes more has found room somewhere.
const PADDING_CALLS_MAX: usize = 200;
const ACCEPTED: u16 = 202;

/// Callers that produce as fast as the victim answers. HTTP costs them less than it costs the node.
pub(super) struct FullLoad {
    /// They go on for as long as this is kept.
    running: Arc<()>,
    /// Each returns how many records it has stored.
    callers: Vec<JoinHandle<u64>>,
}

impl FullLoad {
    pub(super) fn start(testbed: &Testbed, victim: usize) -> Result<Self> {
        let created = testbed.create_topic("load --retention-bytes 256MiB", victim);
        let partition = created.map_err(|error| Error::other(error.to_string()))?;
        let node = &testbed.cluster.nodes[victim];
        let running = Arc::new(());

        let start_caller = |_| {
            let running = Arc::downgrade(&running);
            let produce = producer(node, "load", &format!("partition={partition}"));
            std::thread::spawn(move || {
                let mut stored = 0;
                while running.strong_count() > 0 {
                    stored += u64::from(matches!(produce(RECORD_BYTES), Ok((ACCEPTED, _))));
                }
                stored
            })
        };
        let start_callers = || Ok((0..CALLERS).map(start_caller).collect());
        let callers = testbed.network.on_host(victim, start_callers)?;
        Ok(Self { running, callers })
    }

    pub(super) fn end(self) -> Result<()> {
        drop(self.running);
        let stored: u64 = self.callers.into_iter().flat_map(JoinHandle::join).sum();
        eprintln!("outage: the load has stored {stored} records");
        match stored {
            0 => Err(Error::other("the victim has refused all of the load")),
            _ => Ok(()),
        }
    }
}

/// Pads the victim's logs until they refuse the smallest record. Otherwise the space that they have
/// reserved would hide a full disk for minutes. The padding's delay keeps it from the workers.
pub(super) fn use_up_reserved_space(testbed: &Testbed, victim: usize) -> Result<()> {
    let node = &testbed.cluster.nodes[victim];
    testbed.network.on_host(victim, || {
        for bytes in PADDING_BYTES {
            for (topic, partition) in &testbed.topics {
                let produce = producer(node, topic, &format!("partition={partition}&delay=1d"));
                let mut answers = (0..PADDING_CALLS_MAX).map(|_| produce(bytes));
                let refusal = answers.find(|answer| !matches!(answer, Ok((ACCEPTED, _))));
                if !matches!(&refusal, Some(Ok((_, body))) if is_disk_full(body)) {
                    return Err(Error::other(format!("the disk is not full: {refusal:?}")));
                }
            }
        }
        Ok(())
    })
}

fn is_disk_full(body: &str) -> bool {
    let answer: serde_json::Value = serde_json::from_str(body).unwrap_or_default();
    answer["error"]["code"] == "diskFull"
}

/// A function that produces one record of so many bytes, and returns the status and the body.
fn producer(
    node: &Node,
    topic: &str,
    query: &str,
) -> impl Fn(usize) -> Result<(u16, String)> + use<> {
    let addr = node.http_addr();
    let tls = node.tls.clone();
    let call = format!("POST /v1/topics/{topic}/produce?{query}");
    move |bytes| http::request(&addr, tls.clone(), &call, "", &"x".repeat(bytes))
}
