//! The world that the models of single features share: one partition on two nodes, with its log,
//! the real lease table and its journal. Unlike in the main world, every save and every call is a
//! step of its own.
//!
//! Invariants: only this module opens, saves and moves a feature's table, in the order of
//! `node/shard/src/open.rs`, `deliver/saving.rs` and `moves/handover.rs`.

mod leasing;
mod preparing;
mod reopening;

pub(crate) use leasing::Delivered;
pub(crate) use preparing::id_hash;

use crate::bound::Bound;
use crate::check::Ledger;
use crate::delivery::{Rules, Standby, Table};
use crate::disk::{Copy, Record};
use crate::mutation::Mutation;
use crate::shared::Shared;
use narad_core::dedup::DedupRule;
use narad_core::ids::{Epoch, MonoMs, NodeId, Offset, WallMs};
use narad_core::leases::{ClockSnapshot, LeaseHandoverSource, LeaseSyncRequest, LeaseTableUpdate};
use preparing::Prepared;

/// The true time at which every model begins.
pub(crate) const START: WallMs = WallMs(1_800_000_000_000);

/// One of the two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Owner,
    /// It has the former owner's table, and is the target of the next move.
    Other,
}

/// How a call goes. What is late may never arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    Ok,
    LateCall,
    LateAnswer,
    Twice,
}

/// How an owner's process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    Stop,
    Crash,
    LostJournal,
    DamagedFrame,
    TornTail,
}

/// What may happen to a partition, whatever the feature. [`Bound`] describes the events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    Save,
    Restart(End),
    /// The owner recovers its log after a failed write.
    Reopen {
        is_shorter: bool,
    },
    Follow(Way),
    /// The target summarises the owner's new records. It may miss the first.
    Summarise {
        has_gap: bool,
    },
    Freeze,
    Flip,
    Move,
    Promote,
    /// The new owner makes a call of the handover.
    Ask(Way),
    GiveUp,
    CallArrives,
    AnswerArrives,
}

impl Event {
    pub(crate) fn costs(self) -> &'static [Bound] {
        match self {
            Self::Flip | Self::Ask(Way::Ok) | Self::CallArrives | Self::AnswerArrives => &[],
            Self::Save => &[Bound::Saves],
            Self::Restart(End::TornTail) => &[Bound::Tears],
            Self::Restart(End::DamagedFrame) => &[Bound::Decays],
            Self::Restart(_) => &[Bound::Restarts],
            Self::Reopen { is_shorter: false } => &[Bound::Reopenings],
            Self::Reopen { is_shorter: true } => &[Bound::Shortenings],
            Self::Follow(Way::Ok) => &[Bound::Follows],
            Self::Follow(_) => &[Bound::Follows, Bound::Mishaps],
            Self::Summarise { .. } => &[Bound::Summaries],
            Self::Freeze => &[Bound::Freezes],
            Self::Move => &[Bound::Moves],
            Self::Promote => &[Bound::Promotions, Bound::Failures],
            Self::Ask(_) => &[Bound::Mishaps],
            Self::GiveUp => &[Bound::Failures],
        }
    }
}

/// What a feature chooses for its partition.
#[derive(Clone, Default, Hash)]
pub(crate) struct Settings {
    pub rules: Rules,
    /// The records that carry a due time.
    pub due_times: Vec<(Record, WallMs)>,
    /// The keys of an ordered topic's records, which repeat after the last.
    pub keys: &'static [u64],
    /// The rule for the records' dedup ids, if a move's target prepares them.
    pub dedup_rule: Option<DedupRule>,
    /// A former owner goes on serving consumers. Otherwise it only answers the handover.
    pub former_serves: bool,
    /// A restart is one of the machine, so the monotonic clock begins anew.
    pub reboots: bool,
}

/// How a node's clocks differ from the true time.
#[derive(Clone, Copy, Default, Hash)]
pub(crate) struct Skew {
    booted_ms: u64,
    pub ahead_ms: u64,
    /// While the node doubts its clock: how wrong the time is that it goes by.
    pub wrong_ms: Option<i64>,
}

/// The partition as it is open in one epoch.
#[derive(Clone, Hash)]
pub(crate) struct Owner {
    pub epoch: Epoch,
    pub copy: Shared<Copy>,
    pub table: Shared<Table>,
}

/// See the file's description.
#[derive(Clone, Hash)]
pub(crate) struct Partition {
    pub settings: Shared<Settings>,
    /// The true time.
    pub now: WallMs,
    /// By [`Side`].
    pub skews: [Skew; 2],
    pub owner: Owner,
    pub former: Option<Owner>,
    pub is_frozen: bool,
    /// What a promotion has left behind.
    pub unsalvaged: Vec<Record>,
    /// If a feature keeps a ledger, it is told of every save, loss and handover.
    pub ledger: Option<Shared<Ledger>>,
    /// The end of the capture that the owner began with, if its move was completed.
    captured_end: Option<Offset>,
    /// The target's standby, and the log as it was at the freeze, or else when the session began.
    target: Option<(Shared<Standby>, Shared<Copy>)>,
    /// What the target has prepared in its session.
    prepared: Option<Shared<Prepared>>,
    /// What the owner has taken over of that, until it starts again.
    pub adopted: Option<Shared<Prepared>>,
    /// With the opening that it is meant for.
    late_call: Option<(u64, LeaseSyncRequest)>,
    late_answer: Option<Shared<(LeaseSyncRequest, LeaseTableUpdate, WallMs)>>,
    /// Set by [`Mutation::RestoredJobGoesFirst`] from an opening until the next delivery.
    ignores_keys: bool,
    draws: u64,
}

impl Default for Partition {
    fn default() -> Self {
        Self::new(Settings::default(), 0)
    }
}

impl Partition {
    /// An empty partition, whose owner's clock is so much ahead of the other node's.
    pub(crate) fn new(mut settings: Settings, ahead_ms: u64) -> Self {
        settings.rules.reads_clock =
            !settings.due_times.is_empty() || settings.rules.rate.is_some();
        let mut partition = Self {
            owner: Owner {
                epoch: Epoch(1),
                copy: Shared::default(),
                table: Table::new(Offset(0), 0, settings.rules).into(),
            },
            settings: settings.into(),
            now: START,
            skews: Default::default(),
            former: None,
            is_frozen: false,
            unsalvaged: Vec::new(),
            ledger: None,
            captured_end: None,
            target: None,
            prepared: None,
            adopted: None,
            late_call: None,
            late_answer: None,
            ignores_keys: false,
            draws: 0,
        };

        partition.skews[0].ahead_ms = ahead_ms;
        partition.open(Side::Owner, None);
        partition
    }

    pub(crate) fn is_off(&self, mutation: Mutation) -> bool {
        self.settings.rules.off == Some(mutation)
    }

    pub(crate) fn owners(&self) -> impl Iterator<Item = (Side, &Owner)> {
        let former = self.former.iter().map(|former| (Side::Other, former));
        std::iter::once((Side::Owner, &self.owner)).chain(former)
    }

    pub(crate) fn at(&mut self, side: Side) -> &mut Owner {
        match side {
            Side::Owner => &mut self.owner,
            Side::Other => self.former.as_mut().expect("the partition has moved"),
        }
    }

    pub(crate) fn mono(&self, side: Side) -> MonoMs {
        MonoMs(1_000 + self.now.0 - START.0 - self.skews[side as usize].booted_ms)
    }

    fn clock(&self, side: Side) -> ClockSnapshot {
        let skew = self.skews[side as usize];
        let wall = (self.now.0 + skew.ahead_ms).saturating_add_signed(skew.wrong_ms.unwrap_or(0));
        ClockSnapshot {
            mono: self.mono(side),
            wall: WallMs(wall),
            is_trusted: skew.wrong_ms.is_none() || self.is_off(Mutation::DoubtedClockReleases),
        }
    }

    fn draw(&mut self) -> u64 {
        self.draws += 1 << 32;
        self.draws
    }

    fn tell(&mut self, side: Side, note: impl FnOnce(&mut Ledger, &Owner, MonoMs)) {
        if let Some(mut ledger) = self.ledger.take() {
            let now = self.mono(side);
            note(&mut ledger, self.at(side), now);
            self.ledger = Some(ledger);
        }
    }

    /// The events that are possible now.
    pub(crate) fn events(&self) -> impl Iterator<Item = Event> {
        use Event::*;
        let awaits_handover = self.owner.table.pending_handover.is_some();
        let may_move = !awaits_handover && !self.is_frozen;
        let may_shorten = !awaits_handover && self.owner.copy.hwm > 0;
        let ways = [Way::Ok, Way::LateCall, Way::LateAnswer, Way::Twice];
        let calls = ways.map(|way| [(Follow(way), may_move), (Ask(way), awaits_handover)]);
        let others = [
            (Save, true),
            (Restart(End::Stop), true),
            (Restart(End::Crash), true),
            (Restart(End::LostJournal), true),
            (
                Restart(End::DamagedFrame),
                self.owner.copy.journal.len() > 1,
            ),
            (Restart(End::TornTail), self.owner.copy.hwm > 0),
            (Reopen { is_shorter: false }, !awaits_handover),
            (Reopen { is_shorter: true }, may_shorten),
            (Summarise { has_gap: false }, !awaits_handover),
            (Summarise { has_gap: true }, !awaits_handover),
            (Freeze, may_move),
            (Flip, self.is_frozen),
            (Move, may_move),
            (Promote, self.target.is_some()),
            (GiveUp, awaits_handover),
            (CallArrives, self.late_call.is_some()),
            (AnswerArrives, self.late_answer.is_some()),
        ];

        let all = calls.into_iter().flatten().chain(others);
        all.filter_map(|(event, is_possible)| is_possible.then_some(event))
    }

    pub(crate) fn undergo(&mut self, event: Event) {
        match event {
            Event::Save => self.save(Side::Owner, 1),
            Event::Restart(end) => self.restart(Side::Owner, end),
            Event::Reopen { is_shorter } => self.reopen(is_shorter),
            Event::Follow(way) => {
                let call = self.session().0.stream.next_request(false);
                self.send(self.owner.table.opening, call, way);
            }
            Event::Summarise { has_gap } => self.summarise(has_gap),
            Event::Freeze => {
                self.session().1 = self.capture();
                self.is_frozen = true;
            }
            Event::Flip | Event::Promote => self.flip(event == Event::Flip),
            Event::Move => {
                self.undergo(Event::Freeze);
                self.undergo(Event::Flip);
            }
            Event::Ask(way) => {
                let opening = self.at(Side::Other).table.opening;
                let pending = self
                    .owner
                    .table
                    .pending_handover
                    .as_mut()
                    .expect("the owner asks");
                let call = pending.stream.next_request(true);
                self.send(opening, call, way);
            }
            Event::GiveUp => {
                let now = self.mono(Side::Owner);
                self.owner.table.give_up(now);
                self.tell(Side::Owner, |ledger, at, now| ledger.lost(at.epoch, now));
            }
            Event::CallArrives => {
                let (opening, call) = self.late_call.take().expect("a call is late");
                self.send(opening, call, Way::Ok);
            }
            Event::AnswerArrives => {
                let answer = self.late_answer.take().expect("an answer is late");
                self.receive(&answer);
            }
        }
    }

    /// Recovers the log, and builds its table from the standby and the journal.
    fn open(&mut self, side: Side, standby: Option<Standby>) {
        let handover = match self.captured_end.filter(|_| side == Side::Owner) {
            Some(end) => LeaseHandoverSource::Ask {
                from: NodeId(String::new()),
                epoch: Epoch(self.owner.epoch.0 - 1),
                end,
            },
            None if standby.is_some() => LeaseHandoverSource::Promoted,
            None => LeaseHandoverSource::Nothing,
        };
        let nonce_seed = self.draw();
        let clock = self.clock(side);
        let rules = self.settings.rules;
        let Owner { copy, table, .. } = self.at(side);
        copy.recover();
        *table = Table::open(copy, &handover, standby, nonce_seed, clock, rules).into();
        self.ignores_keys = copy.hwm > 0 && self.is_off(Mutation::RestoredJobGoesFirst);
        self.tell(side, |ledger, at, now| {
            ledger.opened(at.epoch, &at.table, now)
        });
    }

    /// Saves at most so many updates.
    pub(crate) fn save(&mut self, side: Side, updates: usize) {
        let clock = self.clock(side);
        let Owner { copy, table, .. } = self.at(side);
        if table.save(copy, updates, clock) {
            self.tell(side, |ledger, at, _| ledger.saved(at.epoch));
        }
    }

    pub(crate) fn restart(&mut self, side: Side, end: End) {
        // A tail is torn after a save, so that the journal tells of a record that the log lacks.
        if matches!(end, End::Stop | End::TornTail) {
            self.at(side).table.leases.close();
            self.save(side, usize::MAX);
        }
        self.tell(side, |ledger, at, now| ledger.stopped(at.epoch, now));

        let ends_at_damage =
            self.settings.rules.policy.ordered && !self.is_off(Mutation::FramesAfterDamageCount);
        if end == End::LostJournal || (end == End::DamagedFrame && ends_at_damage) {
            self.at(side).copy.journal.clear();
        } else if end == End::DamagedFrame {
            self.at(side).copy.journal.remove(0);
        } else if end == End::TornTail {
            self.at(side).copy.segments.0[0].1.pop();
            self.tell(side, |ledger, at, now| ledger.lost(at.epoch, now));
            // The metadata's capture describes a log that is no more.
            self.captured_end = None;
        }

        self.adopted.take_if(|_| side == Side::Owner);
        if self.settings.reboots {
            self.skews[side as usize].booted_ms = self.now.0 - START.0;
        }
        self.open(side, None);
    }

    /// The owner's log, as a manifest describes it.
    fn capture(&self) -> Shared<Copy> {
        let mut copy = self.owner.copy.clone();
        copy.frontier = self.owner.table.leases.ack_frontier().0;
        copy.journal = Vec::new();
        copy
    }

    /// The target's standby and staged log, in a session with the owner as it runs now.
    pub(crate) fn session(&mut self) -> &mut (Shared<Standby>, Shared<Copy>) {
        let target = match self.target.take() {
            Some(target) if target.0.session == self.owner.table.opening => target,
            old => {
                let is_kept = self.is_off(Mutation::SummariesOutliveSession);
                self.prepared.take_if(|_| !is_kept);

                let old = old.map(|(old, _)| Standby::clone(&old));
                let nonce_seed = self.draw();
                let standby = Standby::of(&self.owner.table, old, nonce_seed, self.settings.rules);
                (standby.into(), self.capture())
            }
        };
        self.target.insert(target)
    }

    fn flip(&mut self, is_completed: bool) {
        let (standby, copy) = self.target.take().expect("there is a target");
        let mut former = self.owner.clone();
        let skips_acked = self.is_off(Mutation::SalvageSkipsAckedOfKey);
        let left_behind = (copy.hwm..).zip(former.copy.shown_from(copy.hwm));
        let salvaged = left_behind.filter(|(at, _)| !(skips_acked && former.is_done(*at)));
        self.unsalvaged.extend(salvaged.map(|(_, record)| record));
        self.captured_end = is_completed.then_some(Offset(copy.hwm));
        self.owner.epoch = former.epoch.next();
        self.owner.copy = copy;
        if !self.settings.former_serves {
            former.copy = Shared::default();
        }
        self.former = (is_completed || self.settings.former_serves).then_some(former);
        self.is_frozen = false;
        self.skews.swap(0, 1);
        self.open(Side::Owner, Some(Standby::clone(&standby)));
        self.adopt();
    }

    fn send(&mut self, opening: u64, call: LeaseSyncRequest, way: Way) {
        if matches!(way, Way::LateCall | Way::Twice) {
            self.late_call = Some((opening, call));
        }
        let source = self.owners().find(|(_, at)| at.table.opening == opening);
        let Some((side, _)) = source.filter(|_| way != Way::LateCall) else {
            return;
        };
        let now = self.mono(side);
        let update = self.at(side).table.answer(call, now);
        match update.map(|update| (call, update, self.now)) {
            Some(answer) if way == Way::LateAnswer => self.late_answer = Some(answer.into()),
            Some(answer) => self.receive(&answer),
            None => {}
        }
    }

    fn receive(&mut self, (call, update, sent): &(LeaseSyncRequest, LeaseTableUpdate, WallMs)) {
        let here = self.mono(Side::Owner);
        let there = self.mono(Side::Other);
        let is_taken = match &mut self.target {
            _ if call.handover => self.owner.table.take_over(*call, update, here),
            Some((standby, _)) => standby.answered(*call, update, there),
            None => false,
        };
        if is_taken && !call.handover {
            self.use_summaries();
        }

        if let Some(ledger) = self.ledger.as_mut().filter(|_| is_taken) {
            ledger.delayed(self.now.0 - sent.0);
            if call.handover && self.owner.table.pending_handover.is_none() {
                ledger.handed_over(self.owner.epoch);
            }
        }
    }

    /// Makes the remaining calls of the handover. No record takes more than two.
    pub(crate) fn finish_handover(&mut self) {
        for _ in 0..=2 * self.owner.copy.hwm {
            if self.owner.table.pending_handover.is_some() {
                self.undergo(Event::Ask(Way::Ok));
            }
        }
    }

    /// Deletes the former owner's copy and table.
    pub(crate) fn reclaim(&mut self) {
        self.former = None;
        self.captured_end = None;
    }

    /// Goes on with an empty partition on the other node, and returns the records of this one.
    pub(crate) fn begin_anew(&mut self) -> Vec<Record> {
        let records = std::mem::take(&mut self.owner.copy).shown_from(0).collect();
        self.reclaim();
        self.target = None;
        self.prepared = None;
        self.adopted = None;
        self.skews.swap(0, 1);
        self.open(Side::Owner, None);
        records
    }
}
