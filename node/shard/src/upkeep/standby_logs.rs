//! Creates one log of each topic in use on each of its owners, before a record needs it.
//!
//! No append to a new log is confirmed before Raft knows of the log. A quiet producer fills only
//! one partition, so a detour would meet unwritten ones just when there may be no leader.
//!
//! Invariants: a topic that was never written gets no logs; only topics that change are visited.

use crate::limits::{RECONCILE_RETRY_MS, STANDBY_LOG_PAUSE_MS};
use crate::{Shard, sleep_ms};
use narad_core::ids::{PartitionKey, TopicId};
use narad_core::meta::MetaState;
use narad_schema::client_capnp::NodeCondition;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

pub(crate) async fn create_standby_logs(shard: Rc<Shard>) {
    let mut confirmed = shard.ctx.confirmed.clone();
    if confirmed.wait_for(|confirmed| *confirmed).await.is_err() {
        return;
    }

    let mut published = shard.ctx.meta.clone();
    let mut seen = Arc::<MetaState>::default();
    let mut topics = BTreeSet::new();

    loop {
        let state = published.borrow_and_update().clone();
        topics.extend(state.topics_differing_from(&seen));
        seen = state;

        for topic in std::mem::take(&mut topics) {
            let Some(key) = wanted_log(&shard, topic) else {
                continue;
            };

            let can_store = shard.ctx.condition() == NodeCondition::Ready;
            if !can_store || shard.get_or_open_partition(key).await.is_err() {
                topics.insert(topic);
                sleep_ms(RECONCILE_RETRY_MS).await;
            }
            sleep_ms(STANDBY_LOG_PAUSE_MS).await;
        }

        if topics.is_empty() && published.changed().await.is_err() {
            return;
        }
        Shard::await_report_tick().await;
    }
}

fn wanted_log(shard: &Shard, topic: TopicId) -> Option<PartitionKey> {
    let state = shard.applied_metadata();
    let partition = state.topics.get(&topic)?.standby_partition(&shard.ctx.id)?;
    let key = PartitionKey { topic, partition };

    shard.is_shard_of(key).then_some(key)
}
