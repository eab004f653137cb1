//! One partition that is moved again and again at one W/B: filled, written to, consumed, checked.
//!
//! Invariants: a partition that the writer has made larger than half as much again is made anew, so
//! that the moves of a point compare; what clients saw during a move is kept apart from what they
//! saw before it; before a partition is dropped, every acknowledged record is looked up in it.

use super::point::Point;
use crate::error::RigError;
use crate::lines::Lines;
use crate::load;
use crate::report::mib;
use crate::rig::checked_topic::CheckedTopic;
use crate::rig::moves::{Mover, Route};
use narad_cli::stderr_line;
use narad_wire::client::MoveView;
use narad_wire::runtime::tasks;
use std::time::{Duration, Instant};

/// A partition that the writer has made this many hundredths of its size is made anew.
const GROWN_PERCENT: u64 = 150;
/// How long the writer runs before a move, with the clients' calls measured.
const WARM_UP: Duration = Duration::from_millis(1_500);
/// How long consumers may take for what is in the partition before a move.
const CAUGHT_UP_WITHIN: Duration = Duration::from_secs(20);
/// Between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// A partition under measurement.
pub(crate) struct Partition<'a> {
    mover: &'a Mover,
    lines: &'a Lines,
    topic: String,
    /// The topic, and the bytes that it was filled with.
    filled: Option<(CheckedTopic<'a>, u64)>,
    point: Point,
}

impl<'a> Partition<'a> {
    /// Nothing is made yet. `bandwidth` is the B that is set, 0 for none.
    pub(crate) fn new(
        mover: &'a Mover,
        lines: &'a Lines,
        topic: String,
        size: u64,
        ratio: f64,
        bandwidth: u64,
    ) -> Self {
        Self::of_point(mover, lines, topic, Point::new(size, ratio, bandwidth))
    }

    /// Adds its moves to `point`. If that has segments, the topic exists already.
    pub(super) fn of_point(
        mover: &'a Mover,
        lines: &'a Lines,
        topic: String,
        point: Point,
    ) -> Self {
        Self {
            mover,
            lines,
            topic,
            filled: None,
            point,
        }
    }

    /// See [`Point::sibling`]. The writer calls the owner, so all goes to this partition unless it
    /// is steered.
    pub(super) fn with_sibling(mut self) -> Self {
        self.point.sibling = true;
        self
    }

    /// Its moves take this route.
    pub(super) fn by(mut self, route: Route) -> Self {
        self.point.route = route;
        self
    }

    /// How long the bare steps took, beside the latest move.
    pub(super) fn bare(&mut self, took: Duration) {
        self.point.bare_us.push(took.as_micros() as f64);
    }

    /// The latest move.
    pub(crate) fn last_move(&self) -> Option<&MoveView> {
        self.point.moves.last()
    }

    /// W, in bytes of the log a second.
    fn rate(&self) -> u64 {
        (self.point.bandwidth as f64 * self.point.ratio) as u64
    }

    /// One move, under its writer.
    pub(crate) async fn one_move(&mut self) -> Result<(), RigError> {
        self.mover.stop.check()?;

        // After a move the sibling may be on the same node.
        let is_reusable = self.filled.as_ref().is_some_and(|(topic, filled_bytes)| {
            !self.point.sibling && topic.written_bytes() * 100 < filled_bytes * GROWN_PERCENT
        });
        if !is_reusable {
            self.check_and_drop().await?;
        }
        let (topic, filled_bytes) = match self.filled.take() {
            Some(filled) => filled,
            None => self.fill().await?,
        };
        self.mover.prefer_owner(&self.topic).await?;

        let rate = self.rate();
        let writer = (rate > 0).then(|| topic.write(rate, None));
        let consumer = self.consumer(&topic);
        let moved = self.measured(&topic).await;

        topic.load.stop.set(true);
        topic.load.done.set(true);
        for task in writer.into_iter().chain(consumer) {
            task.await;
        }
        moved?;
        topic.check()?;

        self.filled = Some((topic, filled_bytes));
        Ok(())
    }

    /// A partition that is not written has no consumer either.
    fn consumer(&self, topic: &CheckedTopic<'_>) -> Option<tasks::Task<()>> {
        let load = topic.load.clone();
        let servers = self.mover.servers.clone();

        load.done.set(false);
        let consuming = async move { load::consume(&load, &servers).await };
        (self.rate() > 0).then(|| tasks::spawn(consuming))
    }

    /// Lets the writer run, then moves; the clients' calls count from when the consumer is at the
    /// tail.
    async fn measured(&mut self, topic: &CheckedTopic<'_>) -> Result<(), RigError> {
        let load = &topic.load;
        let rate = self.rate();
        if rate > 0 {
            self.caught_up(topic).await?;
            load.measure.set(true);
            // At most half of the size is added before the move.
            glommio::timer::sleep(WARM_UP.min(Duration::from_secs_f64(
                self.point.size as f64 / 2.0 / rate as f64,
            )))
            .await;
        }

        let failed = load.failed_calls.get();
        let began = Instant::now();
        let before = topic.written_bytes();

        load.moving.set(true);
        let bytes = before.max(1);
        let moved = self
            .mover
            .once(&self.topic, self.point.route, bytes, self.point.bandwidth)
            .await;
        load.moving.set(false);
        load.measure.set(false);
        let (_, moved) = moved?;

        self.point.written.0 += topic.written_bytes() - before;
        self.point.written.1 += began.elapsed().as_secs_f64();
        self.point.failed_calls += load.failed_calls.get() - failed;
        self.mover.prefer(&moved.target);

        stderr_line!(
            "{}: {} MiB, W/B {}: {} to {} in {} ms, {} passes, tail {} KiB, freeze {:.2} ms",
            self.topic,
            mib(moved.bytes_done),
            self.point.ratio,
            moved.outcome,
            moved.target,
            moved.elapsed_ms,
            moved.passes,
            moved.tails.last().copied().unwrap_or(0) >> 10,
            moved.freeze_us as f64 / 1e3,
        );
        self.point.moves.push(moved);
        topic.check()
    }

    async fn fill(&self) -> Result<(CheckedTopic<'a>, u64), RigError> {
        let partitions = 1 + u32::from(self.point.sibling);
        let mut topic = match u64::from(self.point.segments) {
            0 => CheckedTopic::create(self.mover, self.lines, &self.topic, partitions).await?,
            segments => CheckedTopic::of(self.mover, self.lines, &self.topic, 1 + segments),
        };
        self.mover.prefer_owner(&self.topic).await?;

        let consumer = self.consumer(&topic);
        topic.fill(self.point.size, None).await?;
        topic.load.done.set(true);
        if let Some(consumer) = consumer {
            consumer.await;
        }

        if self.point.sibling {
            topic.load.partition.set(None);
        }
        let filled_bytes = topic.written_bytes();
        Ok((topic, filled_bytes))
    }

    /// Waits until the consumer has what was acknowledged when this began, or for a while.
    async fn caught_up(&self, topic: &CheckedTopic<'_>) -> Result<(), RigError> {
        let progress = || topic.load.ledger.borrow().progress();
        let (wanted, _) = progress();
        let began = Instant::now();
        while progress().1 < wanted && began.elapsed() < CAUGHT_UP_WITHIN {
            self.mover.stop.check()?;
            topic.check()?;
            glommio::timer::sleep(LOOK_EVERY).await;
        }
        Ok(())
    }

    /// Looks every acknowledged record up, and deletes the topic.
    async fn check_and_drop(&mut self) -> Result<(), RigError> {
        let Some((topic, _)) = self.filled.take() else {
            return Ok(());
        };
        for (all, seen) in self.point.seen.iter_mut().zip(&*topic.load.seen.borrow()) {
            all.add(seen);
        }

        let totals = topic.verify_and_delete().await?;
        self.point.acked += totals.acked;
        self.point.lost += totals.lost_in_log + totals.wrong;
        Ok(())
    }

    /// The figures, once everything is checked.
    pub(crate) async fn end(mut self) -> Result<Point, RigError> {
        self.check_and_drop().await?;
        Ok(self.point)
    }
}
