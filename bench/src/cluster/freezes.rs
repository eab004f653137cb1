//! The freeze and the client's pause against W/B, between one pair of nodes.
//!
//! W/B refers to the pair's real B wherever this program can write that fast. For the other points,
//! a throttle lowers B. A freeze lifts the throttle, so those freezes are shorter than on a link of
//! that rate, and the time that such a link would add is worked out from their tails.
//!
//! Invariants: the points take turns, and every move begins with a new partition of one size.

use super::pairs::Pair;
use super::reader;
use super::session::Session;
use crate::error::RigError;
use crate::report::Spread;
use crate::rig::checked_topic::{BATCH_EVERY, RECORD_BYTES};
use crate::rig::loan::Loan;
use narad_text::units::average_bytes_per_s;
use narad_wire::client::MoveView;
use serde::Serialize;
use std::cell::Cell;
use std::time::{Duration, Instant};

const RATIOS: [f64; 6] = [0.0, 0.25, 0.5, 0.75, 0.9, RATIO_MAX];
const RATIO_MAX: f64 = 1.25;
/// Enough moves of a point for a median. Fewer are made when the time runs out.
const ROUNDS_MAX: u32 = 9;
/// The part of its top speed at which the client can also write steadily.
const STEADY_SHARE: f64 = 0.7;
/// The copy of a partition without writes takes the pair's time divided by this, or less. At a W/B
/// of 0.9, the move takes ten times as long.
const COPY_TIME_SHARE: u32 = 50;
/// A smaller partition has no pass from which its target could measure B.
const SIZE_MIN_BYTES: u64 = 2 << 20;
/// The writer can add so many times the partition's size before the move ends.
const GROWTH_MAX: u64 = 16;
/// The writer runs this long before a move, so that the source knows W.
const WARM_UP: Duration = Duration::from_millis(200);

/// The moves at one W/B.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct FreezePoint {
    /// W/B as the writer reached it.
    pub(super) ratio: f64,
    pub(super) wanted_ratio: f64,
    /// The B that the ratio refers to.
    pub(super) bytes_per_s: u64,
    pub(super) throttled: bool,
    pub(super) moves: usize,
    pub(super) converged_moves: usize,
    /// The median.
    pub(super) freeze_us: u64,
    pub(super) longest_freeze_us: u64,
    /// The longest time without a new job, in any of the moves.
    pub(super) longest_pause_us: u64,
    pub(super) slowest_produce_us: u64,
    /// Of a throttled point: the median freeze on a link that carries only B.
    pub(super) link_freeze_us: Option<u64>,
}

/// How one point is measured.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Setting {
    ratio: f64,
    bytes_per_s: u64,
    is_throttled: bool,
}

impl Setting {
    fn of(ratio: f64, pair: &Pair) -> Self {
        let steady_bytes_per_s = pair.client_bytes_per_s as f64 * STEADY_SHARE;
        let is_throttled = ratio * pair.bytes_per_s as f64 > steady_bytes_per_s;

        // All throttled points have one rate. It is well below B, so that it alone limits the copy.
        let throttle = (pair.bytes_per_s / 2).min((steady_bytes_per_s / RATIO_MAX) as u64);
        Self {
            ratio,
            bytes_per_s: match is_throttled {
                true => throttle.max(1),
                false => pair.bytes_per_s,
            },
            is_throttled,
        }
    }

    /// W. Even at a ratio of 0, each batch has a record, or the client would have no job to miss.
    fn write_bytes_per_s(self) -> u64 {
        let least = average_bytes_per_s(RECORD_BYTES as u64, BATCH_EVERY);
        least.max((self.ratio * self.bytes_per_s as f64) as u64)
    }
}

/// One move.
struct Sample {
    moved: MoveView,
    write_bytes_per_s: u64,
    longest_pause_us: u64,
    slowest_produce_us: u64,
}

pub(super) async fn measure(
    session: &Session<'_>,
    loan: &Loan,
    pair: &Pair,
) -> Result<Vec<FreezePoint>, RigError> {
    let mut points = RATIOS.map(|ratio| (Setting::of(ratio, pair), Vec::new()));

    for round in 1..=ROUNDS_MAX {
        let began = Instant::now();
        for (setting, samples) in &mut points {
            session.show(&format!("freeze at W/B {}, round {round}", setting.ratio));
            let limit = Some(setting.bytes_per_s).filter(|_| setting.is_throttled);
            loan.throttle(limit.unwrap_or(0)).await?;
            samples.push(one_move(session, pair, *setting).await?);
        }
        if began.elapsed() > session.time_left() {
            break;
        }
    }

    let summaries = points.map(|(setting, samples)| summarise(setting, &samples));
    Ok(summaries.into())
}

async fn one_move(
    session: &Session<'_>,
    pair: &Pair,
    setting: Setting,
) -> Result<Sample, RigError> {
    let room_bytes = session.budget.room_bytes;
    let copy_s = (session.budget.pair / COPY_TIME_SHARE).as_secs_f64();
    let size_bytes = ((setting.bytes_per_s as f64 * copy_s) as u64)
        .min(room_bytes / GROWTH_MAX)
        .max(SIZE_MIN_BYTES);

    let mut topic = session.topic_at(&pair.from).await?;
    topic.fill(size_bytes, Some(session.budget.pair)).await?;
    let writer = topic.write(setting.write_bytes_per_s(), Some(room_bytes - size_bytes));
    let half_s = size_bytes as f64 / 2.0 / setting.write_bytes_per_s() as f64;
    glommio::timer::sleep(WARM_UP.min(Duration::from_secs_f64(half_s))).await;

    topic.load.measure.set(true);
    let began = Instant::now();
    let earlier_bytes = topic.written_bytes();
    let ended = Cell::new(None);
    let moving = async {
        let expected_s = (size_bytes * GROWTH_MAX) as f64 / setting.bytes_per_s as f64;
        let expected = Duration::from_secs_f64(expected_s);
        let moved = session.move_to(&topic, &pair.to, expected).await?;
        ended.set(Some(Instant::now()));

        let written_bytes = topic.written_bytes() - earlier_bytes;
        Ok((moved, average_bytes_per_s(written_bytes, began.elapsed())))
    };
    let reading = reader::longest_pause(session.mover.servers.next(), topic.name(), &ended);
    let ((moved, write_bytes_per_s), pause) = futures::try_join!(moving, reading)?;

    topic.load.stop.set(true);
    writer.await;
    let slowest_produce_us = topic.load.produce_us.borrow().max();
    session.finish(topic).await?;

    Ok(Sample {
        moved,
        write_bytes_per_s,
        longest_pause_us: u64::try_from(pause.as_micros()).unwrap_or(u64::MAX),
        slowest_produce_us,
    })
}

fn summarise(setting: Setting, samples: &[Sample]) -> FreezePoint {
    let spread = |of: &dyn Fn(&Sample) -> u64| Spread::of(samples.iter().map(of));
    let freeze_us = spread(&|sample| sample.moved.freeze_us);
    let on_link_us = spread(&|sample| link_freeze_us(&sample.moved, setting.bytes_per_s));
    let reached =
        spread(&|sample| sample.write_bytes_per_s).p50 as f64 / setting.bytes_per_s as f64;
    let converged = samples.iter().filter(|sample| sample.moved.converged);

    FreezePoint {
        ratio: (reached * 100.0).round() / 100.0,
        wanted_ratio: setting.ratio,
        bytes_per_s: setting.bytes_per_s,
        throttled: setting.is_throttled,
        moves: samples.len(),
        converged_moves: converged.count(),
        freeze_us: freeze_us.p50,
        longest_freeze_us: freeze_us.max,
        longest_pause_us: spread(&|sample| sample.longest_pause_us).max,
        slowest_produce_us: spread(&|sample| sample.slowest_produce_us).max,
        link_freeze_us: setting.is_throttled.then_some(on_link_us.p50),
    }
}

/// The move's freeze, had its tail been copied at no more than this rate.
fn link_freeze_us(moved: &MoveView, bytes_per_s: u64) -> u64 {
    let tail_bytes = moved.tails.last().copied().unwrap_or(0);
    let tail_us = tail_bytes.saturating_mul(1_000_000) / bytes_per_s;
    moved.freeze_us + tail_us.saturating_sub(moved.split.drain_us)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(copy_mib_per_s: u64, client_mib_per_s: u64) -> [Setting; 6] {
        let pair = Pair {
            bytes_per_s: copy_mib_per_s << 20,
            client_bytes_per_s: client_mib_per_s << 20,
            ..Pair::default()
        };
        RATIOS.map(|ratio| Setting::of(ratio, &pair))
    }

    #[test]
    fn a_client_that_outruns_the_copy_needs_no_throttle() {
        for setting in settings(24, 300) {
            assert!(!setting.is_throttled && setting.bytes_per_s == 24 << 20);
        }
    }

    #[test]
    fn only_the_points_that_the_client_cannot_reach_are_throttled() {
        let throttled = settings(500, 400).map(|setting| setting.is_throttled);
        assert_eq!(throttled, [false, false, false, true, true, true]);
    }

    #[test]
    fn no_point_asks_for_more_than_the_client_can_write() {
        for setting in settings(5_000, 100) {
            assert!(setting.write_bytes_per_s() <= 70 << 20, "{setting:?}");
        }
    }

    #[test]
    fn a_link_takes_as_long_for_the_tail_as_its_rate_says() {
        let mut moved = MoveView::default();
        moved.tails = vec![8 << 20, 4 << 20];
        moved.freeze_us = 15_000;
        moved.split.drain_us = 10_000;
        assert_eq!(link_freeze_us(&moved, 16 << 20), 255_000);
    }
}
