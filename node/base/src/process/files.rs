//! How many files this process may open.
//!
//! Invariants: a node uses the hard limit on open files, up to a cap; a shell's low default does not decide how many
//! partitions a node serves.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Cap on the open-file limit. More is useless, and some systems allow a billion.
const MOST: u64 = 1 << 20;
/// The open-file limit assumed when it cannot be read.
const USUAL: u64 = 1_024;

/// The process's limit on open files.
pub fn open_file_limit() -> u64 {
    getrlimit(Resource::RLIMIT_NOFILE).map_or(USUAL, |(soft, _)| soft)
}

/// Whether a descriptor is in the top quarter of the limit, which is denied to clients so that logs and Raft can still
/// open files. The kernel assigns the lowest free number.
pub fn is_in_descriptor_reserve(descriptor: &impl std::os::fd::AsRawFd) -> bool {
    u64::try_from(descriptor.as_raw_fd()).is_ok_and(|number| number >= open_file_limit() / 4 * 3)
}

/// Raises the soft limit on open files to the hard limit, up to a cap.
pub fn raise_open_file_limit() {
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else {
        return;
    };
    let wanted = hard.min(MOST);
    if soft < wanted
        && let Err(error) = setrlimit(Resource::RLIMIT_NOFILE, wanted, hard)
    {
        tracing::warn!(%error, soft, hard, "the limit of open files stays as it is");
    }
}
