//! Keeps the files of a data directory from other accounts: they hold records, and hashes of
//! passwords and tokens.

use nix::sys::stat::{Mode, umask};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Files and directories that this process makes from now on are closed to other accounts. The
/// group may still read them, if the operator opens the directory to it.
pub fn set_restrictive_umask() {
    let closed = Mode::S_IWGRP | Mode::S_IRWXO;
    umask(umask(closed) | closed);
}

/// Makes a directory and the missing ones above it, and syncs each new name. All accounts may enter
/// them until [`restrict_to_owner`] is called, because root may restore for the node's account, and
/// operators list their backups.
pub fn create_dirs_durably(dir: &Path) -> io::Result<()> {
    let dir = std::path::absolute(dir)?;
    let missing = dir.ancestors().take_while(|above| !above.exists()).count();
    fs::create_dir_all(&dir)?;
    for made in dir.ancestors().take(missing) {
        let mode = fs::metadata(made)?.permissions().mode();
        // Some network file systems do not support permission bits.
        let _ = fs::set_permissions(made, Permissions::from_mode(mode | 0o055));
    }
    let mut parents = dir.ancestors().skip(1).take(missing);
    parents.try_for_each(|parent| File::open(parent)?.sync_all())
}

/// Restricts a data directory to its owner if it is open to all accounts, as after `mkdir`. A mode
/// that admits only the group is the operator's choice, and stays.
pub fn restrict_to_owner(dir: &Path) {
    let Err(error) = close(dir) else {
        return;
    };
    // A mounted volume may belong to another account, so changing its mode may fail. The files in
    // it are the node's own.
    let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
    if !entries.all(|entry| entry.file_name() == "lost+found" || close(&entry.path()).is_ok()) {
        tracing::warn!(
            dir = %dir.display(), %error,
            "failed to make the data directory private, so other accounts may read it; run chmod \
             o-rwx on it"
        );
    }
}

fn close(path: &Path) -> io::Result<()> {
    let mode = fs::metadata(path)?.permissions().mode();
    if mode & 0o007 != 0 {
        fs::set_permissions(path, Permissions::from_mode(mode & !0o077))?;
    }
    Ok(())
}
