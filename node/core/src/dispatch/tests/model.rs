//! Random histories over a model of the WAL and of the owners.

use super::*;
use crate::testing::Rng;

/// A WAL, and owners that store the records they are sent.
pub(super) struct Model {
    rng: Rng,
    pub(super) s: Shell,
    /// The WAL: every record not done.
    wal: BTreeMap<WalSeq, WalRecordSummary>,
    next_seq: u64,
    /// The result of the read in flight.
    reading: Option<(Vec<WalRecordSummary>, bool)>,
    flights: Vec<DispatchEffect>,
    /// The highest sequence that each partition's owner has appended.
    marks: BTreeMap<PartitionKey, WalSeq>,
    /// Each record's identity across reroutes: its number when it was first accepted.
    origin: BTreeMap<WalSeq, u64>,
    pub(super) delivered: BTreeSet<u64>,
    pinned: BTreeMap<u64, PartitionKey>,
    produced: u64,
    pub(super) stuck: BTreeSet<u32>,
    barriers: usize,
    has_deaths: bool,
    /// The most records that arrive at once.
    burst_max: usize,
    pub(super) record_max_bytes: usize,
    /// The number of records that all reads have returned.
    pub(super) read_count: usize,
    /// The records whose content a shell would hold.
    cache: BTreeSet<WalSeq>,
}

impl Model {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            rng: Rng::new(seed),
            s: Shell::new(),
            wal: BTreeMap::new(),
            next_seq: 1,
            reading: None,
            flights: vec![],
            marks: BTreeMap::new(),
            origin: BTreeMap::new(),
            delivered: BTreeSet::new(),
            pinned: BTreeMap::new(),
            produced: 0,
            stuck: BTreeSet::new(),
            barriers: 0,
            has_deaths: seed.is_multiple_of(2),
            burst_max: 120,
            record_max_bytes: 200,
            read_count: 0,
            cache: BTreeSet::new(),
        }
    }

    fn write(&mut self, key: PartitionKey, pinned: bool, origin: u64) {
        let seq = WalSeq(self.next_seq);
        self.next_seq += 1;
        let entry = WalRecordSummary {
            seq,
            key,
            pinned,
            key_hash: None,
            bytes: 1 + self.rng.below(self.record_max_bytes) as u64,
        };
        self.wal.insert(seq, entry);
        self.origin.insert(seq, origin);
    }

    /// Writes a new record, and returns its number.
    pub(super) fn produce(&mut self, partition: u32, pinned: bool) -> u64 {
        let key = key(self.s.topic, partition);
        self.produced += 1;
        if pinned {
            self.pinned.insert(self.produced, key);
        }

        self.write(key, pinned, self.produced);
        self.produced
    }

    fn begin_read(&mut self, from: WalSeq, max: usize) {
        let mut bytes = 0;
        let entries = self.wal.range(from..).map(|(_, entry)| *entry).take(max);
        let found = Vec::from_iter(entries.take_while(|entry| {
            bytes += entry.bytes;
            bytes <= BYTES_PER_WAL_READ as u64
        }));

        let exhausted = found.len() < max && bytes <= BYTES_PER_WAL_READ as u64;
        self.read_count += found.len();
        assert!(self.reading.replace((found, exhausted)).is_none());
    }

    pub(super) fn feed(&mut self, input: DispatchInput) {
        let mut read = Vec::new();
        if let DispatchInput::Read { entries, .. } = &input {
            read.clone_from(entries);
        }

        let effects = self.s.step(input);
        read.retain(|entry| self.s.d.is_queued(entry.key, entry.seq));
        self.cache.extend(read.iter().map(|entry| entry.seq));

        for effect in effects {
            match effect {
                DispatchEffect::Read { from, max } => self.begin_read(from, max),
                DispatchEffect::Evict { seqs } => {
                    for seq in seqs {
                        self.cache.remove(&seq);
                    }
                }
                DispatchEffect::Done { seqs } => {
                    for seq in seqs {
                        assert!(
                            self.delivered.contains(&self.origin[&seq]) || !self.wal[&seq].pinned
                        );
                        assert!(self.wal.remove(&seq).is_some(), "{seq} is done twice");
                        self.cache.remove(&seq);
                    }
                }
                DispatchEffect::Barrier => self.barriers += 1,
                DispatchEffect::Discard { .. } => panic!("no topic is deleted here"),
                flight => {
                    assert!(self.flights.len() < BATCHES_IN_FLIGHT_MAX);
                    self.flights.push(flight);
                }
            }
        }

        // The last read may pass the limit, and so may one read for each of the three owners.
        // Three partitions hold too few records for that, so `small_records_stop_at_the_limit`
        // uses many.
        let queued = self.s.d.queued;
        assert!(queued.records <= QUEUED_MAX.records + 4 * RECORDS_PER_WAL_READ as u64);
        assert!(queued.bytes <= QUEUED_MAX.bytes + 4 * BYTES_PER_WAL_READ as u64);
        assert_eq!(queued.records, self.cache.len() as u64);
    }

    fn land(&mut self) {
        if self.flights.is_empty() {
            return;
        }

        let at = self.rng.below(self.flights.len());
        match self.flights.swap_remove(at) {
            DispatchEffect::Send {
                key,
                to,
                epoch,
                seqs,
            } => {
                let now = self.s.world.at(key).clone();
                let here = now.owner == to && now.epoch == epoch;
                let takes = here
                    && self.s.world.state.is_alive(&to)
                    && !self.stuck.contains(&key.partition.0)
                    && self.rng.chance(80);
                if takes {
                    self.append(key, &seqs);
                }

                // A reply may be lost: then it is sent again.
                let end = match takes && self.rng.chance(85) {
                    true => SendOutcome::Appended,
                    false if takes || self.rng.chance(20) => UNANSWERED,
                    false => AGAIN,
                };
                self.feed(DispatchInput::Sent { key, end });
            }
            DispatchEffect::Reroute { key, to, seqs } => {
                let durable = self.rng.chance(85);
                if durable {
                    for (seq, to) in seqs.iter().zip(to) {
                        assert!(!self.wal[seq].pinned, "a named partition was changed");
                        let to = PartitionKey {
                            partition: to,
                            ..key
                        };
                        self.write(to, false, self.origin[seq]);
                    }
                }
                self.feed(DispatchInput::Rerouted { key, durable });
                self.feed(DispatchInput::Arrived);
            }
            other => panic!("{other:?}"),
        }
    }

    /// Appends as an owner does: records at or below the mark are duplicates.
    fn append(&mut self, key: PartitionKey, seqs: &[WalSeq]) {
        assert!(seqs.windows(2).all(|w| w[0] < w[1]), "ascending");
        let mark = self.marks.entry(key).or_default();
        for seq in seqs {
            let origin = self.origin[seq];
            if seq <= mark {
                assert!(
                    self.delivered.contains(&origin),
                    "{seq} is taken for a duplicate and was never appended"
                );
                continue;
            }
            *mark = *seq;
            if let Some(named) = self.pinned.get(&origin) {
                assert_eq!(*named, key);
            }
            let is_first = self.delivered.insert(origin);
            assert!(is_first || self.has_deaths, "{seq} is stored twice");
        }
    }

    fn act(&mut self) {
        self.s.now += self.rng.below(30) as u64;
        match self.rng.below(12) {
            0..=2 => {
                for _ in 0..self.rng.below(self.burst_max) {
                    let partition = self.rng.below(3) as u32;
                    let pinned = self.rng.chance(20);
                    self.produce(partition, pinned);
                }
                self.feed(DispatchInput::Arrived);
            }
            3..=5 => {
                if let Some((entries, exhausted)) = self.reading.take() {
                    if self.rng.chance(10) {
                        self.feed(DispatchInput::ReadFailed);
                    } else {
                        self.feed(DispatchInput::Read { entries, exhausted });
                    }
                }
            }
            6..=8 => self.land(),
            9 => {
                let partition = self.rng.below(3) as u32;
                if !self.stuck.remove(&partition) {
                    self.stuck.insert(partition);
                }
            }
            10 if self.rng.chance(20) => self.disturb(),
            11 if self.rng.chance(30) => {
                let numbers = Vec::from_iter((1..=2).filter(|_| self.rng.chance(50)));
                self.suspect(&numbers);
            }
            _ => self.feed(DispatchInput::Tick),
        }

        let oldest = self.wal.keys().next();
        assert!(oldest.is_none_or(|seq| *seq >= self.s.d.done_below(self.s.topic, None)));
        for queue in self.s.d.queues.values() {
            assert!(queue.len() <= PARTITION_QUEUED_RECORDS_MAX);
        }
        assert_eq!(self.s.d.records_waiting_for_dead_owners(), self.recount());
    }

    pub(super) fn suspect(&mut self, numbers: &[u64]) {
        let suspects = numbers
            .iter()
            .map(|number| (node(*number), Suspicion::Silent));
        self.feed(DispatchInput::Suspected(suspects.collect()));
    }

    fn recount(&self) -> BTreeMap<NodeId, u64> {
        let state = &self.s.d.state;
        let all_away = state
            .assignments()
            .all(|(_, assignment)| !self.s.d.suspects.can_route_to(state, &assignment.owner));

        let mut waiting = BTreeMap::new();
        for (key, queue) in &self.s.d.queues {
            let owner = &state.assignment(*key).unwrap().owner;
            let records = if all_away {
                queue.waiting.records
            } else {
                queue.waiting_pinned_count
            };
            if records > 0 && !state.is_alive(owner) {
                *waiting.entry(owner.clone()).or_default() += records;
            }
        }
        waiting
    }

    fn disturb(&mut self) {
        let number = 1 + self.rng.below(3) as u64;
        if !self.s.world.state.is_alive(&node(number)) {
            self.s.world.revive(number);
        } else if self.has_deaths && self.rng.chance(50) {
            self.s.world.kill(number);
        } else {
            let key = key(self.s.topic, self.rng.below(3) as u32);
            let steps: [fn(&World, PartitionKey, u64) -> Command; 3] = [
                |w, k, n| w.set_target(k, n),
                |w, k, _| w.begin(k),
                |w, k, _| w.complete(k, 0),
            ];
            for step in steps {
                if self.s.world.at(key).target.is_none()
                    && self.s.world.at(key).owner == node(number)
                {
                    break;
                }
                let command = step(&self.s.world, key, number);
                if matches!(
                    self.s.world.apply(&command),
                    crate::meta::Reply::Refused { .. }
                ) {
                    break;
                }
            }

            let ended = self.s.world.at(key).ended.clone();
            for ended in ended {
                self.s.world.done(Command::MarkReclaimed {
                    key,
                    epoch: ended.epoch,
                    owner: ended.owner,
                });
            }
        }

        let state = Arc::new(self.s.world.state.clone());
        self.feed(DispatchInput::Applied(state));
    }

    /// Ends a read and a batch, or waits for a timer. Returns false if there is nothing left to do.
    pub(super) fn advance(&mut self) -> bool {
        if let Some((entries, exhausted)) = self.reading.take() {
            self.feed(DispatchInput::Read { entries, exhausted });
        }
        self.land();

        if self.flights.is_empty() && self.reading.is_none() {
            let Some(at) = self.s.d.next_wake() else {
                return false;
            };
            self.s.now = self.s.now.max(at.0);
            self.feed(DispatchInput::Tick);
        }
        true
    }

    /// Runs until the dispatcher has nothing left to do, and checks its count of what waits.
    pub(super) fn settle(&mut self) {
        let rests = (0..200_000).any(|_| !self.advance());
        assert!(rests, "{} records stay in the WAL", self.wal.len());

        let pinned = self
            .s
            .d
            .queues
            .values()
            .map(|queue| queue.waiting_pinned_count);
        let pinned_in_wal = self.wal.values().filter(|entry| entry.pinned);
        assert_eq!(pinned.sum::<u64>(), pinned_in_wal.count() as u64);

        let waiting = self.s.d.waiting_records(None).map(|(_, count)| count);
        assert_eq!(waiting.sum::<u64>(), self.wal.len() as u64);
    }

    /// Heals all faults, and checks that every record arrives and none stays in the WAL.
    pub(super) fn finish(mut self) {
        self.stuck.clear();
        for number in 1..=3 {
            if !self.s.world.state.is_alive(&node(number)) {
                self.s.world.revive(number);
            }
        }
        let state = Arc::new(self.s.world.state.clone());
        self.feed(DispatchInput::Applied(state));

        self.suspect(&[]);
        self.settle();

        assert!(self.wal.is_empty(), "{} records stay", self.wal.len());
        assert_eq!(self.delivered.len() as u64, self.produced);
        assert_eq!(
            (
                self.s.d.queued_record_count(),
                self.s.d.sends,
                self.barriers
            ),
            (0, 0, 0)
        );
        assert!(self.s.d.queues.is_empty() && self.s.d.owners_without_room(0).is_empty());
    }
}

#[test]
fn random_histories_deliver_everything_in_order() {
    for seed in 0..150 {
        let mut model = Model::new(seed);
        for _ in 0..1_500 {
            model.act();
        }
        model.finish();
    }
}

#[test]
fn a_backlog_beyond_all_bounds_is_delivered_and_delays_no_other_partition() {
    let mut model = Model::new(1);
    model.stuck.insert(0);
    let total = 3 * PARTITION_QUEUED_RECORDS_MAX as u64;
    for number in 1..=total {
        model.produced += 1;
        let key = key(model.s.topic, u32::from(number % 4 == 0));
        model.write(key, false, number);
    }
    model.feed(DispatchInput::Arrived);
    for _ in 0..4_000 {
        if let Some((entries, exhausted)) = model.reading.take() {
            model.feed(DispatchInput::Read { entries, exhausted });
        }
        model.land();
        model.s.now += 5;
        model.feed(DispatchInput::Tick);
    }
    let others = (1..=total).filter(|n| n % 4 == 0);
    assert!(others.into_iter().all(|n| model.delivered.contains(&n)));
    assert!(model.s.d.queued_record_count() <= PARTITION_QUEUED_RECORDS_MAX as u64);
    model.finish();
}

#[test]
fn random_histories_with_overflowing_queues_deliver_everything() {
    for seed in 0..12 {
        let mut model = Model::new(seed);
        model.burst_max = PARTITION_QUEUED_RECORDS_MAX;
        for _ in 0..400 {
            model.act();
        }
        model.finish();
    }
}

#[test]
fn random_histories_with_records_that_fill_the_memory_deliver_everything() {
    for seed in 0..300 {
        let mut model = Model::new(seed);
        model.record_max_bytes = 1 << (17 + seed % 3);
        model.burst_max = 8;
        for _ in 0..1_500 {
            model.act();
        }
        model.finish();
    }
}

/// The records are so small, and are spread over so many partitions, that only the limit on the
/// number of all queued records keeps some of them out of memory.
#[test]
fn small_records_stop_at_the_limit() {
    const OWNERS: u32 = 3;
    const PARTITIONS: u32 = 32 * OWNERS;
    const READ_RECORDS: u32 = RECORDS_PER_WAL_READ as u32;

    let mut model = Model::new(1);
    model.record_max_bytes = 10;
    model.s = wide(PARTITIONS);
    let topic = model.s.world.state.topics.get_mut(&model.s.topic).unwrap();
    for index in 0..PARTITIONS {
        Arc::make_mut(topic).partitions[index as usize].owner = node(u64::from(1 + index % OWNERS));
    }
    model.s.d = WalDispatchMachine::new(node(3), Arc::new(model.s.world.state.clone()), WalSeq(1));

    // Fill the memory. Then give each owner two more reads of records, of which it may take one.
    for number in 0..QUEUED_MAX.records as u32 {
        model.produce(number % PARTITIONS, false);
    }
    for owner in 0..OWNERS {
        for number in 0..2 * READ_RECORDS {
            model.produce((owner + number * OWNERS) % PARTITIONS, false);
        }
    }

    // No send is answered, so no record leaves its queue.
    model.feed(DispatchInput::Arrived);
    while let Some((entries, exhausted)) = model.reading.take() {
        model.feed(DispatchInput::Read { entries, exhausted });
    }

    let expected = QUEUED_MAX.records + u64::from(OWNERS * READ_RECORDS);
    assert_eq!(model.s.d.queued_record_count(), expected);
    model.finish();
}

#[test]
fn records_that_must_wait_for_their_owner_keep_no_others_from_a_detour() {
    let stuck_count = 2 * PARTITION_QUEUED_RECORDS_MAX as u64;

    for (are_pinned, dies) in [(true, false), (true, true), (false, false), (false, true)] {
        let mut model = Model::new(1);
        if !are_pinned {
            model.s.d.recovered_end = WalSeq(stuck_count + 1);
        }
        model.produced = 2 * stuck_count;
        for number in 1..=model.produced {
            model.write(
                key(model.s.topic, 0),
                are_pinned && number <= stuck_count,
                number,
            );
        }

        model.suspect(&[1]);
        model.settle();
        assert!(
            model
                .delivered
                .iter()
                .copied()
                .eq(stuck_count + 1..=model.produced)
        );

        if dies {
            model.s.world.kill(1);
            model.feed(DispatchInput::Applied(Arc::new(
                model.s.world.state.clone(),
            )));
            model.settle();
            assert_eq!(model.wal.is_empty(), !are_pinned);
        }
        model.finish();
    }
}
