//! One-shot produce, consume, peek and replay calls through any node.

use super::calls::{self, ConsumeRequest, ReplayRequest};
use super::failover::{CallKind, Route};
use super::handle::Client;
use super::model::{Delivery, ReplayBatch, Stored};
use crate::convert::{Record, RecordRef};
use crate::error::{WireError, WireFault, code_is_transient};
use crate::runtime::Runtime;
use narad_core::ids::PartitionIndex;
use std::time::Duration;

/// One result per record, in order.
pub(super) type ProduceResults = Result<Vec<Result<Stored, WireFault>>, WireError>;

/// Whether a produce has failed, wholly or in part, for a reason that lies with its node.
pub(super) fn has_transient_failure(response: &ProduceResults) -> bool {
    match response {
        Ok(results) => results
            .iter()
            .any(|result| matches!(result, Err(fault) if code_is_transient(fault.code))),
        Err(error) => error.is_transient(),
    }
}

impl<R: Runtime> Client<R> {
    /// Produces one batch through any node. Records for partitions that the node does not own go
    /// through its ingress WAL. Another node is tried only if the call certainly had no effect. For
    /// throughput, use the producer.
    ///
    /// # Errors
    /// [`WireError`]; when its outcome is unknown, some or all records may be stored: sending them
    /// again may store them twice.
    pub async fn produce_once(
        &self,
        topic: &str,
        records: &[Record],
        partition: Option<PartitionIndex>,
    ) -> ProduceResults {
        self.pass_on(topic, records.iter().map(Record::as_ref), partition, 0)
            .await
    }

    /// As [`Self::produce_once`], for records recovered from a former member's disk. Even a child
    /// topic with a delay accepts them, if the user may alter that topic. Reserved `narad.`
    /// headers are accepted if the user may also consume the topic.
    ///
    /// # Errors
    /// As [`Self::produce_once`].
    pub async fn produce_salvaged(
        &self,
        topic: &str,
        records: &[Record],
        partition: Option<PartitionIndex>,
    ) -> ProduceResults {
        self.pass_on(topic, records.iter().map(Record::as_ref), partition, 1)
            .await
    }

    async fn pass_on<'a>(
        &self,
        topic: &str,
        records: impl ExactSizeIterator<Item = RecordRef<'a>> + Clone,
        partition: Option<PartitionIndex>,
        hops: u8,
    ) -> ProduceResults {
        let mut route = Route::new(
            CallKind::Produce {
                is_repeatable: false,
            },
            None,
        );
        let timeout = self.options().deadline;
        self.produce_by(&mut route, timeout, topic, records, partition, hops)
            .await
    }

    pub(super) async fn produce_by<'a>(
        &self,
        route: &mut Route,
        timeout: Duration,
        topic: &str,
        records: impl ExactSizeIterator<Item = RecordRef<'a>> + Clone,
        partition: Option<PartitionIndex>,
        hops: u8,
    ) -> ProduceResults {
        let attempt = async |node, addr, time| {
            let records = records.clone();
            let results = calls::produce_with_hops(
                self.runtime(),
                &node,
                time,
                topic,
                records,
                partition,
                hops,
            )
            .await?;

            self.nodes().note_results(&addr, &results);
            Ok(results)
        };
        self.call_with_failover(route, timeout, attempt).await
    }

    /// Leases one batch of records through any node, which fetches them from the partition owners.
    /// For throughput, use the consumer.
    pub async fn consume_once(
        &self,
        topic: &str,
        ask: ConsumeRequest,
    ) -> Result<Vec<Delivery>, WireError> {
        Ok(self.consume_via_any_node(topic, ask).await?.records)
    }

    /// As [`Self::consume_once`], for a redrive, which only moves records to another topic. A
    /// `max_leases` below the default does not apply.
    pub async fn consume_to_redrive(
        &self,
        topic: &str,
        ask: ConsumeRequest,
    ) -> Result<Vec<Delivery>, WireError> {
        let deadline = self.options().deadline + Duration::from_millis(ask.wait_ms.into());
        let mut route = Route::new(
            CallKind::Poll {
                wait_ms: ask.wait_ms,
            },
            None,
        );
        let leased = self.call_with_failover(&mut route, deadline, async |node, addr, time| {
            calls::consume_for(
                self.runtime(),
                &node,
                &addr,
                time,
                topic,
                ask,
                calls::Purpose::Redrive,
            )
            .await
        });
        Ok(leased.await?.records)
    }

    pub(super) async fn consume_via_any_node(
        &self,
        topic: &str,
        ask: ConsumeRequest,
    ) -> Result<calls::ConsumeResponse, WireError> {
        let wait = Duration::from_millis(ask.wait_ms.into());
        let deadline = self.options().deadline + wait;
        let mut route = Route::new(
            CallKind::Poll {
                wait_ms: ask.wait_ms,
            },
            None,
        );
        self.call_with_failover(&mut route, deadline, async |node, addr, time| {
            calls::consume_with_acks(self.runtime(), &node, &addr, time, topic, ask, &[]).await
        })
        .await
    }

    /// As [`Self::replay_once`], but skips acked and in-flight records. Nothing is leased.
    pub async fn peek_once(
        &self,
        topic: &str,
        ask: ReplayRequest,
    ) -> Result<ReplayBatch, WireError> {
        self.call_idempotent(async |node, _, time| {
            calls::replay_by(
                self.runtime(),
                &node,
                time,
                topic,
                ask,
                calls::ReplayWay::Peek,
            )
            .await
        })
        .await
    }

    /// Reads one batch of a partition's records by offset, through any node, without leasing them.
    pub async fn replay_once(
        &self,
        topic: &str,
        ask: ReplayRequest,
    ) -> Result<ReplayBatch, WireError> {
        self.call_idempotent(async |node, _, time| {
            calls::replay(self.runtime(), &node, time, topic, ask).await
        })
        .await
    }
}
