//! Narad's worker over Cap'n Proto: a Rust client of its own.

use super::{BODY, check_body};
use crate::error::wrong;
use crate::limits::{CALL_DEADLINE, TOPIC};
use narad_wire::client::calls::{self, ConsumeRequest, Settle};
use narad_wire::client::{Client, ClientOptions, Credentials, Lease, Record};
use narad_wire::error::{ErrorCode, WireError};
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
    pub(super) fn new(addr: &str, credentials: Credentials) -> Self {
        Self {
            client: Client::secure(Glommio, ClientOptions::new(vec![addr.into()]), credentials),
            addr: addr.into(),
            records: [Record::new(BODY.to_vec())],
            done: None,
        }
    }

    pub(super) async fn produce(&mut self) -> Result<(), WireError> {
        let mut stored = self.client.produce_once(TOPIC, &self.records, None).await?;
        Ok(stored.pop().transpose().map(drop)?)
    }

    pub(super) async fn take(&mut self) -> Result<bool, WireError> {
        let node = self.client.connect(&self.addr, CALL_DEADLINE).await?;
        let done = self.done.as_slice();
        let (mut acked, jobs) =
            calls::ack_and_consume(&Glommio, &node, &self.addr, CALL_DEADLINE, TOPIC, done, ONE)
                .await?;
        if acked.len() != done.len() {
            return Err(wrong("the node has not taken the ack"));
        }
        // Only the partition's owner takes an ack that comes with a consume.
        if matches!(&acked[..], [Err(fault)] if fault.code == ErrorCode::NotOwner) {
            acked = self.client.settle_once(TOPIC, done, Settle::Ack).await?;
        }
        acked.pop().transpose()?;
        self.done = jobs.first().map(|job| job.lease);
        let checked = jobs.first().map(|job| check_body(&job.record.value));
        Ok(checked.transpose().map_err(wrong)?.is_some())
    }
}
