//! Background work on a shard's partitions, and reports about them.
//!
//! `lifecycle` starts the loops. `reconcile` opens and retires partitions as the metadata changes,
//! `timers` expires freezes, `retention` deletes expired records, `idle_logs` releases unused
//! resources, and `scrub` rereads sealed segments. `trim` deletes acked records. `orders` and `backup`
//! run on an operator's request.
//!
//! `health` reports each partition's counters and failure, `describe` merges those reports from all
//! owners into topic views, and `depth` computes the queue depths for the metrics.

pub(super) mod backup;
pub(super) mod depth;
pub(crate) mod describe;
mod health;
pub(super) mod idle_logs;
pub(crate) mod orders;
pub(super) mod reconcile;
pub(super) mod retention;
pub(super) mod scrub;
pub(super) mod timers;
pub(super) mod trim;
