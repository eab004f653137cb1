//! A cluster with uneven topics, on which the planner runs tick by tick with its default limits.

use super::*;
use crate::ids::{TopicId, TopicName};
use crate::meta::TopicSettings;

pub(super) const DISK_BYTES: u64 = 1 << 42;

pub(super) struct Fleet {
    pub(super) world: World,
    pub(super) reports: DiskReports,
    pub(super) rng: Rng,
    pub(super) moves: usize,
    pub(super) copied_bytes: u64,
}

pub(super) fn limits() -> ConcurrentMoveLimits {
    ConcurrentMoveLimits {
        small_per_slot: crate::defaults::SMALL_MOVES_PER_SLOT,
        ..ConcurrentMoveLimits::default()
    }
}

impl Fleet {
    pub(super) fn new(nodes: u64, seed: u64) -> Self {
        let mut fleet = Self {
            world: World::new(0),
            reports: DiskReports::default(),
            rng: Rng::new(seed),
            moves: 0,
            copied_bytes: 0,
        };
        fleet.add_nodes(nodes, DISK_BYTES);
        fleet
    }

    /// 40 queues with a dead-letter topic each. Eight are a thousand times as busy as the others,
    /// eight as large, and four of those are both. Topics of a kind differ up to threefold.
    pub(super) fn with_queues(nodes: u64, seed: u64) -> Self {
        let mut fleet = Self::new(nodes, seed);
        let mut kinds = Vec::from_iter(0..40);

        while !kinds.is_empty() {
            let kind = kinds.swap_remove(fleet.rng.below(kinds.len()));
            let mut draw = |unit: u64, is_heavy: bool| {
                unit * (50 + fleet.rng.below(100) as u64) * if is_heavy { 1_000 } else { 1 }
            };
            let load = (draw(10_000, kind < 8), draw(4, (4..12).contains(&kind)));

            fleet.add_topic(&format!("q{kind}-dead"), &[(0, 0); 3]);
            fleet.add_topic(&format!("q{kind}"), &[load; 3]);
        }
        fleet
    }

    /// Creates a topic as the leader would, with these bytes and rates in its partitions.
    pub(super) fn add_topic(&mut self, name: &str, loads: &[(u64, u64)]) -> TopicId {
        self.add_topic_with(name, loads, TopicSettings::default())
    }

    pub(super) fn add_topic_with(
        &mut self,
        name: &str,
        loads: &[(u64, u64)],
        settings: TopicSettings,
    ) -> TopicId {
        let topic = TopicId(self.propose(Command::CreateTopic {
            name: TopicName(name.into()),
            partitions: loads.len() as u32,
            parent: None,
            settings,
        }));
        open_all(&mut self.world);

        for (index, (bytes, rate)) in (0..).zip(loads) {
            self.reports.sizes.insert(key(topic, index), *bytes);
            self.reports.rates.insert(key(topic, index), *rate);
        }
        topic
    }

    pub(super) fn propose(&mut self, command: Command) -> u64 {
        match judge_placement(&self.world.state, self.reports.disks().unwrap(), &command) {
            PlacementVerdict::Propose => self.world.done(command),
            PlacementVerdict::ProposeInstead(other) => self.world.done(*other),
            refusal => panic!("{refusal:?}"),
        }
    }

    pub(super) fn add_nodes(&mut self, count: u64, disk_bytes: u64) {
        for _ in 0..count {
            let number = self.world.state.members.len() as u64 + 1;
            let mut command = register(number, number * 100, number);
            if let Command::Register { version, .. } = &mut command {
                *version = env!("CARGO_PKG_VERSION").into();
            }

            self.world.done(command);
            self.reports.free.insert(node(number), disk_bytes);
            self.reports.capacities.insert(node(number), disk_bytes);
        }
    }

    pub(super) fn move_by_hand(&mut self, key: PartitionKey, to: &NodeId) {
        let mut command = self.world.set_target(key, 1);
        if let Command::SetTarget { target, manual, .. } = &mut command {
            (*target, *manual) = (to.clone(), true);
        }
        self.propose(command);
    }

    pub(super) fn tick(&mut self) {
        let plan = compute_rebalance_plan(&self.world.state, self.reports.disks(), limits());
        carry_out(&mut self.world, &plan);
    }

    /// Runs moves until the counts are equal.
    pub(super) fn settle(&mut self) {
        self.run_moves();
        assert!(spread(&self.world.state) <= 1);
    }

    /// Plans, and ends some of the running moves, until nothing moves.
    pub(super) fn run_moves(&mut self) {
        loop {
            self.tick();
            let running = moving(&self.world.state);
            if running.is_empty() {
                return;
            }

            for key in running {
                if self.rng.chance(50) {
                    finish(&mut self.world, key);
                    self.moves += 1;
                    self.copied_bytes += self.reports.sizes[&key];
                }
            }
            assert!(self.moves < 2_000, "the planner comes to no rest");
        }
    }

    /// The part of all `figures` that the nodes from this number on have.
    pub(super) fn part_from(&self, first_node: u64, figures: &BTreeMap<PartitionKey, u64>) -> f64 {
        let nodes = Vec::from_iter((first_node..=self.world.state.members.len() as u64).map(node));
        let theirs = figures
            .iter()
            .filter(|(key, _)| nodes.contains(&self.world.at(**key).owner));

        theirs.map(|(_, figure)| figure).sum::<u64>() as f64 / figures.values().sum::<u64>() as f64
    }

    /// The worst node's bytes and rate as multiples of its share, without the planner's code.
    pub(super) fn worst(&self) -> [f64; 2] {
        let state = &self.world.state;
        let nodes = state.members.keys();
        let nodes = Vec::from_iter(nodes.filter(|id| state.can_receive_partitions(id)));

        let worst = |figures: &BTreeMap<PartitionKey, u64>, claim: &dyn Fn(&NodeId) -> f64| {
            let claims: f64 = nodes.iter().map(|id| claim(id)).sum();
            let per_claim = figures.values().sum::<u64>() as f64 / claims;
            let multiples = nodes.iter().map(|id| {
                let held = state.partitions_owned_by(id).map(|(key, _)| figures[&key]);
                held.sum::<u64>() as f64 / (per_claim * claim(id))
            });
            multiples.fold(0.0, f64::max)
        };

        [
            worst(&self.reports.sizes, &|id| {
                self.reports.capacities[id] as f64
            }),
            worst(&self.reports.rates, &|_| 1.0),
        ]
    }
}

/// Checks the medians of [`Fleet::worst`] over 15 seeds, after `change` to a fleet of `nodes`.
pub(super) fn assert_medians(nodes: u64, most: f64, change: impl Fn(&mut Fleet)) {
    extern crate std;

    let results = Vec::from_iter((0..15).map(|seed| {
        let mut fleet = Fleet::with_queues(nodes, seed);
        change(&mut fleet);
        fleet.settle();

        let [bytes, rate] = fleet.worst();
        let all_bytes: u64 = fleet.reports.sizes.values().sum();
        [
            bytes,
            rate,
            fleet.copied_bytes as f64 / all_bytes as f64,
            fleet.moves as f64,
        ]
    }));

    let [bytes, rate, copied, moves] = [0, 1, 2, 3].map(|column| {
        let mut values = Vec::from_iter(results.iter().map(|result| result[column]));
        values.sort_by(f64::total_cmp);
        [values[0], values[7], values[14]]
    });
    std::println!("bytes {bytes:.2?}, rate {rate:.2?}, copied {copied:.2?}, moves {moves:.0?}");
    assert!(bytes[1] <= most && rate[1] <= most);
}
