//! The bounds on names that a request should not have carried.

/// Most ignored names in a response header. Proxies allow some 4 KiB for all headers.
pub(super) const IGNORED_NAMES_TOLD_MAX: usize = 16;
/// Longest ignored name in that header or the log, after escaping. Real options are shorter.
pub(super) const IGNORED_NAME_MAX_BYTES: usize = 64;
/// Most ignored names that are logged for one route, since a cache buster may be a new name in
/// every request.
pub(super) const IGNORED_NAMES_LOGGED_MAX: usize = 32;
