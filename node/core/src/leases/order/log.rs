//! The order of a plain topic: due jobs first, and then the fresh records as they are in the log.

use super::{OffsetRange, Order, View};
use crate::defaults::WAITING_RECORDS_MAX;
use crate::ids::Offset;

#[derive(Clone, Debug, Hash)]
pub(in crate::leases) struct LogOrder;

impl Order for LogOrder {
    fn next_fresh(&self, table: View, hwm: Offset, max: u64) -> Option<OffsetRange> {
        let View { jobs, limits } = table;
        if limits.is_closed || limits.allowance.is_out_of_memory {
            return None;
        }

        // A low `max_leases` must also hold across a move. Until the handover ends, we do not know
        // how many leases the previous owner has granted.
        if limits.policy.counts_retries_as_leases() && !limits.is_authoritative() {
            return None;
        }

        // Every delivered record can become a retry. Without this limit, consumers that fail every
        // job would make the table grow with the whole backlog.
        let job_room = WAITING_RECORDS_MAX.saturating_sub(jobs.count());
        let room = table.fresh_room().min(job_room);

        // During a handover, the previous owner may have delivered the records below this offset.
        let first_certain = limits.uncertain_below.unwrap_or_default();
        let OffsetRange { from, to } = jobs.fresh_range_from(first_certain)?;
        let to = to.min(hwm).min(from.plus(max.min(room as u64)));
        (from < to).then_some(OffsetRange { from, to })
    }
}
