//! What a move knows of its copy session: how to ask for bytes, and how many there are.
//!
//! Invariants: these figures affect only speed and what operators see, never what is promoted.

use narad_core::manifest::SegmentState;
use narad_core::moves::{following, tail};
use narad_wire::convert::CopyManifest;

/// The session as the source last described it, and the link to that source.
#[derive(Clone, Copy, Default)]
pub(super) struct CopySession {
    pub(super) token: u64,
    pub(super) partition_bytes: u64,
    pub(super) write_bytes_per_s: u64,
    /// The shortest call to the source.
    pub(super) round_trip_us: Option<u64>,
}

/// How far a copy is behind its source, and how fast that grows.
#[derive(Clone, Copy)]
pub(super) struct Lag {
    pub(super) bytes: u64,
    write_bytes_per_s: u64,
    round_trip_us: u64,
}

impl CopySession {
    pub(super) fn described_by(self, copy: &CopyManifest) -> Self {
        Self {
            token: copy.bulk_token,
            partition_bytes: copy.manifest.total_bytes(),
            write_bytes_per_s: copy.write_bytes_per_s,
            ..self
        }
    }

    pub(super) fn lag_of(self, staged: &[SegmentState]) -> Lag {
        let lengths = staged.iter().map(|segment| segment.durable_len);
        let staged_bytes = lengths.fold(0, u64::saturating_add);
        Lag {
            bytes: self.partition_bytes.saturating_sub(staged_bytes),
            write_bytes_per_s: self.write_bytes_per_s,
            round_trip_us: self.round_trip_us.unwrap_or(0),
        }
    }
}

impl Lag {
    pub(super) fn stripe_bytes(self) -> u64 {
        following::stripe_bytes(self.bytes, self.write_bytes_per_s, self.round_trip_us)
    }

    pub(super) const fn is_one_stream_enough(self) -> bool {
        following::is_one_stream_enough(self.write_bytes_per_s, self.round_trip_us)
    }

    pub(super) const fn wants_tail_with_capture(self) -> bool {
        following::wants_tail_with_capture(self.bytes, self.write_bytes_per_s, self.round_trip_us)
    }

    pub(super) fn expected_tail_bytes(self) -> u64 {
        tail::estimate_handoff_tail_bytes(self.bytes, self.write_bytes_per_s)
    }
}
