//! Narad's worker over Cap'n Proto: a Rust client of its own.

use super::{BODY, check_body};
use crate::limits::{CALL_DEADLINE, TOPIC};
use crate::rig::callers::wrong;
use narad_wire::client::calls::{self, ConsumeRequest};
use narad_wire::client::{Client, Lease, Record};
use narad_wire::error::WireError;
use narad_wire::runtime::Glommio;
use std::rc::Rc;

const ONE: ConsumeRequest = ConsumeRequest {
    max_records: 1,
    max_bytes: u32::MAX,
    wait_ms: 10_000,
    visibility_ms: 0,
    local_only: false,
};

pub(super) struct Worker {
    client: Client,
    addr: Rc<str>,
    records: [Record; 1],
    /// The job before, which the next consume acks.
    done: Option<Lease>,
}

impl Worker {
    pub(super) fn new(addr: &str) -> Self {
        Self {
            client: Client::new(vec![addr.into()]),
            addr: addr.into(),
            records: [Record::new(BODY.to_vec())],
            done: None,
        }
    }

    pub(super) async fn job(&mut self) -> Result<(), WireError> {
        let mut stored = self.client.produce_once(TOPIC, &self.records, None).await?;
        stored.pop().transpose()?;
        let node = self.client.connect(&self.addr, CALL_DEADLINE).await?;
        let done = self.done.as_slice();
        let (mut acked, jobs) =
            calls::ack_and_consume(&Glommio, &node, &self.addr, CALL_DEADLINE, TOPIC, done, ONE)
                .await?;
        let ([job], true) = (&jobs[..], acked.len() == done.len()) else {
            return Err(wrong("the node has given no job, or has not taken the ack"));
        };
        acked.pop().transpose()?;
        self.done = Some(job.lease);
        check_body(&job.record.value).map_err(wrong)
    }
}
