//! Attaching, detaching and growing.

use super::*;
use crate::defaults::{CHILD_TOPICS_MAX, DELAY_MAX_MS, RETENTION_BEYOND_DELAY_MS};
use crate::reclaim::{
    PartitionCopyStatus, StagingCleanup, classify_partition_copy, decide_staging_cleanup,
};
use alloc::vec;

fn to(parent: TopicId, delay_ms: u64) -> ChildAttachmentSpec {
    ChildAttachmentSpec {
        parent,
        delay_ms,
        at: WallMs(1),
        tails: vec![],
    }
}

fn attach(child: TopicId, parent: TopicId, delay_ms: u64) -> Command {
    Command::AttachChild {
        child,
        attachment: to(parent, delay_ms),
    }
}

#[test]
fn a_family_has_one_level_and_ends_with_either_side() {
    let mut world = World::new(2);
    let a = world.topic("a", 1, None);
    let [b, c] = ["b", "c"].map(|name| world.topic(name, 1, Some("a")));
    assert!(
        world.state.child_topics(a).is_empty(),
        "a parent for placement feeds nothing"
    );

    let epoch = AttachEpoch(world.done(attach(b, a, 0)));
    for (child, parent) in [(b, a), (b, c), (c, b), (a, c)] {
        assert!(matches!(
            world.refused(&attach(child, parent, 0)),
            Refusal::Conflict { .. }
        ));
    }
    world.refused(&attach(c, c, 0));

    let detach = Command::DetachChild { child: b, epoch };
    world.done(detach.clone());
    world.done(attach(b, a, 0));
    world.refused(&detach);

    world.done(attach(c, a, 0));
    world.done(Command::DeleteTopic { topic: b });
    assert_eq!(world.state.child_topics(a).len(), 1);
    world.done(Command::DeleteTopic { topic: a });
    assert_eq!(world.state.topics[&c].parent, None);
}

#[test]
fn a_child_too_many_is_not_created() {
    let mut world = World::new(1);
    let parent = world.topic("a", 1, None);
    let create = |n| Command::CreateChild {
        name: name(&format!("c{n}")),
        partitions: 1,
        settings: TopicSettings::default(),
        full: vec![],
        spreads: false,
        attachment: to(parent, 0),
    };
    for n in 0..CHILD_TOPICS_MAX {
        world.done(create(n));
    }
    world.refused(&create(CHILD_TOPICS_MAX));
}

#[test]
fn the_parent_keeps_records_for_longer_than_the_delay() {
    let mut world = World::new(1);
    let [a, b] = ["a", "b"].map(|name| world.topic(name, 1, None));
    let keep = |ms| Command::SetTopicSettings {
        topic: a,
        settings: TopicSettings {
            retention_ms: Some(RETENTION_BEYOND_DELAY_MS + ms),
            ..TopicSettings::default()
        },
        change: vec![Setting::RetentionMs],
    };
    for delay_ms in [999, DELAY_MAX_MS + 1, u64::MAX] {
        world.refused(&attach(b, a, delay_ms));
    }
    world.done(keep(5_000));
    world.refused(&attach(b, a, 5_001));
    world.done(attach(b, a, 5_000));
    world.refused(&keep(4_999));
}

#[test]
fn growing_keeps_balance_and_a_child_off_its_parents_nodes() {
    for order in [[0, 1], [1, 0]] {
        let mut world = World::new(3);
        let topics = [world.topic("a", 3, None), world.topic("b", 3, Some("a"))];
        world.done(attach(topics[1], topics[0], 0));
        let grow = |topic, partitions| Command::GrowTopic {
            topic,
            partitions,
            full: vec![],
            spreads: false,
        };

        // To a node that has not applied it yet, a new partition does not look deleted.
        let copy = CopyId {
            key: key(topics[0], 5),
            epoch: Epoch(1),
        };
        assert_eq!(
            classify_partition_copy(&node(1), &world.state, copy, None),
            PartitionCopyStatus::Unknown
        );
        assert_eq!(
            decide_staging_cleanup(&node(1), &world.state, copy.key),
            StagingCleanup::Keep
        );

        for topic in order.map(|at| topics[at]) {
            let before = world.owners(topic);
            for wrong in [2, u32::MAX] {
                world.refused(&grow(topic, wrong));
            }
            world.done(grow(topic, 9));
            world.done(grow(topic, 9));
            assert_eq!(world.owners(topic)[..3], before);
        }

        assert!(
            world
                .state
                .partition_counts_by_node()
                .values()
                .all(|held| held.owned == 6)
        );
        assert!(
            world
                .owners(topics[0])
                .into_iter()
                .zip(world.owners(topics[1]))
                .all(|(a, b)| a != b)
        );
    }
}
