//! Reads records without leases, and holds such a read until the log has more.
//!
//! Invariants: a waiting replay holds only the permit of a long poll. Every read checks the
//! caller's grant anew.

use super::Api;
use super::gate::LargeResponseKind;
use futures::future::{Either, select};
use narad_base::messages::{ReplayBatch, ReplayRange};
use narad_base::{faults, task};
use narad_core::access::Operation;
use narad_core::backoff::Doubling;
use narad_core::ids::Offset;
use narad_shard::consumers::owners;
use narad_wire::error::WireFault;
use narad_wire::limits::{BATCH_MAX_RECORDS, READ_MAX_BYTES, WAIT_MAX_MS};
use std::pin::pin;
use std::time::{Duration, Instant};

/// The pauses after waits that have ended without a record. One such wait is normal in a move, but
/// an owner of 0.21.0 ends every wait at once.
const PAUSE_AFTER_EMPTY_WAIT: Doubling = Doubling::from_ms(1, 200);

/// Whether the read has begun at the very end of the log. A reader whose offset is deleted, or lies
/// beyond the end, must learn of that before new records hide it.
fn is_at_end(range: ReplayRange, batch: &ReplayBatch) -> bool {
    let is_deleted = Offset(0) < range.from && range.from < batch.start;
    let is_in_log = !is_deleted && range.from <= batch.hwm;
    is_in_log && batch.records.is_empty() && batch.skipped == 0 && batch.next == batch.hwm
}

impl Api {
    /// Reads stored records without leasing or consuming them.
    pub(crate) async fn replay(
        &self,
        topic: &str,
        mut range: ReplayRange,
        local_only: bool,
    ) -> Result<ReplayBatch, WireFault> {
        range.max_records = range.max_records.clamp(1, BATCH_MAX_RECORDS);
        range.max_bytes = range.max_bytes.clamp(1, READ_MAX_BYTES);
        let _reservation = self.charge_call_memory(topic.len());
        let _permit = self.enter(Operation::Read, topic).await?;
        let max_bytes = range.max_bytes;
        let answer_permit = self
            .reserve_response_memory(LargeResponseKind::Replay { max_bytes })
            .await?;

        let shard = self.shard().clone();
        let topic = topic.to_owned();
        let memory = self.response_memory.clone();
        let reading = task::finish_even_if_cancelled("a replay", async move {
            let _held = (answer_permit, memory);
            super::move_retry::read_records_at_owner(&shard, &topic, range, local_only).await
        });
        let batch = reading.await?;

        // The caller may go on to wait for a record.
        if batch.records.is_empty() {
            self.response_memory.release();
        }
        Ok(batch)
    }

    /// As [`Self::replay`], but at the end of the log it waits up to `wait_ms` for a record.
    pub(crate) async fn replay_or_wait(
        &self,
        topic: &str,
        range: ReplayRange,
        local_only: bool,
        wait_ms: u32,
    ) -> Result<ReplayBatch, WireFault> {
        let deadline = Instant::now() + Duration::from_millis(wait_ms.min(WAIT_MAX_MS).into());
        let time_left = || deadline.saturating_duration_since(Instant::now());

        let mut empty_waits = 0;
        loop {
            let batch = self.replay(topic, range, local_only).await?;
            if !is_at_end(range, &batch) || time_left().is_zero() {
                return Ok(batch);
            }

            let _poll_permit = self.gate.acquire_poll_permit(&self.connection)?;
            let waiting = async {
                if empty_waits > 0 {
                    let pause = PAUSE_AFTER_EMPTY_WAIT.wait(empty_waits);
                    glommio::timer::sleep(pause.min(time_left())).await;
                }
                let end = (range.partition, batch.hwm);
                owners::wait_for_record(self.shard(), topic, end, time_left()).await;
            };

            // A waiting replay must not delay closing the connection at shutdown.
            let closing = pin!(self.connection.closing());
            if let Either::Right(_) = select(Box::pin(waiting), closing).await {
                return Err(faults::shutting_down());
            }
            empty_waits += 1;
        }
    }
}
