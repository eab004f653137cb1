//! How many files this process may open, and who gets them.
//!
//! Clients and logs share three quarters of the limit. The last quarter is a reserve: half of it
//! for logs that clients have crowded out, a quarter for new connections that may be members or
//! probes, and the rest for members, Raft and moves.
//!
//! Invariants: a node uses the hard limit on open files, up to a cap; a shell's low default does
//! not decide how many partitions a node serves.

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Cap on the open-file limit. More is useless, and some systems allow a billion.
const MOST: u64 = 1 << 20;
/// The open-file limit assumed when it cannot be read.
const USUAL: u64 = 1_024;

/// The connections that were accepted outside the reserve.
static CONNECTIONS: AtomicU64 = AtomicU64::new(0);

/// The process's limit on open files.
pub fn open_file_limit() -> u64 {
    getrlimit(Resource::RLIMIT_NOFILE).map_or(USUAL, |(soft, _)| soft)
}

/// How many descriptors clients and logs share.
pub(crate) fn shared_descriptors() -> u64 {
    open_file_limit() / 4 * 3
}

/// Whether a descriptor is in the reserve. The kernel assigns the lowest free number, so all others
/// were taken.
pub fn is_in_descriptor_reserve(descriptor: &impl std::os::fd::AsRawFd) -> bool {
    u64::try_from(descriptor.as_raw_fd()).is_ok_and(|number| number >= shared_descriptors())
}

/// How many connections may wait in the reserve until they are known to be members or probes.
pub(crate) fn unknown_in_reserve_max() -> u64 {
    open_file_limit() / 16
}

/// How many files the logs may keep open, however many connections there are.
pub fn log_files_assured() -> u64 {
    open_file_limit() / 8
}

/// How many files the logs may keep open now: what the connections leave, and half of the limit at
/// most.
pub fn log_files_max() -> u64 {
    let left = shared_descriptors().saturating_sub(CONNECTIONS.load(Relaxed));

    left.min(open_file_limit() / 2).max(log_files_assured())
}

/// Counts a connection against the descriptors that it shares with the logs, until it is dropped.
pub struct CountedConnection(());

impl CountedConnection {
    pub fn begin() -> Self {
        CONNECTIONS.fetch_add(1, Relaxed);
        Self(())
    }
}

impl Drop for CountedConnection {
    fn drop(&mut self) {
        CONNECTIONS.fetch_sub(1, Relaxed);
    }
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
        tracing::warn!(
            %error, soft, hard,
            "failed to raise the limit of open files; continuing with the current limit"
        );
    }
}
