//! One node routes and dispatches records while it suspects its peers at random. Calls are lost or
//! come late, partitions and reroutes fail, the node stops or crashes, and in some walks owners
//! die. In others the records are so large that the queues overflow. The WAL is saved and compacted
//! at any time, and a failed write may stop it, for a while or for good.
//!
//! It checks that no record is lost, and that J5, J6 and J13 hold. A record may be stored twice
//! only if it left a dead owner before a checkpoint had it as done, or if the node crashed between
//! the two writes of its reroute.
//!
//! Invariants: routes, sends, reroutes and rates are decided by the code that a node runs.

mod owners;
mod wal;

use crate::placing::{create, register};
use crate::rng::Rng;
use narad_core::dispatch::{
    DispatchEffect, DispatchInput, QUEUED_MAX, SendOutcome, WalDispatchMachine, WalRecordSummary,
};
use narad_core::ids::{
    CopyId, MonoMs, NodeId, PartitionIndex, PartitionKey, RaftIndex, ShardIndex, WalSeq,
};
use narad_core::meta::{Command, MemberStatus, MetaState, Rate, RateUnit, Topic};
use narad_core::routing::{
    PartitionAffinity, RecordDestination, RouteContext, StickyPartition, partition_for_key,
    stable_hash,
};
use narad_core::suspicion::{Suspects, Suspicion};
use owners::{Owners, RATE_PER_S, Record, Tie};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// One rule that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// A reroute takes the records of an open send too, whose success then ends as many others.
    SendFinishesByCount,
    /// The records that stay are sent while their partition's reroute is open.
    SendPassesReroute,
    /// A reroute ends its originals only in memory.
    RerouteIsNotSaved,
    /// A send without an answer counts as refused.
    SilenceCountsAsRefusal,
    /// A send whose write has failed counts as refused, although the recovered log may have it.
    FailedWriteCountsAsRefusal,
    /// The node goes on choosing a partition that has refused it as failed.
    FailureIsForgotten,
    /// The records of an earlier process count as unsent.
    RestartForgetsDoubt,
    /// A record with a dedup id takes detours.
    IdTakesDetour,
    /// A record of an ordered key takes detours.
    OrderedKeyTakesDetour,
    /// The other partitions get a suspect's share of the rate.
    RateShareGrows,
    /// A queue with overflow takes records from the WAL's end before its refill has got there.
    RefillJumpsAhead,
    /// A checkpoint saves only the done records before the first that waits.
    OnlyFrontierIsSaved,
    /// A checkpoint saves one mark for each partition, which a reroute raises too.
    RerouteRaisesMark,
    /// An orderly stop does not wait for its open sends.
    StopAbandonsSends,
    /// Compaction appends the waiting records again, under new sequences.
    CompactionRenumbers,
    /// Compaction leaves out the records of open sends.
    CompactionDropsOpenSends,
    /// The dispatcher ends when a failed write stops its WAL.
    StoppedWalSendsNothing,
    /// A recovered WAL knows only those done records that the stopped one had saved.
    RecoveryForgetsDone,
}

const HERE: &str = "n3";
const PEERS: [&str; 2] = ["n1", "n2"];
const STEPS: usize = 300;
/// The walks of [`check`]. A soak goes on from there.
const WALKS: u64 = 3_000;

type Batch = Vec<(WalSeq, Record)>;

struct World {
    off: Option<Mutation>,
    rng: Rng,
    now: MonoMs,
    state: Arc<MetaState>,
    topic: Arc<Topic>,
    suspects: Suspects,
    /// The partitions that this node has seen fail, and has not probed with success since.
    failed: BTreeSet<PartitionIndex>,
    sticky: StickyPartition,
    dispatcher: WalDispatchMachine,
    wal: BTreeMap<WalSeq, (WalRecordSummary, Record)>,
    done: BTreeSet<WalSeq>,
    /// The done records that a crash does not bring back.
    saved: BTreeSet<WalSeq>,
    /// The records that a crash must not bring back, whatever the mutation saves.
    promised: BTreeSet<WalSeq>,
    /// The records that only a crash may bring back, because they were done at a recovery.
    inherited: BTreeSet<WalSeq>,
    /// The WAL writes nothing until it is recovered.
    is_wal_stopped: bool,
    record_bytes: u64,
    /// The dispatcher has seen the records below this sequence.
    read_end: WalSeq,
    /// The reads, sends and reroutes that have not ended.
    open: Vec<DispatchEffect>,
    /// The batches that were given up, and may still reach their owners.
    late: Vec<(PartitionIndex, Batch)>,
    confirmed: Vec<Record>,
    owners: Owners,
    has_chosen_suspect: bool,
    has_chosen_failed: bool,
}

fn here() -> NodeId {
    NodeId(HERE.into())
}

impl World {
    fn new(seed: u64, off: Option<Mutation>) -> Self {
        let mut rng = Rng::new(seed);
        let mut creation = create("jobs", 2 + rng.below(3) as u32);
        if let Command::CreateTopic { settings, .. } = &mut creation {
            settings.max_rate = rng.percent(30).then_some(Rate {
                count: RATE_PER_S,
                per: RateUnit::Second,
            });
        }

        let mut state = MetaState::default();
        let commands = [
            register(PEERS[0], 1),
            register(PEERS[1], 2),
            register(HERE, 3),
            creation,
        ];
        for (index, command) in (1..).zip(&commands) {
            state.apply(RaftIndex(index), command);
        }
        let state = Arc::new(state);
        let topic = state.topics.values().next().expect("it was made").clone();

        Self {
            off,
            record_bytes: if rng.percent(50) {
                1
            } else {
                QUEUED_MAX.bytes / 4
            },
            rng,
            now: MonoMs(0),
            topic,
            dispatcher: WalDispatchMachine::new(here(), state.clone(), WalSeq(1)),
            state,
            suspects: Suspects::default(),
            failed: BTreeSet::new(),
            sticky: StickyPartition::default(),
            wal: BTreeMap::new(),
            done: BTreeSet::new(),
            saved: BTreeSet::new(),
            promised: BTreeSet::new(),
            inherited: BTreeSet::new(),
            is_wal_stopped: false,
            read_end: WalSeq(1),
            open: Vec::new(),
            late: Vec::new(),
            confirmed: Vec::new(),
            owners: Owners::default(),
            has_chosen_suspect: false,
            has_chosen_failed: false,
        }
    }

    fn act(&mut self, has_deaths: bool) {
        self.now = self.now.plus_ms(self.rng.below(100) as u64);
        self.deliver();

        match self.rng.below(100) {
            0..25 => self.produce(),
            25..75 => self.end_one_effect(),
            75..83 => self.suspect_at_random(),
            83..87 if !self.late.is_empty() => {
                let (partition, batch) = self.late.swap_remove(self.rng.below(self.late.len()));
                self.owners.append_batch(partition, &batch);
            }
            87..90 if self.is_wal_stopped => self.recover_wal(),
            87 => self.save_frontier(),
            88 => self.checkpoint(),
            89 => self.compact(),
            90 => self.crash(),
            91..96 if has_deaths => {
                let dead = PEERS.get(self.rng.below(3)).copied();
                self.set_dead(dead);
            }
            96 => self.restart_in_order(),
            97 => self.stop_wal(),
            _ => self.feed(DispatchInput::Tick),
        }
    }

    fn owner(&self, partition: PartitionIndex) -> &NodeId {
        &self.topic.partitions[partition.0 as usize].owner
    }

    fn produce(&mut self) {
        let name = self.rng.below(8) as u8;
        let tie = [
            Tie::None,
            Tie::Key(name),
            Tie::DedupId(name),
            Tie::OrderedKey(name),
        ][self.rng.below(4)];
        let record = Record {
            number: self.confirmed.len(),
            tie,
        };
        self.confirmed.push(record);

        let key = [name];
        let home = partition_for_key(&key, self.topic.partitions.len() as u32);
        let affinity = match (tie, self.off) {
            (Tie::None, _) => PartitionAffinity::Any,
            (Tie::Key(_), _)
            | (Tie::DedupId(_), Some(Mutation::IdTakesDetour))
            | (Tie::OrderedKey(_), Some(Mutation::OrderedKeyTakesDetour)) => {
                PartitionAffinity::Keyed(&key)
            }
            (Tie::DedupId(_) | Tie::OrderedKey(_), _) => PartitionAffinity::Pinned(home),
        };
        let context = RouteContext {
            siblings: &Default::default(),
            state: &self.state,
            topic: &self.topic,
            suspects: &self.suspects,
            node: &here(),
            shard: ShardIndex(0),
            shard_of: &|_| ShardIndex(0),
            open: &|_| true,
            next_partition: &|open| open[0].0,
        };

        match context.route_record(affinity, 1, &mut self.sticky) {
            RecordDestination::Append(partition) => self.owners.append(partition, record),
            RecordDestination::Wal { .. } if self.is_wal_stopped => {
                self.confirmed.pop();
            }
            RecordDestination::Wal { partition, pinned } => self.write(partition, pinned, record),
            RecordDestination::UnknownPartition { .. } => unreachable!("a key's partition exists"),
        }
    }

    fn wal_end(&self) -> WalSeq {
        WalSeq(self.wal.len() as u64 + 1)
    }

    fn write(&mut self, partition: PartitionIndex, pinned: bool, record: Record) {
        let summary = WalRecordSummary {
            seq: self.wal_end(),
            key: PartitionKey {
                topic: self.topic.id,
                partition,
            },
            pinned,
            key_hash: match record.tie {
                Tie::Key(key) | Tie::OrderedKey(key) => Some(stable_hash(&[key])),
                Tie::None | Tie::DedupId(_) => None,
            },
            bytes: self.record_bytes,
        };

        self.wal.insert(summary.seq, (summary, record));
        self.feed(DispatchInput::Arrived);
    }

    fn pending(&self) -> impl Iterator<Item = WalRecordSummary> {
        let summaries = self.wal.values().map(|(summary, _)| *summary);
        summaries.filter(|summary| !self.done.contains(&summary.seq))
    }

    fn batch(&self, seqs: &[WalSeq]) -> Batch {
        let pending = seqs.iter().filter(|seq| !self.done.contains(seq));
        pending.map(|seq| (*seq, self.wal[seq].1)).collect()
    }

    fn excuse(&mut self, seqs: &[WalSeq]) {
        let is_promised = |seq| self.promised.contains(seq) || self.inherited.contains(seq);
        let unpromised = seqs.iter().filter(|seq| !is_promised(*seq));
        let numbers = unpromised.map(|seq| self.wal[seq].1.number);
        self.owners.excused.extend(numbers);
    }

    fn feed(&mut self, input: DispatchInput) {
        for mut effect in self.dispatcher.step(self.now, input) {
            match &mut effect {
                DispatchEffect::Done { seqs } => {
                    self.done.extend(seqs.iter());
                    continue;
                }
                DispatchEffect::Evict { .. } => continue,
                DispatchEffect::Send { key, to, .. } => {
                    self.has_chosen_suspect |= self.suspects.of(to).is_some();
                    self.has_chosen_failed |= self.failed.contains(&key.partition);
                }
                DispatchEffect::Reroute { key, to, seqs } => self.begin_reroute(*key, to, seqs),
                _ => {}
            }
            self.open.push(effect);
        }
    }

    fn begin_reroute(
        &mut self,
        key: PartitionKey,
        to: &mut Vec<PartitionIndex>,
        seqs: &mut Vec<WalSeq>,
    ) {
        self.has_chosen_suspect |= to.iter().any(|at| self.suspects.contains(self.owner(*at)));
        self.has_chosen_failed |= to.iter().any(|at| self.failed.contains(at));
        let is_owner_dead = !self.state.is_alive(self.owner(key.partition));
        let (pinned, unpinned): (Vec<_>, Vec<_>) = self
            .pending()
            .filter(|summary| summary.key == key)
            .map(|summary| summary.seq)
            .partition(|seq| self.wal[seq].0.pinned);

        match self.off {
            Some(Mutation::SendPassesReroute) => {
                self.late.push((key.partition, self.batch(&pinned)))
            }
            Some(Mutation::SendFinishesByCount) if is_owner_dead => {
                *to = vec![to[0]; unpinned.len()];
                *seqs = unpinned;
            }
            _ => {}
        }

        if is_owner_dead {
            self.excuse(seqs);
        }
    }

    fn end_one_effect(&mut self) {
        if self.open.is_empty() {
            return;
        }

        match self.open.swap_remove(self.rng.below(self.open.len())) {
            DispatchEffect::Read { from, .. } => self.end_read(from),
            DispatchEffect::Send { key, seqs, .. } => self.end_send(key, &seqs),
            DispatchEffect::Reroute { key, to, seqs } => self.end_reroute(key, &to, &seqs),
            other => unreachable!("no topic is deleted: {other:?}"),
        }
    }

    fn end_send(&mut self, key: PartitionKey, seqs: &[WalSeq]) {
        let batch = self.batch(seqs);
        let again = |may_be_stored| SendOutcome::Again {
            retry_after_ms: 0,
            may_be_stored,
        };

        let end = match self.rng.below(16) {
            0..3 => again(false),
            3..7 => {
                self.late.push((key.partition, batch));
                again(self.off != Some(Mutation::SilenceCountsAsRefusal))
            }
            7 => {
                self.note_failure(key.partition);
                again(false)
            }
            8 => {
                self.owners.append_batch(key.partition, &batch);
                self.note_failure(key.partition);
                again(self.off != Some(Mutation::FailedWriteCountsAsRefusal))
            }
            _ => {
                self.owners.append_batch(key.partition, &batch);
                SendOutcome::Appended
            }
        };

        if end == SendOutcome::Appended && self.off == Some(Mutation::SendFinishesByCount) {
            let front = self
                .pending()
                .filter(|summary| summary.key == key)
                .take(seqs.len());
            self.done
                .extend(Vec::from_iter(front.map(|summary| summary.seq)));
        }
        self.feed(DispatchInput::Sent { key, end });
    }

    fn end_reroute(&mut self, key: PartitionKey, to: &[PartitionIndex], seqs: &[WalSeq]) {
        if self.is_wal_stopped || self.rng.percent(25) {
            return self.feed(DispatchInput::Rerouted {
                key,
                durable: false,
            });
        }

        for (seq, partition) in seqs.iter().zip(to) {
            self.write(*partition, false, self.wal[seq].1);
        }
        if self.rng.percent(5) {
            self.excuse(seqs);
            return self.crash();
        }

        self.done.extend(seqs);
        if self.off != Some(Mutation::RerouteIsNotSaved) {
            self.saved.extend(seqs);
        }
        self.feed(DispatchInput::Rerouted { key, durable: true });
    }

    fn suspect_at_random(&mut self) {
        let opinions = PEERS.into_iter().filter_map(|peer| {
            let cause = *[Suspicion::Overdue, Suspicion::DiskFull, Suspicion::Silent]
                .get(self.rng.below(5))?;
            Some((NodeId(peer.into()), cause))
        });

        self.suspects = opinions.collect();
        self.failed.retain(|_| self.rng.percent(50));
        self.publish_suspects();
    }

    fn note_failure(&mut self, partition: PartitionIndex) {
        self.failed.insert(partition);
        if self.off != Some(Mutation::FailureIsForgotten) {
            self.publish_suspects();
        }
    }

    fn publish_suspects(&mut self) {
        for (index, assignment) in (0..).zip(self.topic.partitions.iter()) {
            let key = PartitionKey {
                topic: self.topic.id,
                partition: PartitionIndex(index),
            };
            let epoch = assignment.epoch;
            let has_failed = self.failed.contains(&key.partition);
            self.suspects.set_failed(CopyId { key, epoch }, has_failed);
        }
        self.feed(DispatchInput::Suspected(self.suspects.clone()));
    }

    fn set_dead(&mut self, dead: Option<&str>) {
        for (id, member) in &mut Arc::make_mut(&mut self.state).members {
            Arc::make_mut(member).status = match dead == Some(id.as_str()) {
                true => MemberStatus::Dead,
                false => MemberStatus::Alive,
            };
        }
        self.feed(DispatchInput::Applied(self.state.clone()));
    }

    /// A suspect goes on serving its own consumers.
    fn deliver(&mut self) {
        let partitions = (0..self.topic.partitions.len() as u32).map(PartitionIndex);
        let trusted = Vec::from_iter(
            partitions
                .clone()
                .filter(|at| !self.suspects.contains(self.owner(*at))),
        );

        for partition in partitions {
            let Some(mut share) = self.topic.rate_share(partition) else {
                return;
            };
            if self.off == Some(Mutation::RateShareGrows) && trusted.contains(&partition) {
                share.partitions = trusted.len() as u32;
            }
            self.owners.deliver(share, self.now);
        }
    }

    /// Lets all peers be well, until the dispatcher rests and every late batch has arrived. A
    /// stopped WAL stays stopped.
    fn heal(&mut self) {
        self.set_dead(None);

        for _ in 0..100 * STEPS {
            self.suspects = Suspects::default();
            self.failed.clear();
            self.now = self
                .now
                .max(self.dispatcher.next_wake().unwrap_or_default());
            self.feed(DispatchInput::Suspected(Suspects::default()));
            if self.open.is_empty() && self.dispatcher.next_wake().is_none() {
                break;
            }
            self.end_one_effect();
        }

        for (partition, batch) in &self.late {
            self.owners.append_batch(*partition, batch);
        }
    }
}

/// One random history.
///
/// # Errors
/// The promise that is broken.
pub fn walk(seed: u64, off: Option<Mutation>) -> Result<(), String> {
    let mut world = World::new(seed, off);
    let has_deaths = world.rng.percent(30);
    (0..STEPS).for_each(|_| world.act(has_deaths));
    world.heal();

    if world.has_chosen_suspect {
        return Err("records were sent or rerouted to a suspect".into());
    }

    if world.has_chosen_failed {
        return Err("records were sent or rerouted to a failed partition".into());
    }

    world.owners.check(&world.confirmed)?;
    match world.pending().next() {
        Some(summary) => Err(format!("stranded: {summary:?}")),
        None => Ok(()),
    }
}

/// Walks from the first seeds; the number of states passed.
///
/// # Errors
/// What is broken, and with which seed.
pub fn check(off: Option<Mutation>) -> Result<usize, String> {
    for seed in 0..WALKS {
        walk(seed, off).map_err(|broken| format!("seed {seed}: {broken}"))?;
    }
    Ok(WALKS as usize * STEPS)
}
