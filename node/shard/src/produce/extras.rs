//! Admits records with headers, a due time or a dedup id.
//!
//! Invariants: no such record is stored before the metadata allows it; a delay is turned into a
//! time by a trusted clock, so none is ever stored; a refusal concerns one record.

use crate::limits::{CLOCK_VERIFICATION_WAIT_MS, PEER_CALL_TIMEOUT_MS, RECONCILE_RETRY_MS};
use crate::{Shard, peers, sleep_ms};
use narad_base::clock::{mono_ms, wall_ms};
use narad_base::delays::DelayedRecordsLimitCause;
use narad_base::faults::refusal;
use narad_base::task;
use narad_core::ids::PartitionKey;
use narad_core::leases::ClockSnapshot;
use narad_core::meta::{Command, Member, TopicSettings};
use narad_core::record::{InvalidExtras, Record, RecordRef, Sender};
use narad_core::retention::BootTime;
use narad_storage::Batch;
use narad_wire::error::{ErrorCode, WireFault};
use std::sync::Arc;
use std::time::Duration;

/// Interval at which a delayed record checks whether the node's clock has been verified after
/// startup.
const CLOCK_POLL_MS: u64 = 20;

impl Shard {
    /// Ensures that records may have headers, delays and dedup ids. The first use enables them by a
    /// Raft entry.
    pub(crate) async fn ensure_record_extras_enabled(&self) -> Result<(), WireFault> {
        // Take the fast path only if no earlier call still waits for the Raft entry, to keep calls
        // in order.
        if self.applied_metadata().allows_extras && self.produce.allowing_extras.try_lock().is_ok()
        {
            return Ok(());
        }
        Box::pin(self.propose_extras()).await
    }

    /// Has Raft allow headers, delays and dedup ids in records, unless they are allowed already.
    async fn propose_extras(&self) -> Result<(), WireFault> {
        let _proposal_guard = self.produce.allowing_extras.lock().await;
        if self.ctx.applied_metadata().allows_extras {
            return Ok(());
        }

        let (_, reply) = self
            .ctx
            .propose_metadata_command(Command::AllowExtras)
            .await
            .map_err(|error| {
                let cause = WireFault::from(error).message;
                let message = format!(
                    "a cluster's first record with headers, a delay or a dedup id needs a leader: {cause}"
                );
                WireFault::new(ErrorCode::Unavailable, message)
                    .hint("try again; narad cluster members shows who is away")
            })?;

        refusal::applied_index_or_fault(reply)?;
        tracing::info!("records may have headers and delays from now on");
        Ok(())
    }

    /// Refuses a newly produced delayed record while its partition is known to be at its limit of
    /// delayed records.
    pub(super) fn check_delayed_record_capacity(
        &self,
        key: PartitionKey,
        record: RecordRef<'_>,
        hops: u8,
    ) -> Result<(), WireFault> {
        let is_delayed = hops == 0 && record.extras.at().is_some_and(|at| at > wall_ms());
        let refusal = is_delayed.then(|| self.ctx.full_of_delays.refusal_if_full(key));
        refusal.flatten().map_or(Ok(()), Err)
    }

    /// Notes whether another node has reported its partition as full of delayed records, and asks
    /// it until that is over.
    pub(super) fn note_owners_delay_limit(
        &self,
        key: PartitionKey,
        owner: &Arc<Member>,
        is_full: bool,
    ) {
        let cause = is_full.then_some(DelayedRecordsLimitCause::ReportedByOwner);
        if !self.ctx.full_of_delays.set_limit_reached(key, cause) {
            return;
        }

        let ctx = self.ctx.clone();
        let pool = self.pool.clone();
        let owner = owner.clone();
        task::spawn("asking about a limit of delayed records", async move {
            let empty_batch = Batch::default();
            let timeout = Duration::from_millis(PEER_CALL_TIMEOUT_MS);
            let recheck = async || {
                let response =
                    peers::relay_records_to_owner(&pool, &owner, key, &empty_batch, timeout);
                if let Ok((_, false)) = response.await {
                    ctx.full_of_delays.set_limit_reached(key, None);
                }

                let state = ctx.applied_metadata();
                state
                    .assignment(key)
                    .is_some_and(|assignment| assignment.owner == owner.id)
            };

            ctx.full_of_delays.watch(key, recheck).await;
        });
    }

    /// Reads the clock. If any record is delayed, first waits briefly for a starting node to verify
    /// its clock.
    pub(super) async fn read_clock_for_delays(&self, records: &[Record]) -> ClockSnapshot {
        let is_delayed = |record: &Record| record.extras.as_ref().fields().delay_ms > 0;
        match records.iter().any(is_delayed) {
            true => self.read_verified_clock().await,
            false => self.ctx.clock.time_for_lease_table(),
        }
    }

    /// Reads the clock, after waiting briefly for a starting node to verify it.
    pub async fn read_verified_clock(&self) -> ClockSnapshot {
        let clock = &self.ctx.clock;
        let until = mono_ms().plus_ms(CLOCK_VERIFICATION_WAIT_MS);
        while clock.trusted_boot_time() == BootTime::UNKNOWN && mono_ms() < until {
            sleep_ms(CLOCK_POLL_MS).await;
        }
        clock.time_for_lease_table()
    }
}

/// Validates a record's headers, delay and dedup id, turns the delay into a due time, and notes
/// when the id was accepted.
pub(super) fn validate_and_resolve_extras(
    mut record: Record,
    sender: Sender,
    settings: &TopicSettings,
    clock: ClockSnapshot,
) -> Result<Record, WireFault> {
    let extras = record.extras.as_ref();
    extras.check(sender).map_err(refuse)?;
    if settings.replace_waiting {
        extras.check_room_for_late_header().map_err(refuse)?;
    }

    let due = extras
        .due(sender, clock.wall, settings.retention_ms)
        .map_err(refuse)?;

    let has_delay = due != extras.at();
    if has_delay && !clock.is_trusted {
        let message = "this node doubts its clock, so it cannot tell when a delay ends";
        return Err(WireFault::new(ErrorCode::Unavailable, message)
            .hint("use another node, set the clock right, or run narad cluster confirm-clock")
            .retry_after_ms(RECONCILE_RETRY_MS as u32));
    }

    if has_delay || extras.has_dedup_id() {
        record.extras = extras.with(|fields| {
            fields.at = due;
            fields.delay_ms = 0;
            // Keep the original acceptance time. Salvaged records arrive together, so with a new
            // time, validly reused ids would look like duplicates.
            let originally_accepted = fields
                .accepted
                .filter(|accepted| sender == Sender::Forwarder && *accepted < clock.wall);
            fields.accepted = fields
                .dedup_id
                .map(|_| originally_accepted.unwrap_or(clock.wall));
        });
    }

    Ok(record)
}

fn refuse(breach: InvalidExtras) -> WireFault {
    let code = match breach.is_too_large() {
        true => ErrorCode::TooLarge,
        false => ErrorCode::Invalid,
    };
    WireFault::new(code, breach.to_string()).hint(breach.hint())
}
