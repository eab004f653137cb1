//! Calls to one particular node: trim, report and backup.

use super::handle::{Client, answer};
use crate::convert::text;
use crate::error::WireError;
use crate::runtime::Runtime;
use narad_schema::client_capnp::backup;
use std::time::Duration;

/// These calls take as long as the disk does. A node that dies ends them by its connection.
const DISK_WORK: Duration = Duration::from_secs(7 * 24 * 3_600);

/// A backup that a node has begun. Dropping it gives the backup up.
pub struct Backup(backup::Client);

/// What a node's backup holds.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub struct BackupView {
    /// Records of its partitions and ingress WALs.
    pub records: u64,
    /// Their bytes on the disk.
    pub bytes: u64,
    /// What the check of the copy has found.
    pub damaged: Vec<String>,
    /// Why the directory may not last; empty if it does.
    #[serde(default)]
    pub warning: String,
}

impl<R: Runtime> Client<R> {
    /// Deletes the acknowledged records of a topic on the node at `addr`; answers their number and bytes.
    ///
    /// # Errors
    /// [`WireError`]; doing it again is harmless.
    pub async fn trim_topic(&self, addr: &str, name: &str) -> Result<(u64, u64), WireError> {
        let mut request = self.pool().node(addr).await?.trim_topic_request();
        request.get().set_name(name);
        answer!(self, DISK_WORK, request, |r| Ok((
            r.get_records(),
            r.get_bytes()
        )))
    }

    /// What the node at `addr` adds to a bug report, as JSON.
    ///
    /// # Errors
    /// [`WireError`].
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

    /// Cuts, copies and verifies. For a cluster, every node must have begun first.
    ///
    /// # Errors
    /// [`WireError`]; that node keeps nothing of it then.
    pub async fn finish_backup(&self, backup: &Backup) -> Result<BackupView, WireError> {
        answer!(self, DISK_WORK, backup.0.finish_request(), |r| Ok(
            crate::read_fields!(r, BackupView; records, bytes, warning, damaged[])
        ))
    }
}
