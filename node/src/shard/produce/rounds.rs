//! Calls with many keys go to a topic's partitions in rounds: those that arrive during one round share the next.
//!
//! A call of 100 keys has one or two records for each partition. Call by call, each log would write a few KiB at a time,
//! with a frame, a wake-up and zero-filling for each.
//!
//! Invariants: rounds keep the order of their calls. A round of several calls fits one frame, even if all records have
//! one key. No call waits for an earlier round for longer than [`ROUND_WAIT_MS`].

use super::fast_path::taker;
use super::keyed::{self, Keyed};
use super::placement::{Terms, produce};
use crate::faults;
use crate::shard::Shard;
use crate::shard::limits::{PUT_BYTES, ROUND_WAIT_MS};
use crate::shard::placed::Placed;
use crate::task;
use futures::channel::oneshot;
use futures::future::{Either, select};
use narad_core::record::Sender;
use narad_storage::{Batch, Record};
use narad_wire::error::WireFault;
use narad_wire::limits::BATCH_MAX_RECORDS;
use std::cell::RefCell;
use std::collections::HashMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

type Outcome = Result<Vec<Placed>, WireFault>;

/// The rounds of a shard, by topic name. A topic without calls has no entry.
#[derive(Default)]
pub(crate) struct Rounds(RefCell<HashMap<String, TopicRounds>>);

#[derive(Default)]
struct TopicRounds {
    running: usize,
    started: u64,
    next: Round,
}

#[derive(Default)]
struct Round {
    calls: Vec<Keyed>,
    answers: Vec<oneshot::Sender<Outcome>>,
    records: usize,
    bytes: usize,
}

/// A call's place in a round.
pub(crate) struct Joined {
    outcome: oneshot::Receiver<Outcome>,
    /// The number of its round, if it is the first to wait for it and so keeps the time.
    leads: Option<u64>,
}

/// Adds a producer's call to the next round. Its records all have keys, and may have their extras.
pub(crate) fn join(shard: &Rc<Shard>, name: &str, batch: Batch) -> Joined {
    let is_full = |TopicRounds { next, .. }: &TopicRounds| {
        next.bytes + batch.bytes() > PUT_BYTES || next.records + batch.len() > BATCH_MAX_RECORDS
    };
    // A record that may be refused would send the other calls of its round down the general path too.
    let is_alone = taker(&shard.ctx.state(), name, std::slice::from_ref(&batch)).is_none();
    if is_alone || shard.rounds.0.borrow().get(name).is_some_and(is_full) {
        start(shard, name);
    }
    let (answer, outcome) = oneshot::channel();
    let mut all = shard.rounds.0.borrow_mut();
    let rounds = all.entry(name.to_owned()).or_default();
    let (waits, next) = (rounds.running > 0 && !is_alone, &mut rounds.next);
    let leads = (waits && next.calls.is_empty()).then_some(rounds.started);
    next.records += batch.len();
    next.bytes += batch.bytes();
    next.calls.push(Keyed::new(batch));
    next.answers.push(answer);
    drop(all);
    if !waits {
        start(shard, name);
    }
    Joined { outcome, leads }
}

impl Joined {
    /// The caller runs this in a task of its own.
    pub(crate) async fn outcome(mut self, shard: &Rc<Shard>, name: &str) -> Outcome {
        let ended = |_| Err(faults::internal("produce", "its round ended early"));
        if self.leads.is_some() {
            let limit = glommio::timer::sleep(Duration::from_millis(ROUND_WAIT_MS));
            if let Either::Left((outcome, _)) = select(&mut self.outcome, pin!(limit)).await {
                return outcome.unwrap_or_else(ended);
            }
            if shard.rounds.0.borrow().get(name).map(|one| one.started) == self.leads {
                start(shard, name);
            }
        }
        self.outcome.await.unwrap_or_else(ended)
    }
}

/// Starts the next round now. A call with keys that takes another path does this first, so that it overtakes none.
pub(crate) fn start(shard: &Rc<Shard>, name: &str) {
    let mut all = shard.rounds.0.borrow_mut();
    let Some(rounds) = all.get_mut(name).filter(|one| !one.next.calls.is_empty()) else {
        return;
    };
    let Round { calls, answers, .. } = std::mem::take(&mut rounds.next);
    rounds.started += 1;
    rounds.running += 1;
    drop(all);
    let (shard, name) = (shard.clone(), name.to_owned());
    // A task runs at once up to its first wait, so the batches are queued ahead of whatever the caller appends next.
    task::spawn("a round of produces", async move {
        let outcomes = keyed::append(&shard, &name, calls).await;
        for (answer, outcome) in answers.into_iter().zip(outcomes) {
            match outcome {
                Ok(placed) => drop(answer.send(Ok(placed))),
                Err(records) => place_alone(&shard, &name, records, answer),
            }
        }
        end(&shard, &name);
    });
}

/// Takes the general path now, because the call's own task would come after later rounds.
fn place_alone(
    shard: &Rc<Shard>,
    name: &str,
    records: Vec<Record>,
    answer: oneshot::Sender<Outcome>,
) {
    let (shard, name) = (shard.clone(), name.to_owned());
    let terms = Terms {
        named: None,
        hops: 0,
        sender: Sender::Producer,
        no_extras: None,
    };
    task::spawn("a produce", async move {
        let _ = answer.send(produce(&shard, &name, records, terms).await);
    });
}

fn end(shard: &Rc<Shard>, name: &str) {
    let mut all = shard.rounds.0.borrow_mut();
    let rounds = all.get_mut(name).expect("a running round has an entry");
    rounds.running -= 1;
    if rounds.running > 0 {
        return;
    }
    if rounds.next.calls.is_empty() {
        all.remove(name);
    }
    drop(all);
    start(shard, name);
}
