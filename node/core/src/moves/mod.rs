//! The move of a live partition: the owner's side ([`source`]), the target's side ([`target`]),
//! when to stop copying ([`convergence`]), the lease that fences a moving partition's owner
//! ([`lease`]) and how long that owner has been dead ([`owner_watch`]).
//!
//! Invariants: only the metadata ends a freeze; an unknown outcome is never treated as a refusal; no data on disk is
//! deleted based on possibly stale local metadata.

pub mod convergence;
pub mod lease;
pub mod owner_watch;
pub mod source;
pub mod steering;
pub mod tail;
pub mod target;

pub use crate::routing::Steer;
pub use convergence::CatchUpLimits;
pub use lease::MoveLease;
pub use owner_watch::OwnerWatch;
pub use source::{
    AckRefusal, AppendRefusal, SourceEffect, SourceInput, SourcePartition, SourceRefusal,
    StopReason,
};
pub use steering::Steering;
pub use target::{InstalledCopyAtStartup, MoveOutcome, TargetEffect, TargetInput, TargetMove};

#[cfg(test)]
mod explore;
