//! The attributes of queues.

use super::*;
use alloc::{string::String, vec, vec::Vec};

fn world() -> World {
    let mut world = World::new(0);
    world.done(member(1, "0.8.0"));
    world
}

fn create(
    name: &str,
    partitions: u32,
    dead_letter: Option<&str>,
    queue: SqsQueueMetadata,
) -> Command {
    let change = Command::CreateTopic {
        name: TopicName(name.into()),
        partitions,
        parent: None,
        settings: TopicSettings {
            dead_letter: dead_letter.map(|name| TopicName(name.into())),
            max_deliveries: dead_letter.map(|_| 1),
            ..TopicSettings::default()
        },
    };
    with(queue, change)
}

fn with(queue: SqsQueueMetadata, change: Command) -> Command {
    Command::WithQueue {
        queue: queue.into(),
        change: change.into(),
    }
}

fn alter(topic: u64, seen: u64, visibility_ms: u64) -> Command {
    let change = Command::AlterWithoutDeadLetter {
        topic: TopicId(topic),
        settings: TopicSettings {
            visibility_ms,
            ..TopicSettings::default()
        },
        change: vec![Setting::VisibilityMs],
    };
    let queue = SqsQueueMetadata {
        changed: RaftIndex(seen),
        delay_s: 7,
        ..SqsQueueMetadata::default()
    };
    with(queue, change)
}

fn is_bad(refusal: Refusal, words: &str) -> bool {
    matches!(refusal, Refusal::BadSettings { detail } if detail.contains(words))
}

#[test]
fn a_queue_changes_with_its_settings_and_only_from_the_state_that_was_seen() {
    let mut world = world();
    let id = world.done(create("q", 1, None, SqsQueueMetadata::default()));
    assert!(is_bad(world.refused(&alter(id, id, 0)), "visibility_ms"));
    let changed = RaftIndex(world.done(alter(id, id, 5)));
    assert_eq!(
        world.refused(&alter(id, id, 6)),
        Refusal::ChangedSince { changed }
    );
    let topic = world.state.topics.get(&TopicId(id)).unwrap();
    assert_eq!(
        (
            topic.settings.visibility_ms,
            topic.queue.as_ref().unwrap().delay_s
        ),
        (5, 7)
    );
    let delete = Command::DeleteTopic { topic: TopicId(id) };
    assert!(is_bad(
        world.refused(&with(SqsQueueMetadata::default(), delete)),
        "neither"
    ));
}

#[test]
fn queues_and_older_releases_exclude_each_other() {
    let mut world = world();
    world.done(member(2, "0.7.0"));
    assert_eq!(
        world.refused(&create("q", 1, None, SqsQueueMetadata::default())),
        Refusal::WrongStatus
    );
    let mut world = self::world();
    world.done(create("q", 1, None, SqsQueueMetadata::default()));
    assert!(is_bad(world.refused(&member(2, "0.7.0")), "SQS"));
}

#[test]
fn a_rate_is_in_range_and_keeps_older_releases_out() {
    let limited = |count| Command::CreateTopic {
        name: name("t"),
        partitions: 1,
        parent: None,
        settings: TopicSettings {
            max_rate: Some(Rate {
                count,
                per: RateUnit::Minute,
            }),
            ..TopicSettings::default()
        },
    };
    let mut world = World::new(0);
    world.done(member(1, "0.16.0"));
    assert!(is_bad(world.refused(&limited(0)), "max_rate"));
    world.done(limited(5));
    assert!(is_bad(world.refused(&member(2, "0.15.0")), "max_rate"));
    world.done(member(2, "0.16.0"));
}

#[test]
fn what_a_queue_could_not_keep_is_refused() {
    let mut world = world();
    let mut across = SqsQueueMetadata::default();
    across.dedup.across_keys = true;
    assert!(is_bad(
        world.refused(&create("q", 2, None, across)),
        "one partition"
    ));

    let picky = SqsQueueMetadata {
        allowed_sources: Some(vec!["a".into()]),
        ..SqsQueueMetadata::default()
    };
    world.done(create("dead", 1, None, picky));
    world.done(create("a", 1, Some("dead"), SqsQueueMetadata::default()));
    assert!(is_bad(
        world.refused(&create("b", 1, Some("dead"), SqsQueueMetadata::default())),
        "RedriveAllowPolicy"
    ));

    let large = || SqsQueueMetadata {
        tags: [(String::new(), "x".repeat(5 << 20))].into(),
        ..SqsQueueMetadata::default()
    };
    let replies: Vec<_> = ["c", "d"]
        .map(|name| world.apply(&create(name, 1, None, large())))
        .into();
    assert!(matches!(
        replies[..],
        [Reply::Done { .. }, Reply::Refused { .. }]
    ));
}

#[test]
fn a_redrive_makes_no_queue_and_never_meets_an_older_member() {
    let queue = SqsQueueMetadata {
        only_redrives: true,
        ..SqsQueueMetadata::default()
    };
    let mut world = World::new(0);
    let redriven = create("q", 1, None, queue);
    world.done(member(1, "0.11.0"));
    let id = TopicId(world.done(redriven.clone()));
    assert!(
        !world
            .state
            .topics
            .get(&id)
            .unwrap()
            .delivery_policy()
            .exhausted_on_receive
    );
    assert!(is_bad(world.refused(&member(2, "0.10.0")), "a redrive"));

    let mut mixed = World::new(0);
    mixed.done(member(1, "0.10.0"));
    assert_eq!(mixed.refused(&redriven), Refusal::WrongStatus);
}

#[test]
fn compaction_never_meets_an_older_member() {
    let mut world = World::new(0);
    world.done(member(1, "0.11.0"));
    world.refused(&Command::AllowCompaction);
    let mut world = World::new(0);
    world.done(member(1, "0.12.0"));
    world.done(Command::AllowCompaction);
    world.refused(&member(2, "0.11.0"));
}

#[test]
fn forgotten_ids_only_grow_and_never_meet_an_older_member() {
    use crate::ids::{Epoch, Offset, PartitionIndex, WallMs};
    let mut world = World::new(0);
    world.done(member(1, "0.12.0"));
    let topic = TopicId(world.done(create("q", 2, None, SqsQueueMetadata::default())));
    let partition = PartitionIndex(1);
    let at = WallMs(1);

    // A promotion may begin the next epoch at a lower offset.
    for (epoch, end, kept) in [(1, 9, 9), (1, 5, 9), (2, 3, 3)] {
        let epoch = Epoch(epoch);
        let end = Offset(end);
        let purged = vec![crate::meta::PurgedDedupRange {
            partition,
            epoch,
            end,
            at,
        }];
        world.done(Command::ForgetIds { topic, purged });

        let now = world.state.topics.get(&topic).unwrap();
        let ids = now.purged_dedup_range(partition).unwrap();
        assert!(
            ids.contains_record(Offset(kept - 1), at) && !ids.contains_record(Offset(kept), at)
        );
        assert!(!ids.contains_record(Offset(0), WallMs(3_600_000)));
        assert_eq!(now.purged_dedup_range(PartitionIndex(0)), None);
    }

    assert!(is_bad(world.refused(&member(2, "0.11.0")), "its ids"));
}
