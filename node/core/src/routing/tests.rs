//! Tests of routing: fixed hash vectors, and routes around partitions that are not open.

use super::*;
use crate::ids::TopicId;
use crate::meta::tests::*;
use crate::suspicion::Suspicion;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::sync::Arc;

/// Part of the data format: these values may never change.
#[test]
fn hash_vectors() {
    for (text, expected) in VECTORS {
        assert_eq!(
            stable_hash(text.as_bytes()),
            *expected,
            "{text:?}: {:#x}",
            stable_hash(text.as_bytes())
        );
    }
}

const VECTORS: &[(&str, u64)] = &[
    ("", 0xefd0_1f60_ba99_2926),
    ("a", 0x82a2_a958_a9be_ce5b),
    ("order-1", 0x491b_422e_3af0_d9a5),
    ("narad", 0xa281_a0ff_fd24_d3f2),
    ("The quick brown fox", 0x1956_f2f4_c496_83bd),
];

#[test]
fn partitions_and_shards_of_keys_never_change() {
    let partitions: Vec<u32> = ["", "a", "b", "order-1", "order-2", "order-3"]
        .iter()
        .map(|key| partition_for_key(key.as_bytes(), 12).0)
        .collect();
    assert_eq!(partitions, [11, 6, 5, 3, 8, 4]);
    let shards: Vec<u32> = (0..8)
        .map(|p| preferred_shard(key(TopicId(42), p), 4).0)
        .collect();
    assert_eq!(shards, [2, 1, 3, 1, 2, 2, 2, 0]);
    assert_eq!(preferred_shard(key(TopicId(42), 7), 1), ShardIndex(0));
}

#[test]
fn keys_and_partitions_spread_evenly() {
    let mut counts = [0_u32; 7];
    for number in 0..7_000 {
        counts[partition_for_key(format!("key-{number}").as_bytes(), 7).0 as usize] += 1;
    }
    assert!(
        counts.iter().all(|c| (850..1_150).contains(c)),
        "{counts:?}"
    );
    let mut counts = [0_u32; 3];
    for topic in 1..31 {
        for partition in 0..100 {
            counts[preferred_shard(key(TopicId(topic), partition), 3).0 as usize] += 1;
        }
    }
    assert!(
        counts.iter().all(|c| (850..1_150).contains(c)),
        "{counts:?}"
    );
}

struct Fixture {
    world: World,
    topic: Arc<Topic>,
    closed: BTreeSet<PartitionIndex>,
    /// The steering of partition 0.
    steer: Option<Steer>,
    wal_has_room: bool,
    suspects: Suspects,
}

impl Fixture {
    /// Two nodes; n1 owns the even partitions of a topic of six, n2 the others.
    fn new() -> Self {
        let mut world = World::new(2);
        let id = world.topic("orders", 6, None);
        let topic = world.state.topics.get_mut(&id).unwrap();
        for index in 0..topic.partitions.len() {
            Arc::make_mut(topic).partitions[index].owner = node(1 + index as u64 % 2);
        }
        let topic = topic.clone();
        Self {
            world,
            topic,
            closed: BTreeSet::new(),
            steer: None,
            wal_has_room: true,
            suspects: Suspects::default(),
        }
    }

    fn route(
        &self,
        affinity: PartitionAffinity<'_>,
        sticky: &mut StickyPartition,
    ) -> RecordDestination {
        let open = |p| !self.closed.contains(&p);
        let context = RouteContext {
            siblings: &Default::default(),
            suspects: &self.suspects,
            state: &self.world.state,
            topic: &self.topic,
            node: &node(1),
            shard: ShardIndex(0),
            shard_of: &|_| ShardIndex(0),
            open: &open,
            next_partition: &|open| open[0].0,
        };
        context.route_avoiding_steered(
            |p| self.steer.filter(|_| p.0 == 0),
            || self.wal_has_room,
            affinity,
            1,
            sticky,
        )
    }

    fn key_of(&self, partition: u32) -> alloc::string::String {
        (0..)
            .map(|n| format!("k{n}"))
            .find(|k| partition_for_key(k.as_bytes(), 6).0 == partition)
            .unwrap()
    }
}

fn wal(partition: u32, pinned: bool) -> RecordDestination {
    RecordDestination::Wal {
        partition: PartitionIndex(partition),
        pinned,
    }
}

#[test]
fn a_named_partition_is_never_changed() {
    let mut fixture = Fixture::new();
    let to = |fixture: &Fixture, p| {
        fixture.route(
            PartitionAffinity::Pinned(PartitionIndex(p)),
            &mut StickyPartition::default(),
        )
    };
    assert_eq!(
        to(&fixture, 2),
        RecordDestination::Append(PartitionIndex(2))
    );
    assert_eq!(to(&fixture, 3), wal(3, true));
    fixture.closed.insert(PartitionIndex(2));
    assert_eq!(to(&fixture, 2), wal(2, true));
    fixture.world.kill(2);
    assert_eq!(to(&fixture, 3), wal(3, true));
    assert_eq!(
        to(&fixture, 6),
        RecordDestination::UnknownPartition { partitions: 6 }
    );
}

#[test]
fn a_key_stays_with_its_partition_until_it_is_frozen() {
    let mut fixture = Fixture::new();
    let here = fixture.key_of(2);
    let there = fixture.key_of(3);
    let to = |fixture: &Fixture, key: &str| {
        fixture.route(
            PartitionAffinity::Keyed(key.as_bytes()),
            &mut StickyPartition::default(),
        )
    };

    assert_eq!(
        to(&fixture, &here),
        RecordDestination::Append(PartitionIndex(2))
    );
    assert_eq!(to(&fixture, &there), wal(3, false));

    fixture.closed.insert(PartitionIndex(2));
    let sibling = to(&fixture, &here);
    assert!(matches!(
        sibling,
        RecordDestination::Append(PartitionIndex(0 | 4))
    ));
    assert_eq!(sibling, to(&fixture, &here), "one key, one sibling");

    fixture
        .closed
        .extend([PartitionIndex(0), PartitionIndex(4)]);
    assert!(
        matches!(to(&fixture, &here), RecordDestination::Wal { partition, pinned: false } if partition != PartitionIndex(2)),
        "nothing is open here: a living sibling by way of the WAL"
    );
}

#[test]
fn a_dead_owners_keys_go_to_siblings() {
    let mut fixture = Fixture::new();
    let there = fixture.key_of(3);
    fixture.world.kill(2);
    let to = |fixture: &Fixture| {
        fixture.route(
            PartitionAffinity::Keyed(there.as_bytes()),
            &mut StickyPartition::default(),
        )
    };

    assert!(matches!(
        to(&fixture),
        RecordDestination::Append(PartitionIndex(0 | 2 | 4))
    ));

    fixture.closed.extend([0, 2, 4].map(PartitionIndex));
    assert!(matches!(
        to(&fixture),
        RecordDestination::Wal {
            partition: PartitionIndex(0 | 2 | 4),
            pinned: false
        }
    ));

    fixture.world.kill(1);
    assert_eq!(
        to(&fixture),
        wal(3, false),
        "no owner is alive, so the record waits for its own partition"
    );
}

#[test]
fn records_without_a_key_stick_to_an_open_local_partition_and_go_round() {
    let mut fixture = Fixture::new();
    let mut sticky = StickyPartition::default();
    let RecordDestination::Append(first) = fixture.route(PartitionAffinity::Any, &mut sticky)
    else {
        panic!("something is open here");
    };
    for _ in 0..100 {
        assert_eq!(
            fixture.route(PartitionAffinity::Any, &mut sticky),
            RecordDestination::Append(first)
        );
    }

    fixture.closed.insert(first);
    let next = fixture.route(PartitionAffinity::Any, &mut sticky);
    assert_ne!(next, RecordDestination::Append(first), "it is frozen");

    fixture.closed.clear();
    let mut counts = BTreeMap::new();
    for _ in 0..9 {
        sticky.force_rotation();
        let RecordDestination::Append(at) = fixture.route(PartitionAffinity::Any, &mut sticky)
        else {
            panic!("something is open here");
        };
        *counts.entry(at.0).or_insert(0) += 1;
    }
    assert_eq!(counts, BTreeMap::from([(0, 3), (2, 3), (4, 3)]));

    fixture.closed.extend([0, 2, 4].map(PartitionIndex));
    assert!(matches!(
        fixture.route(PartitionAffinity::Any, &mut sticky),
        RecordDestination::Wal { pinned: false, .. }
    ));
}

#[test]
fn an_own_shards_partition_is_preferred() {
    let mut world = World::new(1);
    let id = world.topic("orders", 64, None);
    let topic = world.state.topics[&id].clone();
    for shard in 0..4 {
        let context = RouteContext {
            siblings: &Default::default(),
            suspects: &Suspects::default(),
            state: &world.state,
            topic: &topic,
            node: &node(1),
            shard: ShardIndex(shard),
            shard_of: &|key| preferred_shard(key, 4),
            open: &|_| true,
            next_partition: &|open| {
                PartitionRotation::default().next_partition(ShardIndex(shard), 4, open)
            },
        };

        let RecordDestination::Append(at) =
            context.route_record(PartitionAffinity::Any, 1, &mut StickyPartition::default())
        else {
            panic!("all are open");
        };
        assert_eq!(preferred_shard(key(id, at.0), 4), ShardIndex(shard));
    }
}

#[test]
fn partitions_of_idle_shards_are_chosen_and_those_of_busy_ones_cost_no_hop() {
    let open: Vec<_> = (0..12)
        .map(|p| (PartitionIndex(p), ShardIndex(p % 4)))
        .collect();
    for busy in 1..=4 {
        let mut rotation = PartitionRotation::default();
        let mut counts = [0; 12];
        for choice in 0..1_200 {
            let shard = choice % busy;
            let chosen = rotation.next_partition(ShardIndex(shard), 4, &open).0;
            counts[chosen as usize] += 1;
            assert!(
                chosen % 4 == shard || chosen % 4 >= busy,
                "{busy} busy, choice {choice}"
            );
        }
        assert!(
            counts.iter().all(|count| (90..=110).contains(count)),
            "{busy} busy: {counts:?}"
        );
    }
}

#[test]
fn steered_records_go_to_a_stable_sibling_here_or_else_elsewhere() {
    let mut fixture = Fixture::new();
    let moves = |fixture: &mut Fixture, index: usize| {
        Arc::make_mut(&mut fixture.topic).partitions[index].target =
            Some(crate::meta::MoveTarget {
                node: node(2),
                move_id: crate::ids::MoveId(9),
                handoff: None,
                manual: false,
            });
    };
    let home = PartitionIndex(0);
    let key = fixture.key_of(0);
    let routes = |fixture: &Fixture| {
        [
            PartitionAffinity::Any,
            PartitionAffinity::Keyed(key.as_bytes()),
            PartitionAffinity::Pinned(home),
        ]
        .map(|affinity| {
            fixture.route(
                affinity,
                &mut StickyPartition {
                    at: Some(home),
                    bytes: 0,
                },
            )
        })
    };

    let stays = RecordDestination::Append(home);
    let beside = RecordDestination::Append(PartitionIndex(4));
    (0..4).for_each(|index| moves(&mut fixture, index));
    assert_eq!(routes(&fixture), [stays; 3]);

    fixture.steer = Some(Steer::Unkeyed);
    assert_eq!(routes(&fixture), [beside, stays, stays]);
    fixture.steer = Some(Steer::All);
    assert_eq!(routes(&fixture), [beside, beside, stays]);

    fixture.closed.insert(PartitionIndex(4));
    assert_eq!(routes(&fixture), [wal(5, false), wal(5, false), stays]);
    fixture.wal_has_room = false;
    assert_eq!(routes(&fixture), [stays; 3]);

    fixture.wal_has_room = true;
    fixture.world.kill(2);
    assert_eq!(routes(&fixture), [stays; 3]);
}

#[test]
fn a_topic_with_a_rate_spreads_single_records_over_the_partitions_that_can_take_them() {
    let mut fixture = Fixture::new();
    Arc::make_mut(&mut fixture.topic).settings.max_rate = crate::meta::Rate::parse("5/s").unwrap();
    let mut sticky = StickyPartition::default();
    let mut next_four =
        |fixture: &Fixture| [(); 4].map(|()| fixture.route(PartitionAffinity::Any, &mut sticky));
    let here = |index| RecordDestination::Append(PartitionIndex(index));
    assert_eq!(
        next_four(&fixture),
        [here(0), wal(1, false), here(2), wal(3, false)]
    );
    fixture.closed.insert(PartitionIndex(4));
    assert_eq!(
        next_four(&fixture),
        [wal(5, false), here(0), wal(1, false), here(2)]
    );
    fixture.world.kill(2);
    assert_eq!(next_four(&fixture), [here(0), here(2), here(0), here(2)]);
    fixture.closed.extend([0, 2].map(PartitionIndex));
    assert_eq!(next_four(&fixture), [wal(2, false); 4]);
}

#[test]
fn a_suspects_key_goes_to_a_partition_with_a_log_and_an_overdue_peer_keeps_its_keys() {
    let mut fixture = Fixture::new();
    Arc::make_mut(&mut fixture.topic).partitions[4].opened = true;
    let sticky = &mut StickyPartition::default();

    for partition in [1, 3, 5].map(PartitionIndex) {
        let key = fixture.key_of(partition.0);
        let keyed = PartitionAffinity::Keyed(key.as_bytes());
        let by_wal = |pinned| RecordDestination::Wal { partition, pinned };

        fixture.suspects = Suspects::from_iter([(node(2), Suspicion::Overdue)]);
        assert_eq!(fixture.route(keyed, sticky), by_wal(false));

        fixture.suspects = Suspects::from_iter([(node(2), Suspicion::DiskFull)]);
        assert_eq!(
            fixture.route(keyed, sticky),
            RecordDestination::Append(PartitionIndex(4))
        );
        assert_eq!(
            fixture.route(PartitionAffinity::Pinned(partition), sticky),
            by_wal(true)
        );
    }
}

#[test]
fn each_owner_wants_one_log_of_a_topic_in_use() {
    let mut topic = Topic::clone(&Fixture::new().topic);
    let wanted = |topic: &Topic| [1, 2, 3].map(|number| topic.standby_partition(&node(number)));
    assert_eq!(wanted(&topic), [None; 3]);

    topic.partitions[4].opened = true;
    assert_eq!(wanted(&topic), [None, Some(PartitionIndex(1)), None]);

    topic.settings.ordered = true;
    assert_eq!(wanted(&topic), [None; 3]);
}

#[test]
fn a_detour_stays_off_the_node_of_the_childs_copy_where_it_can() {
    let mut fixture = Fixture::new();
    let child = fixture.world.topic("copy", 2, None);
    Arc::make_mut(&mut fixture.topic)
        .children
        .push(Arc::new(crate::meta::AttachedChildTopic {
            topic: child,
            epoch: crate::ids::AttachEpoch(1),
            delay_ms: 0,
            attached: crate::ids::WallMs(0),
            begins: Vec::new(),
        }));

    let state = &fixture.world.state;
    let anywhere = Detours::among(&fixture.topic, &node(1), &|_| true).unwrap();
    let only_here = Detours::among(&fixture.topic, &node(1), &|at| at.0 == 2).unwrap();
    for key in 0..50 {
        let copy = &state.topics[&child].partitions[partition_for_key(&[key], 2).0 as usize];
        let original = anywhere.for_key(state, &fixture.topic, stable_hash(&[key]));

        assert_ne!(
            fixture.topic.partitions[original.0 as usize].owner,
            copy.owner
        );
        assert_eq!(
            only_here.for_key(state, &fixture.topic, stable_hash(&[key])),
            PartitionIndex(2)
        );
    }
}

#[test]
fn a_detour_spreads_unkeyed_records_only_under_a_rate() {
    let mut fixture = Fixture::new();

    for (rate, partition_count) in [("off", 1), ("6/s", 5)] {
        Arc::make_mut(&mut fixture.topic).settings.max_rate =
            crate::meta::Rate::parse(rate).unwrap();
        let detours = Detours::among(&fixture.topic, &node(1), &|at| at.0 != 3).unwrap();

        let used =
            BTreeSet::from_iter((0..5).map(|nth| detours.for_unkeyed(&fixture.topic, 7, nth)));
        assert_eq!(used.len(), partition_count);
    }
}
