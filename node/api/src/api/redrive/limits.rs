//! The bounds of the redrives that a node runs.

/// Redrives that a node runs at once, each with a batch in memory. Further ones wait.
pub(super) const RUNNING_REDRIVES_MAX: usize = 16;
pub(super) const REDRIVE_BATCH_RECORDS: u32 = 100;
pub(super) const REDRIVE_BATCH_BYTES: usize = 1 << 20;
/// Lease duration for a redrive batch, longer than a produce takes. After a crash, the batch waits
/// this long.
pub(super) const REDRIVE_LEASE_MS: u32 = 30_000;
/// How long failed acks are retried. That outlasts a move's freeze, and leaves time to renew the
/// other leases.
pub(super) const REDRIVE_ACK_RETRY_MAX_MS: u64 = REDRIVE_LEASE_MS as u64 / 3;
/// A redrive's pause after an empty polling round, and so how long its cancellation may take.
pub(super) const REDRIVE_IDLE_PAUSE_MS: u64 = 500;
/// Minimum interval between writes of a redrive's progress to the metadata.
pub(super) const REDRIVE_PROGRESS_INTERVAL_MS: u64 = 500;
/// Minimum interval between scans for active redrives, since their reports change the metadata.
pub(super) const REDRIVE_DISCOVERY_INTERVAL_MS: u64 = 100;
/// The longest redrive, as in SQS.
pub(super) const REDRIVE_DURATION_MAX_MS: u64 = 36 * 3_600_000;
/// Produces of one batch that run at once, so that a batch for many partitions ends within its
/// lease.
pub(super) const CONCURRENT_PRODUCES_MAX: usize = 16;
/// How long a destination with a transient error is retried, which outlasts a restart. Then its
/// records are skipped.
pub(super) const REDRIVE_PRODUCE_RETRY_MAX_MS: u64 = 30_000;
/// Empty polling rounds before a redrive ends. An owner delivers nothing for a moment while it
/// loads keys or due times.
pub(super) const REDRIVE_EMPTY_POLLS_MAX: u32 = 4;
/// Empty polling rounds before a redrive ends if more records may still come. They outlast a lost
/// lease.
pub(super) const UNCERTAIN_EMPTY_POLLS_MAX: u32 =
    REDRIVE_LEASE_MS / REDRIVE_IDLE_PAUSE_MS as u32 + 3 * REDRIVE_EMPTY_POLLS_MAX;
/// Most leases that a redrive holds on skipped records, about 100 bytes each. All are renewed at
/// once.
pub(super) const REDRIVE_HELD_LEASES_MAX: usize = 1 << 16;
/// Most distinct skip reasons in a redrive's report, which is stored in every metadata snapshot.
pub(super) const REDRIVE_SKIP_REASONS_MAX: usize = 10;
/// Most destinations in a redrive's report, which is stored in every metadata snapshot.
pub(super) const REDRIVE_REPORT_DESTINATIONS_MAX: usize = 100;
