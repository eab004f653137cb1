//! Moves a live partition from its owner, the *source*, to another node, the *target*.
//!
//! A partition is stored on one node only, and copying a large log can take hours. The source
//! therefore keeps serving while the target copies the log into a *staging* directory. The source
//! stops appending only for the *tail*, the bytes that the target still lacks at the end.
//!
//! ```text
//!  target                          metadata (Raft)                 source
//!                                  SetTarget --------------------> appends need a write lease
//!  open a copy session ------------------------------------------> retention is suspended
//!  copy in passes <----------------------------------------------- keeps appending
//!  propose ----------------------> BeginHandoff -----------------> may now be frozen
//!  rename the copy into place
//!  request the freeze -------------------------------------------> stops appending
//!  copy the tail <------------------------------------------------ sends the capture
//!  verify and sync the copy
//!  propose ----------------------> CompleteMove -----------------> stops serving
//!  serve
//! ```
//!
//! # Terms
//!
//! * A *manifest* describes a log: the length and digest of each segment, the high-watermark and
//!   the consumers' progress. The *capture* is the manifest of the frozen source.
//! * A *handoff* is one attempt at the cutover, recorded in the metadata. A move may need several.
//! * The *flip* is the Raft command that makes the target the owner: `CompleteMove`, or
//!   `ForcePromote` in a *forced promotion*, when the source has been dead for a long time.
//! * A *barrier* is a linearizable read of the metadata.
//! * A *copy session* lets the target read the source's log, and suspends retention there.
//! * An *epoch* numbers one period of ownership. Each change of owner begins a new epoch.
//! * A node's *death count* says how often it has been marked dead, and so identifies one outage.
//! * The target *follows* the source when the source streams new bytes as they become durable.
//! * To *salvage* a copy is to send the records that may exist only there to the current owner.
//!
//! # Failures
//!
//! Either node can crash or be cut off at any step, and any response can be lost. Three rules keep
//! that from creating two owners or destroying the only copy:
//!
//! 1. Only the metadata ends a freeze. A source that resumed after a timeout could confirm records
//!    while a delayed flip gives the partition to a copy that lacks them.
//! 2. An unknown outcome is never treated as a refusal. A flip whose response was lost may have
//!    committed, and the target would then roll back the copy that it owns.
//! 3. A copy is never deleted on the evidence of local metadata alone. A lagging node may not know
//!    yet that it has become the owner.
//!
//! The two sides are the state machines [`source`] and [`target`]. [`convergence`] decides when to
//! freeze, [`lease`] stops a source that is cut off, and [`owner_watch`] times the source's death.
//! These modules do no I/O, so the simulator can run them. Its mutation tests disable each of the
//! three rules and expect a checker to fail. `node/docs/internals/move-protocol.md` describes the
//! whole protocol.

pub mod attribution;
pub mod bottleneck;
pub mod convergence;
pub mod following;
pub mod lease;
pub mod owner_watch;
pub mod precedence;
pub mod recent_rate;
pub mod source;
pub mod steering;
pub mod tail;
pub mod target;

pub use crate::routing::Steer;
pub use convergence::CatchUpLimits;
pub use lease::MoveWriteLease;
pub use owner_watch::DeadOwnerTimer;
pub use source::{
    AppendConfirmRefusal, AppendRefusal, MoveSourceEffect, MoveSourceInput, MoveSourceMachine,
    OwnershipEndReason, SourceRefusal,
};
pub use steering::WriteSteering;
pub use target::{
    InboundMoveEffect, InboundMoveInput, InboundMoveMachine, InstalledCopyAtStartup, MoveOutcome,
};
