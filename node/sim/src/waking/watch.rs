//! A node's watch at another owner, with calls that are late, lost, or outlived by their watch.

use crate::bound::{Bound::*, Bounds};
use crate::check::{Check, Violation, broken};
use crate::mutation::Mutation;
use crate::search::{Feature, Found, Offers, search};
use narad_core::ids::TopicId;
use narad_core::watch::{CallId, Subject, Watched, Watcher};
use std::collections::VecDeque;

const TOPICS: usize = 2;

#[derive(Clone, Copy, Debug)]
enum Action {
    Produce(usize),
    /// A poll was empty some time ago, so the topic may have a record again.
    Watch(usize),
    /// A consumer that takes the topic for busy polls it.
    Poll(usize),
    Call,
    CallArrives,
    /// The owner notices a watched topic's record.
    Wake(usize),
    Answer(CallId),
    /// A call has waited its time.
    AnswerEmpty(CallId),
    AnswerArrives,
    /// The watcher gives its calls up, and they may still arrive.
    Timeout,
    /// The connection ends, and the owner's side with it.
    Disconnect,
}

#[derive(Clone, Hash)]
struct Link {
    off: Option<Mutation>,
    has_record: [bool; TOPICS],
    watcher: Watcher<()>,
    /// The number of the current watch, and its calls that the watcher awaits.
    watch: u64,
    awaited: Vec<CallId>,
    calls: VecDeque<(CallId, Vec<Subject>)>,
    owner: Watched<()>,
    /// The calls that wait at the owner, oldest first.
    held: Vec<CallId>,
    answers: VecDeque<(CallId, Vec<Subject>)>,
}

pub(super) fn explore(bounds: Bounds, off: Option<Mutation>) -> Found {
    let first = Link {
        off,
        has_record: [false; TOPICS],
        watcher: Watcher::new(0),
        watch: 0,
        awaited: Vec::new(),
        calls: VecDeque::new(),
        owner: Watched::default(),
        held: Vec::new(),
        answers: VecDeque::new(),
    };
    search(&[first], bounds)
}

const fn subject(topic: usize) -> Subject {
    (TopicId(topic as u64), None)
}

impl Link {
    fn is_quiet(&self, topic: usize) -> bool {
        self.watcher.quiet(subject(topic)).is_some()
    }

    /// What happens by itself, without a timer.
    fn steps(&self) -> Vec<Action> {
        let mut steps = Vec::new();
        steps.extend(self.watcher.clone().next_call().map(|_| Action::Call));
        steps.extend(self.calls.front().map(|_| Action::CallArrives));
        steps.extend(self.answers.front().map(|_| Action::AnswerArrives));

        for topic in (0..TOPICS).filter(|topic| self.has_record[*topic]) {
            if self.owner.is_waiting(subject(topic)) {
                steps.push(Action::Wake(topic));
            }
        }

        let has_answer = |call: &&CallId| self.owner.clone().answer(**call).is_some();
        let answered = self.held.iter().filter(has_answer);
        steps.extend(answered.map(|call| Action::Answer(*call)));
        steps
    }

    fn call_arrives(&mut self) -> Result<(), Violation> {
        let (call, subjects) = self.calls.pop_front().expect("a call is on its way");
        if let Err(refusal) = self.owner.begin_call(call, subjects.len()) {
            return broken(Check::WakeUp, format!("{call:?} is refused: {refusal:?}"));
        }

        for subject in subjects {
            self.owner.park(subject, ());
        }
        self.held.push(call);
        Ok(())
    }

    fn answer(&mut self, call: CallId) {
        let asks = match self.off {
            Some(Mutation::EndedWatchCallAnswers) => self.held[self.held.len() - 1],
            _ => call,
        };
        let subjects = self.owner.answer(asks).unwrap_or_default();

        self.held.retain(|held| *held != call);
        self.answers.push_back((call, subjects));
    }

    fn answer_arrives(&mut self) {
        let (call, subjects) = self.answers.pop_front().expect("an answer is on its way");
        if self.awaited.contains(&call) {
            self.awaited.retain(|awaited| *awaited != call);
            self.watcher.answered(&subjects);
        }
    }

    fn restart(&mut self) {
        self.watch += 1;
        self.awaited.clear();
        self.watcher.restart(self.watch, |()| true);
    }
}

impl Feature for Link {
    type Action = Action;

    fn partition(&self) -> Option<&crate::partition::Partition> {
        None
    }

    fn offer(&self, offers: &mut Offers<Action>) {
        for step in self.steps() {
            offers.free(step, true);
        }
        offers.add(Mishaps, [Action::Timeout, Action::Disconnect]);
        offers.add(Ticks, self.held.last().copied().map(Action::AnswerEmpty));

        for topic in 0..TOPICS {
            if self.has_record[topic] {
                offers.free(Action::Poll(topic), !self.is_quiet(topic));
            } else {
                offers.add(Produces, [Action::Produce(topic)]);
            }
            if !self.is_quiet(topic) {
                offers.add(Consumes, [Action::Watch(topic)]);
            }
        }
    }

    fn act(&mut self, action: Action) -> Result<(), Violation> {
        match action {
            Action::Produce(topic) => self.has_record[topic] = true,
            Action::Watch(topic) => self.watcher.add(subject(topic), || ()),
            Action::Poll(topic) => self.has_record[topic] = false,
            Action::Call => {
                let call = self.watcher.next_call().expect("a call is due");
                self.awaited.push(call.0);
                self.calls.push_back(call);
            }
            Action::CallArrives => self.call_arrives()?,
            Action::Wake(topic) => self.owner.wake(subject(topic)),
            Action::Answer(call) | Action::AnswerEmpty(call) => self.answer(call),
            Action::AnswerArrives => self.answer_arrives(),
            Action::Timeout if self.off == Some(Mutation::WatchIgnoresLostAnswer) => {
                for _ in self.awaited.drain(..) {
                    self.watcher.answered(&[]);
                }
            }
            Action::Timeout => self.restart(),
            Action::Disconnect => {
                self.owner = Watched::default();
                self.calls.clear();
                self.held.clear();
                self.answers.clear();
                self.restart();
            }
        }
        Ok(())
    }

    fn audit(&self) -> Result<(), Violation> {
        let missed = (0..TOPICS).find(|topic| self.has_record[*topic] && self.is_quiet(*topic));
        match missed.filter(|_| self.steps().is_empty()) {
            Some(topic) => broken(
                Check::WakeUp,
                format!("topic {topic} has a record, and is taken for quiet"),
            ),
            None => Ok(()),
        }
    }
}
