//! Partition moves, with their progress and what holds their copies back.

pub use narad_core::moves::bottleneck::Bottleneck;
use narad_core::moves::bottleneck::CopyTimes;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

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
    /// Retired; always 0.
    pub source_or_link_us: u64,
}

impl From<CopyTimes> for CopyTimesView {
    fn from(times: CopyTimes) -> Self {
        Self {
            throttle_us: times.throttle_us,
            source_disk_us: times.source_disk_us,
            link_us: times.link_us,
            target_disk_us: times.target_disk_us,
            processor_us: times.processor_us,
            source_or_link_us: 0,
        }
    }
}

impl From<CopyTimesView> for CopyTimes {
    fn from(times: CopyTimesView) -> Self {
        Self {
            throttle_us: times.throttle_us,
            source_disk_us: times.source_disk_us,
            link_us: times.link_us,
            target_disk_us: times.target_disk_us,
            processor_us: times.processor_us,
        }
    }
}

/// The duration of each step of a move's freeze, in which appends are stopped, in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FreezeSplitView {
    /// Time waiting for appends in flight at the move's source.
    pub settle_us: u64,
    /// Time copying the rest of the log after appends stopped.
    pub drain_us: u64,
    /// Time writing and syncing the files that make the target's copy a complete log.
    pub persist_us: u64,
    /// Retired; always 0.
    pub install_us: u64,
    /// Time changing the partition's owner in the metadata, by compare-and-swap.
    pub flip_us: u64,
    /// Time from the ownership change until the new owner serves the partition.
    pub takeover_us: u64,
}

/// The progress of one partition's move between nodes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct MoveView {
    /// Topic name.
    pub topic: String,
    /// Partition index.
    pub partition: u32,
    /// The node that owned the partition when the move began.
    pub source: String,
    /// The node to which the partition moves.
    pub target: String,
    /// The move's id.
    pub move_id: u64,
    /// The move's phase: `waiting`, `open`, `catch_up`, `begin_handoff`, `freeze`, `finalize`,
    /// `install`, `flip` (the ownership change), `flip_unknown` (its response was lost, the
    /// metadata is being checked), `roll_back` (it was refused for good, the copy goes back into
    /// staging), `serve`, `done` or `failed`.
    pub phase: String,
    /// Bytes copied to the move's target so far.
    pub bytes_done: u64,
    /// Bytes that the move has yet to copy.
    pub bytes_left: u64,
    /// Copy bandwidth in bytes/s, of the latest seconds while the move catches up, and else of all
    /// its copying; 0: nothing was copied yet.
    pub bytes_per_s: u64,
    /// The rate at which the partition is written at the source, in bytes/s.
    pub write_bytes_per_s: u64,
    /// Number of catch-up copy passes so far.
    pub passes: u32,
    /// Whether the copy caught up to within the allowed lag before appends were stopped.
    pub converged: bool,
    /// Time since the move began, in ms.
    pub elapsed_ms: u64,
    /// How long appends were frozen, in microseconds; 0 until the freeze ends.
    pub freeze_us: u64,
    /// The duration of each step while the partition's appends were stopped.
    pub split: FreezeSplitView,
    /// The move's latest error; empty: none.
    pub last_error: String,
    /// Id of the metadata entry that lets the move stop the partition's appends; 0: none.
    pub handoff_id: u64,
    /// How the move ended: `flipped` (ownership changed), `promoted` (the source was dead, the copy
    /// took its place), `superseded` (by another move), `cancelled` (by an operator, the planner,
    /// or with its topic) or `no_room`; empty while it runs.
    pub outcome: String,
    /// Bytes left to copy after each catch-up pass.
    pub tails: Vec<u64>,
    /// Whether an operator requested the move.
    pub manual: bool,
    /// Microseconds since the move asked its source to stop appends; 0 unless they are stopped now.
    #[serde(default)]
    pub frozen_for_us: u64,
    /// Number of records lost to disk damage at the move's source; the others are moved.
    #[serde(default)]
    pub damaged_records: u64,
    /// The damaged segments and offsets, for people; empty: none.
    #[serde(default)]
    pub damage: String,
    /// What took the most time: in the latest seconds of a running copy, or in all of a finished
    /// move's. It is `throttle`, `source_disk`, `link`, `target_disk` or `processor`; later
    /// releases may add more. There is none for a very short copy, or while a running move is not
    /// copying.
    #[serde(default, serialize_with = "to_name", deserialize_with = "from_name")]
    #[schemars(with = "Option<String>")]
    pub bottleneck: Option<Bottleneck>,
    /// Where the copy's time has gone since the move began.
    #[serde(default)]
    pub copy_times: Option<CopyTimesView>,
    /// The time from the end of the freeze until the new owner had its leases, dedup ids and keys.
    /// Clients wait for at most this and the freeze. It is 0 until the owner is ready.
    #[serde(default)]
    pub ready_us: u64,
    /// The bytes of the records that the new owner has read from its disk for those ids and keys.
    #[serde(default)]
    pub reread_bytes: u64,
    /// The partition, as `topic/index`, whose move has precedence at the target while this one
    /// waits for it. Otherwise it is empty.
    #[serde(default)]
    pub waits_for: String,
    /// When the move ended, in ms since 1970 by its target's clock. It is 0 while the move runs,
    /// and from a target of 0.21.0.
    #[serde(default)]
    pub ended_at_ms: u64,
}

fn to_name<S: Serializer>(part: &Option<Bottleneck>, to: S) -> Result<S::Ok, S::Error> {
    part.map(Bottleneck::name).serialize(to)
}

fn from_name<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Bottleneck>, D::Error> {
    let name = Option::<String>::deserialize(from)?;
    Ok(name.as_deref().and_then(Bottleneck::from_name))
}

impl MoveView {
    /// Whether the move's target knows how many bytes there are to copy. Having all that it last
    /// heard of says nothing while it cannot ask the source, or cannot finish.
    fn sized(&self) -> bool {
        let is_held_up = matches!(&*self.phase, "waiting" | "open") || !self.last_error.is_empty();
        self.bytes_left > 0 || !is_held_up || !self.outcome.is_empty()
    }

    /// The bytes that the move has yet to copy; `None` until its target knows how much there is.
    pub fn known_bytes_left(&self) -> Option<u64> {
        self.sized().then_some(self.bytes_left)
    }

    /// Share of the bytes that are at the target, 0 to 100; an empty partition counts as copied.
    /// `None` while it is not known how much there is. A move that is held up never shows 100.
    pub fn percent(&self) -> Option<u8> {
        if self.bytes_left == 0 {
            return self.sized().then_some(100);
        }
        let all = u128::from(self.bytes_done) + u128::from(self.bytes_left);
        u8::try_from(u128::from(self.bytes_done) * 100 / all).ok()
    }

    /// Estimated time to the end of the copy, in ms; `None` unless the copy bandwidth exceeds the
    /// write rate.
    pub fn eta_ms(&self) -> Option<u64> {
        if self.bytes_left == 0 {
            return self.sized().then_some(0);
        }
        let net = self.bytes_per_s.checked_sub(self.write_bytes_per_s)?;
        if net == 0 {
            return None;
        }
        u64::try_from(u128::from(self.bytes_left) * 1_000 / u128::from(net)).ok()
    }
}

/// The running and recently finished partition moves.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct MovesView {
    /// The running moves. In JSON each also has `percent` and `eta_ms`, which are `null` while
    /// unknown.
    #[serde(serialize_with = "serialize_running_moves")]
    #[schemars(with = "Vec<RunningMove>")]
    pub moves: Vec<MoveView>,
    /// A bounded history of finished moves, in the order of their ends.
    pub finished: Vec<MoveView>,
}

impl MovesView {
    /// A list of these running and finished moves.
    pub const fn new(moves: Vec<MoveView>, finished: Vec<MoveView>) -> Self {
        Self { moves, finished }
    }
}

// The JSON of a move adds derived values, and the names that Narad's Go implementation uses.
#[derive(Serialize, JsonSchema)]
struct RunningMove<'a> {
    #[serde(flatten)]
    view: &'a MoveView,
    percent: Option<u8>,
    eta_ms: Option<u64>,
    from: &'a str,
    to: &'a str,
}

fn serialize_running_moves<S: Serializer>(moves: &[MoveView], to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(moves.iter().map(|view| RunningMove {
        view,
        percent: view.percent(),
        eta_ms: view.eta_ms(),
        from: &view.source,
        to: &view.target,
    }))
}
