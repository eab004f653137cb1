//! Three nodes with two partitions each, and workers whose consumes search for the next turn.
//!
//! Invariants: it follows `node/shard/src/consumers/turns.rs`; a node knows another's level only
//! from its answers, which take half a millisecond.

use super::Mutation;
use crate::rng::Rng;
use narad_core::ids::{MonoMs, Nonce, Offset, WallMs};
use narad_core::lateness::Lateness;
use narad_core::leases::{
    Arrival, ClockSnapshot, DeliveryPolicy, KeyHash, KeySummary, LeaseTable, ReserveRequest, Settle,
};
use narad_core::turns::{Knowledge, Offer, OwnerLevel, Turn, TurnSearch};
use std::collections::BTreeMap;

const NODES: usize = 3;
pub(super) const PARTITIONS: usize = 2 * NODES;
const ONE_WAY_US: u64 = 250;
const VISIBILITY_MS: u64 = 3_600_000;

const fn owner_of(partition: usize) -> usize {
    partition / 2
}

struct Partition {
    table: LeaseTable,
    /// The key of each record, and how long its job takes.
    log: Vec<(u64, u64)>,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    partition: usize,
    offset: Offset,
    nonce: Nonce,
}

#[derive(Clone, Copy, Debug)]
enum Source {
    Partition(usize),
    Owner(usize),
}

/// What one node knows of another.
#[derive(Clone, Copy, Default)]
struct Peer {
    level: OwnerLevel,
    /// It has said that it is empty, and will say when it no longer is.
    is_watched: bool,
}

struct Worker {
    node: usize,
    slots: usize,
    free_slots: usize,
    /// It has one consume at a time.
    is_consuming: bool,
}

impl Worker {
    const fn wants_records(&self, has_batches: bool) -> bool {
        match has_batches {
            true => self.free_slots == self.slots,
            false => self.free_slots > 0,
        }
    }
}

/// A consume that waits for another owner.
struct Call {
    worker: usize,
    wanted: usize,
    search: TurnSearch<Source>,
    turn: Turn<Source>,
    owner: usize,
    began: MonoMs,
}

enum Event {
    Consume { worker: usize },
    CallArrives(Call),
    AnswerArrives(Call, Vec<Lease>, Option<Offer>),
    JobEnds { worker: usize, lease: Lease },
}

pub(super) struct Cluster {
    /// The keys of the jobs that have started, in that order.
    pub(super) started: Vec<u64>,
    /// A worker consumes only when all its slots are free.
    pub(super) has_batches: bool,
    partitions: Vec<Partition>,
    peers: [[Peer; NODES]; NODES],
    workers: Vec<Worker>,
    /// By their time, and the order in which they were added.
    events: BTreeMap<(u64, u64), Event>,
    event_count: u64,
    now_us: u64,
    /// A worker's next consume goes to the owner of its last records, as in Narad's clients.
    follows_records: bool,
    rng: Rng,
    off: Option<Mutation>,
}

impl Cluster {
    pub(super) fn new(rng: Rng, follows_records: bool, off: Option<Mutation>) -> Self {
        let mut table = LeaseTable::new(Offset(0), Nonce(0));
        table.set_policy(DeliveryPolicy {
            fair: true,
            ..DeliveryPolicy::default()
        });
        let partition = |_| Partition {
            table: table.clone(),
            log: Vec::new(),
        };

        Self {
            started: Vec::new(),
            has_batches: false,
            partitions: (0..PARTITIONS).map(partition).collect(),
            peers: Default::default(),
            workers: Vec::new(),
            events: BTreeMap::new(),
            event_count: 0,
            now_us: 0,
            follows_records,
            rng,
            off,
        }
    }

    const fn now(&self) -> MonoMs {
        MonoMs(self.now_us / 1_000)
    }

    pub(super) fn produce(&mut self, partition: usize, key: u64, count: usize, job_ms: u64) {
        let clock = ClockSnapshot {
            mono: self.now(),
            wall: WallMs(0),
            is_trusted: true,
        };
        let Partition { table, log } = &mut self.partitions[partition];

        for _ in 0..count {
            let summary = KeySummary {
                offset: Offset(log.len() as u64),
                key: Some(KeyHash([key, 0])),
                due: None,
                arrival: Arrival::Stored(clock.wall),
            };
            log.push((key, job_ms));
            table.index_record(summary, clock);
        }
    }

    /// They all begin at the first node.
    pub(super) fn add_workers(&mut self, count: usize, slots: usize) {
        for worker in 0..count {
            self.workers.push(Worker {
                node: 0,
                slots,
                free_slots: slots,
                is_consuming: true,
            });
            self.add_event(0, Event::Consume { worker });
        }
    }

    pub(super) fn started_count(&self, key: u64) -> usize {
        self.started.iter().filter(|other| **other == key).count()
    }

    pub(super) fn run_ms(&mut self, duration_ms: u64) {
        let end_us = self.now_us + 1_000 * duration_ms;

        while let Some(next) = self.events.first_entry()
            && next.key().0 < end_us
        {
            self.now_us = next.key().0;
            match next.remove() {
                Event::Consume { worker } => self.begin_consume(worker),
                Event::CallArrives(call) => self.answer(call),
                Event::AnswerArrives(call, leases, offer) => self.take_answer(call, &leases, offer),
                Event::JobEnds { worker, lease } => self.end_job(worker, lease),
            }
        }
        self.now_us = end_us;
    }

    fn add_event(&mut self, delay_us: u64, event: Event) {
        self.event_count += 1;
        let at = (self.now_us + delay_us, self.event_count);
        self.events.insert(at, event);
    }

    fn offer_of_partition(&self, partition: usize) -> Option<Offer> {
        let Partition { table, log } = &self.partitions[partition];
        let hwm = Offset(log.len() as u64);
        let (readiness, _) = table.readiness(hwm, || self.now());

        let offer = table.offer(readiness, self.now(), hwm)?;
        Some(match self.off {
            Some(Mutation::KeysAreNotWeighed) => Offer { keys: 1, ..offer },
            _ => offer,
        })
    }

    fn offers_of_node(&self, node: usize) -> impl Iterator<Item = (usize, Offer)> {
        let partitions = (0..PARTITIONS).filter(move |partition| owner_of(*partition) == node);
        partitions.filter_map(|partition| Some((partition, self.offer_of_partition(partition)?)))
    }

    fn offer_of_node(&self, node: usize) -> Option<Offer> {
        let offers = self.offers_of_node(node).map(|(_, offer)| offer);
        offers.reduce(Offer::joined_with)
    }

    fn local_sources(&self, node: usize) -> Vec<(Source, Knowledge)> {
        let source = |(partition, offer)| (Source::Partition(partition), Knowledge::Current(offer));
        self.offers_of_node(node).map(source).collect()
    }

    fn begin_consume(&mut self, worker: usize) {
        let Worker {
            node, free_slots, ..
        } = self.workers[worker];
        let mut sources = self.local_sources(node);

        for owner in (0..NODES).filter(|owner| *owner != node) {
            let has_records = self.offer_of_node(owner).is_some();
            let peer = &mut self.peers[node][owner];
            peer.is_watched &= !has_records;

            let peer = *peer;
            let knowledge = peer.level.knowledge(self.now(), false);
            let knowledge = knowledge.filter(|_| !peer.is_watched);
            sources.extend(knowledge.map(|knowledge| (Source::Owner(owner), knowledge)));
        }
        self.go_on(worker, free_slots, TurnSearch::new(sources, None));
    }

    /// Leases from a node's own partitions, until another owner's turn has come.
    fn search_locally(
        &mut self,
        search: &mut TurnSearch<Source>,
        wanted: usize,
    ) -> (Vec<Lease>, Option<(usize, Turn<Source>)>) {
        let mut leases = Vec::new();

        while leases.len() < wanted {
            let missing = wanted - leases.len();
            let ignores_size = self.off == Some(Mutation::BatchSizeIsIgnored);
            let stated = if ignores_size { 1 } else { missing };
            let Some(turn) = search.next_turn(stated, self.rng.draw()) else {
                break;
            };

            match turn.source {
                Source::Owner(owner) => return (leases, Some((owner, turn))),
                Source::Partition(partition) => {
                    let served = self.lease(partition, turn.ceiling, missing);
                    let offer = self.offer_of_partition(partition);
                    search.note_answer(&turn, !served.is_empty(), offer);
                    leases.extend(served);
                }
            }
        }
        (leases, None)
    }

    fn lease(&mut self, partition: usize, ceiling: Option<u32>, max: usize) -> Vec<Lease> {
        let now = self.now();
        let ceiling = ceiling.filter(|_| self.off != Some(Mutation::CeilingIsIgnored));
        let Partition { table, log } = &mut self.partitions[partition];
        let hwm = Offset(log.len() as u64);

        let reserved = table.reserve(ReserveRequest {
            turn_ceiling: ceiling,
            ..ReserveRequest::new(now, hwm, max)
        });
        let offsets = reserved.iter().flat_map(|run| run.from.0..run.to.0);

        let grant = |offset| {
            let lease = table.grant(offset, now, VISIBILITY_MS);
            Lease {
                partition,
                offset,
                nonce: lease.expect("it has just been reserved").nonce,
            }
        };
        offsets.map(Offset).map(grant).collect()
    }

    fn go_on(&mut self, worker: usize, wanted: usize, mut search: TurnSearch<Source>) {
        match self.search_locally(&mut search, wanted) {
            (leases, Some((owner, turn))) if leases.is_empty() => {
                let call = Call {
                    worker,
                    wanted,
                    search,
                    turn,
                    owner,
                    began: self.now(),
                };
                self.add_event(ONE_WAY_US, Event::CallArrives(call));
            }
            (leases, _) => self.start_jobs(worker, &leases),
        }
    }

    fn answer(&mut self, call: Call) {
        let is_old = self.off == Some(Mutation::OwnerTellsNoLevel);
        let ceiling = call.turn.ceiling.filter(|_| !is_old);
        let first_offer = self.offer_of_node(call.owner);

        let mut search = TurnSearch::new(self.local_sources(call.owner), ceiling);
        let (leases, _) = self.search_locally(&mut search, call.wanted);

        let level_of = |offer: Offer| if is_old { 0 } else { offer.level };
        let offer = first_offer.map(|offer| Offer {
            level: level_of(offer),
            ..offer
        });
        self.add_event(ONE_WAY_US, Event::AnswerArrives(call, leases, offer));
    }

    fn take_answer(&mut self, mut call: Call, leases: &[Lease], offer: Option<Offer>) {
        let now = self.now();
        let peer = &mut self.peers[self.workers[call.worker].node][call.owner];

        match self.off {
            Some(Mutation::EmptyOwnerRests) if offer.is_none() => peer.level.note_silence(now),
            Some(Mutation::LevelIsTrustedLong) => {
                let later = now.plus_ms(1_000);
                peer.level.note_answer(offer, later, later, Lateness::REAL);
            }
            _ => peer
                .level
                .note_answer(offer, call.began, now, Lateness::REAL),
        }
        peer.is_watched = offer.is_none();

        if !leases.is_empty() {
            return self.start_jobs(call.worker, leases);
        }
        call.search.note_answer(&call.turn, false, offer);
        self.go_on(call.worker, call.wanted, call.search);
    }

    fn start_jobs(&mut self, worker: usize, leases: &[Lease]) {
        for lease in leases.iter().copied() {
            let (key, job_ms) = self.partitions[lease.partition].log[lease.offset.0 as usize];
            self.started.push(key);

            let jitter_us = self.rng.below(2_000) as u64;
            self.add_event(1_000 * job_ms + jitter_us, Event::JobEnds { worker, lease });
        }

        let state = &mut self.workers[worker];
        state.free_slots -= leases.len();
        if let Some(last) = leases.last().filter(|_| self.follows_records) {
            state.node = owner_of(last.partition);
        }

        state.is_consuming = state.wants_records(self.has_batches);
        if state.is_consuming {
            self.add_event(2 * ONE_WAY_US, Event::Consume { worker });
        }
    }

    fn end_job(&mut self, worker: usize, lease: Lease) {
        let now = self.now();
        let table = &mut self.partitions[lease.partition].table;
        let settled = table.settle(lease.offset, lease.nonce, Settle::Ack, now);
        settled.expect("no lease expires");

        let state = &mut self.workers[worker];
        state.free_slots += 1;
        if !state.is_consuming && state.wants_records(self.has_batches) {
            state.is_consuming = true;
            self.add_event(ONE_WAY_US, Event::Consume { worker });
        }
    }
}
