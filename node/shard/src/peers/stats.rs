//! Asks another node what it holds of topics.

use super::peer_of;
use crate::probes::WatchedPool;
use narad_base::messages::{PartitionCounters, PartitionStat, TopicStats};
use narad_core::ids::{CopyId, Epoch, Offset, PartitionIndex, PartitionKey, TopicId};
use narad_core::meta::Member;
use narad_wire::convert::{check, read_backlog, read_expiring, read_lag, text};
use narad_wire::error::WireError;
use narad_wire::rpc::call;
use std::time::Duration;

/// Decodes one partition's statistics. Only a partition that `is_open` has counters.
fn read_stat(
    stat: narad_schema::peer_capnp::partition_stat::Reader<'_>,
    requested_topic: Option<TopicId>,
    is_open: bool,
) -> Result<PartitionStat, WireError> {
    let key = PartitionKey {
        topic: requested_topic.unwrap_or(TopicId(stat.get_topic())),
        partition: PartitionIndex(stat.get_index()),
    };
    let counters = PartitionCounters {
        expiring: stat
            .has_expiring()
            .then_some(read_expiring(stat.get_expiring()?)),
        start: Offset(stat.get_start()),
        hwm: Offset(stat.get_hwm()),
        frontier: Offset(stat.get_frontier()),
        bytes: stat.get_bytes(),
        segments: stat.get_segments(),
        failures: stat.get_failures(),
        backlog: read_backlog(stat.get_backlog()?),
    };

    Ok(PartitionStat {
        copy: CopyId {
            key,
            epoch: Epoch(stat.get_epoch()),
        },
        figures: is_open.then_some(counters),
        failure: text(stat.get_failure()?)?,
        lags: stat
            .get_lags()?
            .iter()
            .map(read_lag)
            .collect::<Result<_, _>>()?,
    })
}

/// Another node's statistics of one topic, or of all topics.
pub(crate) async fn fetch_topic_stats(
    pool: &WatchedPool,
    member: &Member,
    topic: Option<TopicId>,
    retention: narad_core::retention::Retention,
    deadline: Duration,
) -> Result<TopicStats, WireError> {
    let mut request = peer_of(pool, member).await?.local_partitions_request();
    request.get().set_topic(topic.map_or(0, |topic| topic.0));
    request.get().set_retention_ms(retention.ms);
    request.get().set_retention_bytes(retention.bytes);
    ask!(pool, member, deadline, request, |answer| {
        let open = answer
            .get_partitions()?
            .iter()
            .map(|stat| read_stat(stat, topic, true));
        let unopened = answer
            .get_unopened()?
            .iter()
            .map(|stat| read_stat(stat, topic, false));
        let undispatched = answer.get_undispatched()?.iter();
        let undispatched =
            undispatched.map(|count| (TopicId(count.get_topic()), count.get_records()));

        Ok(TopicStats {
            partitions: open.chain(unopened).collect::<Result<_, _>>()?,
            undispatched: undispatched.collect(),
        })
    })
}
