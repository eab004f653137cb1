//! Backups, restores, and a child as a replica.

mod copy_warnings;
mod replica;
mod restore;
pub(crate) mod restore_drills;
mod taking;
