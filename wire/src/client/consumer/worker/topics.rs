//! A worker's list of topics, and the order in which the worker polls them.

use crate::error::{ErrorCode, WireError, WireFault};
use crate::limits::{WORKER_TOPICS_MAX, WORKER_WEIGHT_MAX};
use rand::distr::{Distribution, weighted::WeightedIndex};
use std::str::FromStr;

/// A worker's list of topics: `urgent,normal` in strict order, or `urgent=3,normal=1` by weight. In
/// a list with weights, a topic without one has 1.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topics(Vec<(String, Option<u32>)>);

impl Topics {
    /// The topics' names, in the order of the list.
    pub fn names(&self) -> impl ExactSizeIterator<Item = &str> {
        self.0.iter().map(|(name, _)| name.as_str())
    }

    fn has_weights(&self) -> bool {
        self.0.iter().any(|(_, weight)| weight.is_some())
    }

    /// Warns of each topic without a weight among others with one, since it looks as if it came
    /// first.
    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        let is_bare = |(_, weight): &&(_, Option<_>)| weight.is_none() && self.has_weights();
        self.0.iter().filter(is_bare).map(|(name, _)| {
            format!("{name} has no weight, so it gets 1; write {name}=1, or leave all weights out for a strict order")
        })
    }
}

fn invalid(message: String) -> WireError {
    WireFault::new(ErrorCode::Invalid, message)
        .hint("write urgent,normal for a strict order, or urgent=3,normal=1 for weights")
        .into()
}

fn parse_entry(text: &str) -> Result<(&str, Option<u32>), WireError> {
    let Some((name, weight)) = text.split_once('=') else {
        return Ok((text.trim(), None));
    };
    match (name.trim(), weight.trim().parse()) {
        (name, Ok(weight @ 1..=WORKER_WEIGHT_MAX)) => Ok((name, Some(weight))),
        (name, _) => Err(invalid(format!(
            "the weight of {name:?} must be a whole number from 1 to {WORKER_WEIGHT_MAX}, not {weight:?}"
        ))),
    }
}

impl FromStr for Topics {
    type Err = WireError;

    fn from_str(list: &str) -> Result<Self, WireError> {
        let mut topics = Self::default();
        for entry in list.split(',') {
            let (name, weight) = parse_entry(entry)?;
            if name.is_empty() {
                return Err(invalid(format!("a topic's name is empty in {list:?}")));
            }
            if topics.names().any(|earlier| earlier == name) {
                return Err(invalid(format!("the topic {name:?} is named twice")));
            }
            if topics.0.len() == WORKER_TOPICS_MAX {
                return Err(invalid(format!(
                    "a worker takes 1 to {WORKER_TOPICS_MAX} topics"
                )));
            }
            topics.0.push((name.to_owned(), weight));
        }
        Ok(topics)
    }
}

/// Shares jobs among topics by stride scheduling: each job advances its topic's virtual time by the
/// inverse of the weight, and the topic with the earliest time is asked first.
pub(super) struct TopicPollScheduler {
    /// Each topic's weight; `None` for strict priority order.
    weights: Option<Vec<u64>>,
    times: Vec<u128>,
}

impl TopicPollScheduler {
    /// Begins at a random place of the rotation, so that workers of a few jobs keep the shares too.
    pub(super) fn new(topics: &Topics) -> Self {
        let weights: Vec<u64> = Vec::from_iter(
            topics
                .0
                .iter()
                .map(|(_, weight)| weight.unwrap_or(1).into()),
        );
        let phase = |weight: &u64| rand::random_range(0..u64::MAX / weight).into();
        let mut times: Vec<u128> = weights.iter().map(phase).collect();
        if let Ok(first) = WeightedIndex::new(&weights) {
            times[first.sample(&mut rand::rng())] = 0;
        }
        Self {
            weights: topics.has_weights().then_some(weights),
            times,
        }
    }

    /// The topics in polling order: each one's index, and how many records to request if all
    /// earlier topics are empty.
    pub(super) fn poll_order(&self, room: u64) -> Vec<(usize, u64)> {
        let mut plan = Vec::from_iter((0..self.times.len()).map(|index| (index, room)));
        if let Some(weights) = &self.weights {
            plan.sort_by_key(|(index, _)| self.times[*index]);
            let mut total: u64 = weights.iter().sum();
            for (index, records) in &mut plan {
                *records = (room * weights[*index]).div_ceil(total);
                total -= weights[*index];
            }
        }
        plan
    }

    /// The part of a window that one topic may fill, so that weights hold within a window's time.
    pub(super) fn share_of(&self, index: usize, window: u32) -> u32 {
        let Some(weights) = &self.weights else {
            return window;
        };
        let heaviest = weights.iter().copied().max().unwrap_or(1);
        (u64::from(window) * weights[index] / heaviest) as u32
    }

    /// Charges delivered records to a topic's weighted share. A topic earns no credit while it is
    /// empty.
    pub(super) fn charge_deliveries_to_topic(&mut self, index: usize, records: usize) {
        if let Some(weights) = &self.weights {
            let now = self.times[index];
            self.times
                .iter_mut()
                .for_each(|time| *time = now.max(*time));
            self.times[index] += records as u128 * u128::from(u64::MAX / weights[index]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The jobs of each topic among at least 6,000.
    fn shares(schedule: &mut TopicPollScheduler, room: u64, has_jobs: [bool; 3]) -> [u64; 3] {
        let mut jobs = [0; 3];
        while jobs.iter().sum::<u64>() < 6_000 {
            let mut plan = schedule.poll_order(room).into_iter();
            let (index, records) = plan.find(|(index, _)| has_jobs[*index]).unwrap();
            assert!((1..=room).contains(&records));
            schedule.charge_deliveries_to_topic(index, records as usize);
            jobs[index] += records;
        }
        jobs
    }

    #[test]
    fn weights_share_the_jobs_and_an_empty_topic_saves_up_nothing() {
        for room in [1, 2, 7, 100] {
            let mut schedule = TopicPollScheduler::new(&"a=3, b = 2,c".parse().unwrap());
            for wanted in [[0, 4_000, 2_000], [3_000, 2_000, 1_000], [0, 0, 6_000]] {
                let jobs = shares(&mut schedule, room, wanted.map(|jobs| jobs > 0));
                let is_near = |at: usize| jobs[at].abs_diff(wanted[at]) <= 2 * room;
                assert!((0..3).all(is_near), "{jobs:?} with room for {room}");
            }
        }
    }
}
