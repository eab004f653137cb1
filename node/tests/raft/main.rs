//! Raft on real files.

#[path = "../raft_support/mod.rs"]
mod raft_support;
#[path = "../../../storage/tests/common/small_disk.rs"]
mod small_disk;

mod cluster;
mod crash;
mod faults;
mod members;
