//! Frees the disk space of acknowledged records.

use crate::faults;
use crate::shard::Shard;
use narad_core::fanout;
use narad_core::ids::TopicId;
use narad_wire::error::WireFault;

impl Shard {
    /// Deletes a topic's acknowledged records, and returns how many records and bytes were deleted.
    /// Records that a child still lacks stay, however full the disk is.
    pub(in crate::shard) async fn trim(&self, topic: TopicId) -> Result<(u64, u64), WireFault> {
        let (mut records, mut bytes) = (0, 0);
        for partition in self
            .open_of_topic(topic)
            .iter()
            .filter(|open| open.may_consume())
        {
            let (state, log) = (self.ctx.state(), &partition.log);
            let children = &state
                .topics
                .get(&topic)
                .ok_or_else(|| faults::topic_id_gone(topic))?
                .children;
            let end = fanout::held_from(&log.cursors(), children)
                .map_or(log.frontier(), |held| held.min(log.frontier()));
            let _pin = partition.hold_for_ids();
            let before = log.manifest().segments;
            records += log
                .delete_before(end)
                .await
                .map_err(|error| faults::internal("trim", error))?;
            partition.apply_log_start();
            bytes += before
                .iter()
                .filter(|segment| segment.end <= log.start())
                .map(|segment| segment.durable_len)
                .sum::<u64>();
        }
        Ok((records, bytes))
    }
}
