//! Tells that a topic has nothing more to deliver, without a long poll that runs out.
//!
//! Invariants: any doubt is a no, after which the caller waits for records as usual.

use super::handle::Client;
use crate::runtime::Runtime;
use crate::view::{PartitionView, TopicView};
use futures::future::{Either, select};
use std::pin::pin;
use std::time::Duration;

/// A description waits for sick owners, and would then take longer than the poll that it saves.
const ANSWER_WITHIN: Duration = Duration::from_millis(250);

/// Whether a topic has no unfinished record beside the caller's own leases, and none is on its way
/// there. Copies from a parent and dead letters show in no count of the topic that gets them.
fn looks_drained(topic: &TopicView, own_lease_count: u64) -> bool {
    let is_known = |partition: &PartitionView| partition.known && partition.failure.is_empty();
    let is_fed = topic.attached || !topic.dead_letter_sources.is_empty();

    let unfinished = topic.partitions.iter().map(PartitionView::unfinished);
    let has_waiting = topic
        .partitions
        .iter()
        .any(|partition| partition.waiting() > 0);
    topic.partitions.iter().all(is_known)
        && unfinished.fold(0, u64::saturating_add) <= own_lease_count
        && !(has_waiting || is_fed || topic.undispatched > 0)
}

/// Whether all records that were confirmed before this call are finished or leased to the caller.
pub async fn is_drained<R: Runtime>(client: &Client<R>, topic: &str, own_lease_count: u64) -> bool {
    let look = async || {
        let view = client.describe_topic(topic).await;
        view.is_ok_and(|view| looks_drained(&view, own_lease_count))
    };

    // The nodes count at different moments, so a record that passes from an ingress WAL to its
    // partition can escape one look. The next finds it in the partition.
    let looks = pin!(async { look().await && look().await });
    let timeout = pin!(client.runtime().sleep(ANSWER_WITHIN));
    matches!(select(looks, timeout).await, Either::Left((true, _)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_one_lease() -> TopicView {
        let mut partition = PartitionView {
            known: true,
            hwm: 1,
            ..PartitionView::default()
        };
        partition.backlog.in_flight = 1;

        TopicView {
            partitions: vec![partition],
            ..TopicView::default()
        }
    }

    #[test]
    fn only_the_callers_own_leases_may_be_left() {
        assert!(looks_drained(&with_one_lease(), 1));
        assert!(!looks_drained(&with_one_lease(), 0));
    }

    #[test]
    fn a_topic_that_may_still_get_or_hide_a_record_is_not_drained() {
        let doubts: [fn(&mut TopicView); 6] = [
            |topic| topic.undispatched = 1,
            |topic| topic.attached = true,
            |topic| topic.dead_letter_sources.push("jobs".into()),
            |topic| topic.partitions[0].known = false,
            |topic| topic.partitions[0].failure = "unreadable".into(),
            |topic| topic.partitions[0].backlog.in_flight = 0,
        ];

        for doubt in doubts {
            let mut topic = with_one_lease();
            doubt(&mut topic);
            assert!(!looks_drained(&topic, 1), "{topic:?}");
        }
    }
}
