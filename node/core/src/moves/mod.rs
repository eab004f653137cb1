//! The move of a live partition: the owner's side ([`source`]), the target's side ([`target`]),
//! when to stop copying ([`convergence`]), the lease that fences a moving partition's owner
//! ([`lease`]) and how long that owner has been dead ([`owner_watch`]).
//!
//! Invariants: only the metadata ends a freeze; an unknown outcome is never treated as a refusal;
//! no data on disk is deleted based on possibly stale local metadata.

pub mod attribution;
pub mod bottleneck;
pub mod convergence;
pub mod following;
pub mod lease;
pub mod owner_watch;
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
