//! What one topic's clients have sent and got, and whether its log and the guarantees agree.
//!
//! Events are numbered by a counter, not by a clock. A call takes effect somewhere between the
//! ticks of its beginning and its response, and a rule fails only if no such moment explains what
//! happened. What a purge or a kill excuses ends with its offsets or its round, so that one of them
//! does not hide the faults of all the others.

use std::collections::HashMap;
use std::ops::Range;

/// The number of an event.
type Tick = u64;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Kind {
    /// Its ids never leave their window.
    Window,
    UntilDone,
    /// With such a window too.
    Ordered,
}

impl Kind {
    pub(super) const ALL: [Self; 3] = [Self::Window, Self::UntilDone, Self::Ordered];

    pub(super) fn topic(self) -> &'static str {
        match self {
            Self::Window => "window",
            Self::UntilDone => "until-done",
            Self::Ordered => "ordered",
        }
    }
}

/// The worst that happened in a round.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Trouble {
    None,
    /// Acks may be forgotten.
    Crash,
    /// Also, the last records may have left the log, and come back by a salvage if unfinished.
    Promotion,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Job {
    pub(super) id: usize,
    pub(super) key: usize,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Answer {
    /// Into an ingress WAL; the owner stores or drops it later.
    Accepted,
    Stored(u64),
    /// As a repeat of the record at this offset.
    Dropped(u64),
}

/// One record of one produce call.
#[derive(Debug)]
struct Sent {
    job: Job,
    began: Tick,
    answer: Option<(Answer, Tick)>,
}

/// A record in a log. After a forced promotion, one offset may have had several.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Entry {
    pub(super) offset: u64,
    pub(super) send: usize,
    pub(super) is_salvaged: bool,
}

/// The deliveries of an entry.
#[derive(Debug)]
struct Runs {
    first_received: Tick,
    last_asked: Tick,
    last_received: Tick,
    ack_began: Option<Tick>,
    ack_confirmed: Option<Tick>,
}

#[derive(Debug)]
pub(super) struct Purge {
    /// Everything below was finished before.
    frontier: u64,
    /// The log's end before the purge and after it. The purge's own end lies in between.
    ends: Range<u64>,
    forgets_ids: bool,
    /// From the end of its round's move on, the owner cannot be unaware of it.
    known: Option<Tick>,
}

impl Purge {
    pub(super) fn new(frontier: u64, ends: Range<u64>, forgets_ids: bool) -> Self {
        Self {
            frontier,
            ends,
            forgets_ids,
            known: None,
        }
    }

    fn may_have_finished(&self, entry: Entry) -> bool {
        (self.frontier..self.ends.end).contains(&entry.offset)
    }
}

pub(super) struct Ledger {
    pub(super) kind: Kind,
    pub(super) purges: Vec<Purge>,
    /// Each id once, in the order of their first confirmations.
    pub(super) confirmed: Vec<Job>,
    pub(super) dropped_repeats: usize,
    now: Tick,
    /// By id.
    is_confirmed: Vec<bool>,
    sends: Vec<Sent>,
    checked_sends: usize,
    runs: HashMap<Entry, Runs>,
    /// By offset, up to the end of the last round.
    log: Vec<Entry>,
    last_of_id: HashMap<usize, Entry>,
    last_of_key: HashMap<usize, Entry>,
    /// The confirmed records that a forced promotion has taken from their offsets.
    displaced: usize,
}

impl Ledger {
    pub(super) fn new(kind: Kind) -> Self {
        Self {
            kind,
            purges: Vec::new(),
            confirmed: Vec::new(),
            dropped_repeats: 0,
            now: 0,
            is_confirmed: Vec::new(),
            sends: Vec::new(),
            checked_sends: 0,
            runs: HashMap::new(),
            log: Vec::new(),
            last_of_id: HashMap::new(),
            last_of_key: HashMap::new(),
            displaced: 0,
        }
    }

    pub(super) fn tick(&mut self) -> Tick {
        self.now += 1;
        self.now
    }

    pub(super) fn fresh_job(&mut self, key: usize) -> Job {
        let id = self.is_confirmed.len();
        self.is_confirmed.push(false);
        Job { id, key }
    }

    /// Returns the number of the send.
    pub(super) fn begin_send(&mut self, job: Job) -> usize {
        let began = self.tick();
        self.sends.push(Sent {
            job,
            began,
            answer: None,
        });
        self.sends.len() - 1
    }

    pub(super) fn confirm(&mut self, send: usize, answer: Answer) {
        self.sends[send].answer = Some((answer, self.tick()));
        self.dropped_repeats += usize::from(matches!(answer, Answer::Dropped(_)));

        let job = self.sends[send].job;
        if !std::mem::replace(&mut self.is_confirmed[job.id], true) {
            self.confirmed.push(job);
        }
    }

    /// Notes a delivery whose call began at `asked`.
    pub(super) fn deliver(&mut self, entry: Entry, asked: Tick) -> Job {
        let now = self.tick();
        let runs = self.runs.entry(entry).or_insert(Runs {
            first_received: now,
            last_asked: asked,
            last_received: now,
            ack_began: None,
            ack_confirmed: None,
        });
        runs.last_asked = runs.last_asked.max(asked);
        runs.last_received = now;
        self.job(entry)
    }

    pub(super) fn begin_ack(&mut self, entry: Entry) {
        let now = self.tick();
        let runs = self.runs.get_mut(&entry).expect("it was delivered");
        runs.ack_began.get_or_insert(now);
    }

    pub(super) fn confirm_ack(&mut self, entry: Entry) {
        let now = self.tick();
        let runs = self.runs.get_mut(&entry).expect("it was delivered");
        runs.ack_confirmed.get_or_insert(now);
    }

    pub(super) fn note_moved(&mut self) {
        let now = self.tick();
        for purge in &mut self.purges {
            purge.known.get_or_insert(now);
        }
    }

    pub(super) fn log_end(&self) -> u64 {
        self.log.len() as u64
    }

    pub(super) fn summary(&self) -> String {
        format!(
            "so far {} ids, {} stored again, {} repeats dropped at once, {} displaced",
            self.last_of_id.len(),
            self.log.len() - self.last_of_id.len(),
            self.dropped_repeats,
            self.displaced,
        )
    }

    /// Takes what a round has added to the log, all of it finished, and returns the faults.
    pub(super) fn end_round(&mut self, stored: Vec<Entry>, trouble: Trouble) -> Vec<String> {
        let mut faults = Vec::new();
        for entry in stored {
            let job = self.job(entry);
            self.log.push(entry);
            if !self.runs.contains_key(&entry) && !self.may_be_purged(entry) {
                faults.push(format!("never delivered: {}", self.story(entry)));
            }

            let same_id = self.last_of_id.insert(job.id, entry);
            if let Some(first) = same_id.filter(|first| !self.may_repeat(*first, entry, trouble)) {
                faults.push(self.pair("stored twice", first, entry));
            }

            let same_key = self.last_of_key.insert(job.key, entry);
            let same_key = same_key.filter(|_| self.kind == Kind::Ordered);
            if let Some(first) = same_key.filter(|first| !self.is_in_order(*first, entry)) {
                faults.push(self.pair("out of order", first, entry));
            }
        }

        for send in self.checked_sends..self.sends.len() {
            if let Err(fault) = self.check_answer(send, trouble) {
                faults.push(format!("{fault}: send {send}, {:?}", self.sends[send]));
            }
            self.displaced += usize::from(self.is_displaced(send));
        }
        self.checked_sends = self.sends.len();
        faults
    }

    fn check_answer(&self, send: usize, trouble: Trouble) -> Result<(), &'static str> {
        let Sent { job, began, answer } = self.sends[send];
        let Some((answer, _)) = answer else {
            return Ok(());
        };

        // A salvage leaves out the jobs that the replaced owner has finished.
        let is_promoted = trouble == Trouble::Promotion;
        let has_run = || self.runs.keys().any(|entry| self.job(*entry) == job);
        if !(self.last_of_id.contains_key(&job.id) || (is_promoted && has_run())) {
            return Err("lost");
        }
        if self.is_displaced(send) && !is_promoted {
            return Err("not at its offset");
        }

        let Answer::Dropped(offset) = answer else {
            return Ok(());
        };
        let original = self.log.get(offset as usize).copied();
        match original.filter(|original| self.job(*original) == job) {
            None if is_promoted => Ok(()),
            None => Err("dropped for another job"),
            Some(original) if self.is_id_free(original, began, trouble) => {
                Err("dropped although its id was free")
            }
            Some(_) => Ok(()),
        }
    }

    fn is_displaced(&self, send: usize) -> bool {
        let Some((Answer::Stored(offset), _)) = self.sends[send].answer else {
            return false;
        };
        let entry = self.log.get(offset as usize);
        entry.is_none_or(|entry| entry.send != send)
    }

    /// Whether an entry's id had certainly stopped counting at this tick.
    fn is_id_free(&self, entry: Entry, at: Tick, trouble: Trouble) -> bool {
        let is_before = |tick: Option<Tick>| tick.is_some_and(|tick| tick < at);
        let mut purges = self.purges.iter();
        let has_met = |purge: &Purge| entry.offset < purge.ends.start && is_before(purge.known);
        if self.kind != Kind::UntilDone {
            return purges.any(|purge| purge.forgets_ids && has_met(purge));
        }

        // A crash can bring a finished job back, and its id with it.
        let acked = self.runs.get(&entry).and_then(|runs| runs.ack_confirmed);
        trouble == Trouble::None && (is_before(acked) || purges.any(has_met))
    }

    /// Whether the guarantees let `next` be stored although `first` has the same id.
    fn may_repeat(&self, first: Entry, next: Entry, trouble: Trouble) -> bool {
        let may_be_salvaged = |entry: Entry| {
            let answer = self.sends[entry.send].answer.map(|(answer, _)| answer);
            entry.send >= self.checked_sends && answer != Some(Answer::Stored(entry.offset))
        };
        if trouble == Trouble::Promotion && may_be_salvaged(next) {
            return true;
        }

        let mut purges = self.purges.iter();
        let is_between =
            |purge: &Purge| first.offset < purge.ends.end && purge.ends.start <= next.offset;
        if self.kind != Kind::UntilDone {
            return purges.any(|purge| purge.forgets_ids && is_between(purge));
        }

        let ack_began = self.runs.get(&first).and_then(|runs| runs.ack_began);
        ack_began.is_some_and(|tick| tick < self.stored_by(next)) || purges.any(is_between)
    }

    /// The first tick at which a client knew that an entry was stored.
    fn stored_by(&self, entry: Entry) -> Tick {
        let answered = match self.sends[entry.send].answer {
            Some((Answer::Stored(offset), tick)) if offset == entry.offset => tick,
            _ => Tick::MAX,
        };
        let runs = self.runs.get(&entry);
        runs.map_or(answered, |runs| runs.first_received.min(answered))
    }

    /// Whether `next` waited for `first`, its key's previous entry, and ran again if that did. The
    /// log has the order of the confirmations, since each answer is compared with it.
    fn is_in_order(&self, first: Entry, next: Entry) -> bool {
        let Some(later) = self.runs.get(&next) else {
            return true;
        };
        let Some(earlier) = self.runs.get(&first) else {
            return self.may_be_purged(first);
        };

        let has_waited = earlier
            .ack_began
            .is_some_and(|at| at < later.first_received);
        let has_run_last = earlier.last_asked < later.last_received;
        (has_waited || self.may_be_purged(first)) && (has_run_last || self.may_be_purged(next))
    }

    fn may_be_purged(&self, entry: Entry) -> bool {
        let mut purges = self.purges.iter();
        purges.any(|purge| purge.may_have_finished(entry))
    }

    fn job(&self, entry: Entry) -> Job {
        self.sends[entry.send].job
    }

    fn story(&self, entry: Entry) -> String {
        let sent = &self.sends[entry.send];
        format!("{entry:?}, {sent:?}, {:?}", self.runs.get(&entry))
    }

    fn pair(&self, fault: &str, first: Entry, next: Entry) -> String {
        format!(
            "{fault}: {} and then {}",
            self.story(first),
            self.story(next)
        )
    }
}

#[cfg(test)]
mod tests;
