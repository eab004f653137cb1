//! B, the bandwidth of a move without a throttle, from each node to the next.
//!
//! Links differ a thousandfold, so no one size suits them all. A small partition moves first, and
//! its speed tells how large the next ones must be to take a second or two.
//!
//! Invariants: one move runs at a time; B counts the whole move, with its syncs and its freeze.

use super::session::Session;
use crate::error::RigError;
use narad_core::moves::bottleneck::Bottleneck;
use narad_text::units::{average_bytes_per_s, format_size};
use narad_wire::view::CopyTimesView;
use serde::{Serialize, Serializer};
use std::time::{Duration, Instant};

/// Takes four seconds on the slowest link that keeps a cluster together.
const FIRST_BYTES: u64 = 4 << 20;
/// A small move underrates a long link, so it can take two more to reach the wanted size. The rest
/// are for a median.
const MOVES_MAX: usize = 6;
/// The filling of a partition and its move each aim at the pair's time divided by this.
const STEP_SHARE: u32 = 8;

/// One move between two nodes.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Pair {
    pub(super) from: String,
    pub(super) to: String,
    pub(super) bytes_per_s: u64,
    /// `None` if the copy was too short to tell.
    #[serde(serialize_with = "serialize_name")]
    pub(super) bottleneck: Option<Bottleneck>,
    pub(super) bytes: u64,
    pub(super) elapsed_ms: u64,
    pub(super) copy_times: Option<CopyTimesView>,
    /// How fast this program could write to the source.
    pub(super) client_bytes_per_s: u64,
}

fn serialize_name<S: Serializer>(part: &Option<Bottleneck>, to: S) -> Result<S::Ok, S::Error> {
    part.map(Bottleneck::name).serialize(to)
}

/// Measures pairs in which every node is once the source and once the target.
pub(super) async fn measure_ring(session: &Session<'_>) -> Result<Vec<Pair>, RigError> {
    let nodes = &session.mover.nodes;
    let mut pairs = Vec::new();
    for (from, to) in nodes.iter().zip(nodes.iter().cycle().skip(1)) {
        pairs.push(measure_pair(session, &from.id, &to.id).await?);
    }
    Ok(pairs)
}

pub(super) fn slowest(pairs: &[Pair]) -> &Pair {
    let slowest = pairs.iter().min_by_key(|pair| pair.bytes_per_s);
    slowest.expect("a ring has two pairs or more")
}

async fn measure_pair(session: &Session<'_>, from: &str, to: &str) -> Result<Pair, RigError> {
    let budget = session.budget;
    let step = budget.pair / STEP_SHARE;
    let began = Instant::now();

    let first = one_move(session, from, to, FIRST_BYTES, None).await?;
    let mut bytes_per_s = first.bytes_per_s;
    let mut moves = vec![first];
    while moves.len() < MOVES_MAX && began.elapsed() + 2 * step <= budget.pair {
        let copied_bytes = (bytes_per_s as f64 * step.as_secs_f64()) as u64;
        let bytes = copied_bytes.clamp(FIRST_BYTES, budget.room_bytes);

        let moved = one_move(session, from, to, bytes, Some(step)).await?;
        bytes_per_s = bytes_per_s.max(moved.bytes_per_s);
        moves.push(moved);
    }
    Ok(typical(moves))
}

/// The median of the large moves. The small ones spend much of their time on round trips.
fn typical(mut moves: Vec<Pair>) -> Pair {
    let largest_bytes = moves.iter().map(|moved| moved.bytes).max().unwrap_or(0);
    moves.retain(|moved| moved.bytes >= largest_bytes / 3);
    moves.sort_by_key(|moved| moved.bytes_per_s);
    moves.swap_remove(moves.len() / 2)
}

/// `step` is how long the filling may take, and how long the move is expected to.
async fn one_move(
    session: &Session<'_>,
    from: &str,
    to: &str,
    bytes: u64,
    step: Option<Duration>,
) -> Result<Pair, RigError> {
    session.show(&format!(
        "B from {from} to {to}, with up to {}",
        format_size(bytes)
    ));
    let mut topic = session.topic_at(from).await?;
    let filled_in = topic.fill(bytes, step).await?;

    let moved = session
        .move_to(&topic, to, step.unwrap_or_default())
        .await?;
    // Reading so much back could take minutes, if the target sends more slowly than it receives.
    topic.count_and_delete().await?;

    let elapsed = Duration::from_millis(moved.elapsed_ms);
    Ok(Pair {
        from: from.into(),
        to: to.into(),
        bytes_per_s: average_bytes_per_s(moved.bytes_done, elapsed).max(1),
        bottleneck: moved.bottleneck,
        bytes: moved.bytes_done,
        elapsed_ms: moved.elapsed_ms,
        copy_times: moved.copy_times,
        client_bytes_per_s: average_bytes_per_s(moved.bytes_done, filled_in),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_a_small_move_nor_one_that_was_disturbed_decides() {
        let moves = [(4, 100), (4, 110), (400, 200), (900, 560), (800, 550)];
        let moves = moves.map(|(bytes, bytes_per_s)| Pair {
            bytes,
            bytes_per_s,
            ..Pair::default()
        });
        assert_eq!(typical(moves.into()).bytes_per_s, 550);
    }
}
