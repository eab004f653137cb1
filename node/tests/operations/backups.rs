//! Backups, restores, and a child as a replica.

mod busy;
mod copy_warnings;
mod nightly;
mod replica;
mod restore;
pub(crate) mod restore_drills;
mod steps;
mod taking;
mod unchanged;
