//! Partition moves with what holds their copies back.
//!
//! Invariants: what an older node does not send, or a newer one names differently, reads as `None`.
//! In JSON and OpenAPI these types are [`MoveView`] and [`MovesView`] with more fields, so they
//! keep those names there.

use super::{MoveView, MovesView, schemas};
pub use narad_core::moves::bottleneck::Bottleneck;
use narad_core::moves::bottleneck::CopyTimes;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::borrow::Borrow;
use std::ops::Deref;

/// The time that a move's copy has spent on each of its parts, in microseconds. Time with nothing
/// to copy is in none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct CopyTimesView {
    /// Time waiting for the throttle of either node.
    pub throttle_us: u64,
    /// Time waiting for reads at the move's source.
    pub source_disk_us: u64,
    /// Time waiting for bytes and answers on the network.
    pub link_us: u64,
    /// Time waiting for writes and syncs at the move's target.
    pub target_disk_us: u64,
    /// Time computing at either node, or waiting for a core.
    pub processor_us: u64,
    /// Time waiting for a source before release 0.15.0: for its throttle, its disk or the link.
    pub source_or_link_us: u64,
}

/// Converts between the two structs of times, which have the same fields.
macro_rules! convert_times {
    ($from:ty => $to:ty) => {
        impl From<$from> for $to {
            fn from(times: $from) -> Self {
                Self {
                    throttle_us: times.throttle_us,
                    source_disk_us: times.source_disk_us,
                    link_us: times.link_us,
                    target_disk_us: times.target_disk_us,
                    processor_us: times.processor_us,
                    source_or_link_us: times.source_or_link_us,
                }
            }
        }
    };
}
convert_times!(CopyTimes => CopyTimesView);
convert_times!(CopyTimesView => CopyTimes);

/// The progress of one partition's move between nodes, and what holds it back.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "MoveView")]
#[non_exhaustive]
pub struct FullMoveView {
    /// The move's progress.
    #[serde(flatten)]
    pub progress: MoveView,
    /// What took the most time: in the latest seconds of a running copy, or in all of a finished
    /// move's. It is `throttle`, `source_disk`, `link`, `target_disk`, `processor` or
    /// `source_or_link`; later releases may add more. There is none for a very short copy, or while
    /// a running move is not copying.
    #[serde(default, serialize_with = "to_name", deserialize_with = "from_name")]
    #[schemars(with = "Option<String>")]
    pub bottleneck: Option<Bottleneck>,
    /// Where the copy's time has gone since the move began. A target before release 0.15.0 does not
    /// measure it.
    #[serde(default)]
    pub copy_times: Option<CopyTimesView>,
    /// The time from the end of the freeze until the new owner had its leases, dedup ids and keys.
    /// Clients wait for at most this and the freeze. It is 0 until the owner is ready, and for a
    /// target before release 0.20.0.
    #[serde(default)]
    pub ready_us: u64,
    /// The bytes of the records that the new owner has read from its disk for those ids and keys.
    #[serde(default)]
    pub reread_bytes: u64,
    /// The partition, as `topic/index`, whose move has precedence at the target while this one
    /// waits for it. Otherwise it is empty.
    #[serde(default)]
    pub waits_for: String,
}

fn to_name<S: Serializer>(part: &Option<Bottleneck>, to: S) -> Result<S::Ok, S::Error> {
    part.map(Bottleneck::name).serialize(to)
}

fn from_name<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Bottleneck>, D::Error> {
    let name = Option::<String>::deserialize(from)?;
    Ok(name.as_deref().and_then(Bottleneck::from_name))
}

impl From<MoveView> for FullMoveView {
    fn from(progress: MoveView) -> Self {
        Self {
            progress,
            ..Self::default()
        }
    }
}

impl Deref for FullMoveView {
    type Target = MoveView;

    fn deref(&self) -> &MoveView {
        &self.progress
    }
}

impl Borrow<MoveView> for FullMoveView {
    fn borrow(&self) -> &MoveView {
        &self.progress
    }
}

/// The running and recently finished partition moves, and what holds them back.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "MovesView")]
#[non_exhaustive]
pub struct FullMovesView {
    /// The running moves. In JSON each also has `percent` and `eta_ms`, which are `null` while
    /// unknown.
    #[serde(serialize_with = "schemas::serialize_running_moves")]
    #[schemars(with = "Vec<schemas::RunningMove<FullMoveView>>")]
    pub moves: Vec<FullMoveView>,
    /// A bounded history of finished moves, latest last.
    pub finished: Vec<FullMoveView>,
}

impl FullMovesView {
    /// A list of these running and finished moves.
    pub const fn new(moves: Vec<FullMoveView>, finished: Vec<FullMoveView>) -> Self {
        Self { moves, finished }
    }
}

impl From<FullMovesView> for MovesView {
    fn from(full: FullMovesView) -> Self {
        let plain =
            |moves: Vec<FullMoveView>| moves.into_iter().map(|view| view.progress).collect();
        Self {
            moves: plain(full.moves),
            finished: plain(full.finished),
        }
    }
}
