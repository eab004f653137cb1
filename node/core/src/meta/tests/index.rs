//! The index of the topics gives the answers that a pass over all topics gives.

use super::*;
use crate::access::AccessChange;
use crate::testing::Rng;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

const USERS: [&str; 2] = ["ann", "bob"];

pub(super) fn assert_counts_match_a_recount(state: &MetaState) {
    let mut counts: BTreeMap<&NodeId, NodePartitionCounts> = BTreeMap::new();
    for id in state.members.keys() {
        counts.entry(id).or_default();
    }

    let mut moving = Vec::new();
    for (key, assignment) in state.assignments() {
        counts.entry(&assignment.owner).or_default().owned += 1;
        if let Some(target) = &assignment.target {
            counts.entry(&assignment.owner).or_default().outbound += 1;
            counts.entry(&target.node).or_default().inbound += 1;
            moving.push((key, assignment));
        }
        for ended in &assignment.ended {
            counts.entry(&ended.owner).or_default().ended += 1;
        }
    }

    let counts = counts.into_iter().map(|(id, count)| (id.clone(), count));
    assert_eq!(state.partition_counts_by_node(), counts.collect());
    assert_eq!(state.moving_partitions(), moving);
}

fn assert_topics_match_a_recount(state: &MetaState) {
    let all = || state.topics.values();
    for kind in TopicKind::ALL {
        let found: Vec<_> = all().filter(|topic| kind.includes(topic)).collect();
        assert_eq!(state.topics_of_kind(kind), found, "{kind:?}");
    }

    for target in ["t0", "t1", "t2"].map(name) {
        let sends = |topic: &&Arc<Topic>| topic.settings.dead_letter.as_ref() == Some(&target);
        let found: Vec<_> = all().filter(sends).collect();
        assert_eq!(state.dead_letter_sources(&target), found);
    }

    let queues = all().flat_map(|topic| &topic.queue);
    let text_bytes: usize = queues.map(|queue| queue.attribute_and_tag_bytes()).sum();
    assert_eq!(state.queue_text_bytes(), text_bytes);

    let creations = &state.access.creations;
    for user in USERS {
        let own = creations
            .iter()
            .filter(|(_, creation)| creation.user == user);
        let own = own.filter_map(|(id, _)| state.topics.get(id));
        let partitions: usize = own.map(|topic| topic.partitions.len()).sum();
        assert_eq!(state.partitions_created_by(user), partitions);
    }

    let stale = creations
        .keys()
        .filter(|id| !state.topics.contains_key(*id));
    assert_eq!(state.stale_creations(), stale.copied().collect::<Vec<_>>());
}

fn change_user(user: &str, change: AccessChange) -> Command {
    Command::ChangeAccess {
        user: user.into(),
        change,
        at_ms: 1,
    }
}

/// Changes a topic behind the back of the commands, which the index must notice too.
fn edit_topic(rng: &mut Rng, topic: &mut Topic) {
    let mut queue = SqsQueueMetadata::default();
    queue.tags.insert("tag".into(), "x".repeat(rng.below(9)));

    topic.queue = rng.chance(50).then(|| Arc::new(queue));
    topic.settings.quota_bytes = rng.chance(50).then_some(1 << 20);
    topic.settings.delete_acked = rng.chance(50);
    topic.settings.dead_letter = rng.chance(70).then(|| name(&format!("t{}", rng.below(3))));
}

#[test]
fn the_index_follows_topics_and_their_creators() {
    let mut rng = Rng::new(1);
    let mut world = World::new(3);
    let mut most_topics = 0;

    for _ in 0..1_500 {
        let text: String = format!("t{}", rng.below(200));
        let user = *rng.pick(&USERS);
        let Some(topic) = world.state.names.get(text.as_str()).copied() else {
            world.topic(&text, 1, None);
            continue;
        };

        let command = match rng.below(12) {
            0 => Command::DeleteTopic { topic },
            1 => Command::GrowTopic {
                topic,
                partitions: 1 + rng.below(4) as u32,
                full: Vec::new(),
                spreads: false,
            },
            2 if rng.chance(20) => change_user(user, AccessChange::Delete),
            2..=6 => change_user(user, AccessChange::Created { topic }),
            _ => {
                let edited = world.state.topics.get_mut(&topic).unwrap();
                edit_topic(&mut rng, Arc::make_mut(edited));

                let grants = Default::default();
                change_user(user, AccessChange::Add { hash: None, grants })
            }
        };
        world.apply(&command);

        assert_topics_match_a_recount(&world.state);
        most_topics = most_topics.max(world.state.topics.len());
    }

    assert!(most_topics > 128, "the topics fill more than one chunk");
}

#[test]
fn a_change_beside_many_topics_concerns_only_its_own_partitions() {
    let mut state = World::new(3).state;
    let apply = |state: &mut MetaState, command: Command| {
        let reply = state.apply(RaftIndex(state.applied.0 + 1), &command);
        assert!(matches!(reply, Reply::Done { .. }));
    };
    for number in 0..2_000 {
        apply(&mut state, create(&format!("t{number}"), 3, None));
    }

    let topic = state.names[&name("t700")];
    for command in [create("new", 3, None), Command::DeleteTopic { topic }] {
        let before = state.clone();
        apply(&mut state, command);

        assert_eq!(state.partitions_changed_since(&before).len(), 3);
        assert!(state.topics.values_not_shared_with(&before.topics).count() <= 128);
    }
}
