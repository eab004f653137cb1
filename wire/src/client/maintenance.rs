//! Maintenance calls to one specific node: trim a topic, collect a bug report, take a backup.

use super::handle::{Client, answer};
use crate::convert::text;
use crate::error::WireError;
use crate::runtime::Runtime;
use narad_schema::client_capnp::backup;
use std::time::Duration;

/// A practically unlimited timeout for calls that wait for disk work. If the node dies, the lost
/// connection ends the call.
const DISK_WORK: Duration = Duration::from_secs(7 * 24 * 3_600);

/// A backup in progress on a node. Dropping the handle aborts the backup.
pub struct Backup(backup::Client);

/// What a node's backup holds.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub struct BackupView {
    /// The number of records backed up from the node's partitions and ingress WALs.
    pub records: u64,
    /// The size of the backed-up records on disk, in bytes.
    pub bytes: u64,
    /// Damage that was found when the backup was verified.
    pub damaged: Vec<String>,
    /// A warning if the backup directory may not be persistent; otherwise empty.
    #[serde(default)]
    pub warning: String,
}

/// What a trim has done on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Trimmed {
    /// The number of deleted records.
    pub records: u64,
    /// Their bytes on disk.
    pub bytes: u64,
    /// Sentences for people on why records stay, and until when.
    pub kept: Vec<String>,
}

impl<R: Runtime> Client<R> {
    /// Deletes the acknowledged records of a topic on the node at `addr`.
    ///
    /// # Errors
    /// [`WireError`]; doing it again is harmless.
    pub async fn trim_topic(&self, addr: &str, name: &str) -> Result<Trimmed, WireError> {
        let mut request = self.pool().node(addr).await?.trim_topic_request();
        request.get().set_name(name);
        answer!(self, DISK_WORK, request, |r| Ok(
            crate::read_fields!(r, Trimmed; records, bytes, kept[])
        ))
    }

    /// Fetches the diagnostics of the node at `addr` for a bug report, as JSON.
    pub async fn report(&self, addr: &str) -> Result<String, WireError> {
        let request = self.pool().node(addr).await?.report_request();
        answer!(self, self.options().deadline, request, |r| text(
            r.get_json()?
        ))
    }

    /// Has the node at `addr` begin a backup below `dir` on its own machine.
    ///
    /// # Errors
    /// [`WireError`]; `busy` while a move runs.
    pub async fn begin_backup(&self, addr: &str, dir: &str) -> Result<Backup, WireError> {
        let mut request = self.pool().node(addr).await?.backup_request();
        request.get().set_dir(dir);
        answer!(self, DISK_WORK, request, |r| Ok(Backup(r.get_backup()?)))
    }

    /// Fixes which records of its partitions a node backs up. For a whole cluster, begin the backup
    /// on every node first.
    pub async fn cut_backup_logs(
        &self,
        backup: &Backup,
        is_whole_cluster: bool,
    ) -> Result<(), WireError> {
        let mut request = backup.0.cut_logs_request();
        request.get().set_whole_cluster(is_whole_cluster);
        answer!(self, DISK_WORK, request, |r| Ok(()))
    }

    /// Copies and verifies the data. For a cluster, call [`Self::cut_backup_logs`] on every node
    /// first, or the backup may lack records that were on their way between nodes.
    ///
    /// # Errors
    /// [`WireError`]; the node then discards the partial backup.
    pub async fn finish_backup(&self, backup: &Backup) -> Result<BackupView, WireError> {
        answer!(self, DISK_WORK, backup.0.finish_request(), |r| Ok(
            crate::read_fields!(r, BackupView; records, bytes, warning, damaged[])
        ))
    }
}
