//! Keeps a sole founder stopped after another cluster has called it as its member.
//!
//! A service manager starts a failed node again. That node would have a cluster of its own by then,
//! or would found one while the others are down. So the finding is kept in the data directory.

use super::restored::set_flag;
use super::{DataDirError, SECOND_CLUSTER, claim};
use crate::config::{BootstrapMode, Config};

/// Durably marks a directory that this process has locked.
///
/// # Errors
/// [`DataDirError`]; then the next start is not refused.
pub fn mark(config: &Config) -> Result<(), DataDirError> {
    set_flag(&config.data_dir, SECOND_CLUSTER, true)
}

/// Why a marked directory is refused, and what to do.
pub fn refusal(config: &Config) -> DataDirError {
    let path = config.data_dir.clone();
    let node = config.node_id.clone();

    if claim::is_free(&path) {
        DataDirError::MemberOnEmptyDisk { path, node }
    } else {
        DataDirError::SecondCluster { path, node }
    }
}

pub(super) fn is_marked(config: &Config) -> bool {
    config.data_dir.join(SECOND_CLUSTER).exists()
}

/// A marked node that has founded nothing may join, and its directory is then made anew.
pub(super) fn check_may_begin_anew(config: &Config) -> Result<(), DataDirError> {
    let is_joining = matches!(config.start, BootstrapMode::Join(_));
    if is_joining && claim::is_free(&config.data_dir) {
        return Ok(());
    }
    Err(refusal(config))
}
