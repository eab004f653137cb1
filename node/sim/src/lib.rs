//! Deterministic simulator and model checks of Narad: the real decision code of `narad-core` in a
//! world of modelled disks, networks and clocks.
//!
//! [`world`] is a whole cluster, in which the properties of a move, P1 to P10, are checked. Smaller
//! models each try every order of events for one feature. Together they check the promises about
//! jobs (J1 to J19, except J7, which needs real files) and about lost or restored disks (K1 to K4).
//! `node/docs/internals/testing.md` lists the promises, and [`mutation`] has the rules that are
//! switched off to show that the checks can fail.
//!
//! Invariants: no randomness, clock or thread decides anything inside the world; a run is a setup
//! and a list of actions.

pub mod action;
pub mod backups;
pub mod bound;
pub mod bytes;
pub mod check;
pub mod compacting;
pub mod dedup;
pub mod deleting;
pub mod delivery;
pub mod detours;
pub mod disk;
pub mod drill;
pub mod due;
pub mod explore;
pub mod fairness;
pub mod first_node;
pub mod forgetting;
pub mod hash;
pub mod jobs;
mod keyed;
pub mod labs;
pub mod limits;
pub mod models;
pub mod mutation;
pub mod namesakes;
pub mod ordered;
pub mod orders;
mod partition;
pub mod placing;
pub mod play;
pub mod precedence;
pub mod purging_keys;
pub mod rate;
pub mod replacing;
pub mod report;
pub mod retaining;
pub mod rewinding;
pub mod rng;
pub mod salvaging;
pub mod scenarios;
pub mod scheduling;
pub mod search;
pub mod senders;
pub mod setup;
pub mod shared;
pub mod stalling;
pub mod streams;
pub mod takeover;
pub mod turns;
pub mod until_done;
pub mod verdicts;
pub mod voters;
pub mod waking;
pub mod walk;
pub mod world;

// A search copies and drops small collections at every step, which the node's allocator does faster
// than the system's.
#[global_allocator]
static ALLOCATOR: narad_storage::memory::Allocator = narad_storage::memory::Allocator;
