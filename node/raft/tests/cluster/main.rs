//! Raft on real files.

#[path = "../../../../storage/tests/common/small_disk.rs"]
mod small_disk;
mod support;

mod cluster;
mod crash;
mod faults;
mod members;
mod wide_links;
