//! What a node meets when it runs for months: leaks, long chores, the scrub, and deletions.

mod chores;
mod deletions;
mod leaks;
mod scrub;

use crate::support::Node;
use crate::{run, wait_appended};
use std::path::PathBuf;

/// The segments of all partitions of a node, in order.
pub(crate) fn segment_files(node: &Node) -> Vec<PathBuf> {
    let list = |dir: PathBuf| {
        dir.read_dir()
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };

    let mut files = Vec::from_iter(list(node.dir.join("partitions")).flat_map(list));
    files.retain(|file| file.extension().is_some_and(|ending| ending == "seg"));
    files.sort();
    files
}

/// Gives the empty topic `t` records that each take a segment of 1 MiB.
pub(crate) fn fill_segments(server: &str, count: usize) {
    for records in 1..=count {
        run(server, "produce t --count 1 --size 600KiB");
        wait_appended(server, records);
    }
}
