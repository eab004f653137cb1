//! The bounds of the redrives that a node runs.

/// Redrives that a node runs at once, each with a batch in memory. Further ones wait.
pub(super) const RUNNING_MAX: usize = 16;
pub(super) const BATCH_RECORDS: u32 = 100;
pub(super) const BATCH_BYTES: usize = 1 << 20;
/// Longer than a produce takes. After a crash, a batch waits for so long.
pub(super) const LEASE_MS: u32 = 30_000;
/// Acks are repeated for so long. That outlasts a move's freeze, and leaves time to renew the other leases.
pub(super) const ACK_MAX_MS: u64 = LEASE_MS as u64 / 3;
/// The pause after a round that has found nothing, and so how long a cancellation may take.
pub(super) const IDLE_MS: u64 = 500;
/// The count goes into the metadata at most so often.
pub(super) const REPORT_MS: u64 = 500;
/// Looking for redrives costs a pass over all topics.
pub(super) const LOOK_MS: u64 = 100;
/// The longest redrive, as in SQS.
pub(super) const LIFE_MAX_MS: u64 = 36 * 3_600_000;
/// Produces of one batch that run at once, so that a batch for many partitions ends within its lease.
pub(super) const SENDING_MAX: usize = 16;
/// A destination that may recover is tried for so long, which outlasts a restart. Then its records stay, and the others go on.
pub(super) const RETRY_MAX_MS: u64 = 30_000;
/// Empty rounds before the end. An owner that reads keys or due times hands out nothing for a moment.
pub(super) const QUIET_ROUNDS: u32 = 4;
/// The same while records may still come. They outlast a lease that was lost.
pub(super) const DOUBTED_ROUNDS: u32 = LEASE_MS / IDLE_MS as u32 + 3 * QUIET_ROUNDS;
/// Leases of records that stay, about 100 bytes each. They are renewed all at once.
pub(super) const HELD_MAX: usize = 1 << 16;
/// Reasons that a report tells apart. Every snapshot of the metadata holds them.
pub(super) const REASONS_MAX: usize = 10;
/// The same for destinations.
pub(super) const DESTINATIONS_MAX: usize = 100;
