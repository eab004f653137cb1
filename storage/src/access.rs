//! Checks file permissions and explains a refusal.
//!
//! Invariants: an explanation names the file or directory that blocks access, its owner, and the
//! owner that it needs.

use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::unistd::{AccessFlags, Uid, User, faccessat, geteuid};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Fails unless this process may read and write `path`.
///
/// # Errors
/// The error of `faccessat`.
pub fn check(path: &Path) -> io::Result<()> {
    let wanted = AccessFlags::R_OK | AccessFlags::W_OK;
    match faccessat(AT_FDCWD, path, wanted, AtFlags::empty()) {
        // Capabilities count only with `AT_EACCESS`. Old seccomp profiles forbid that call, so it
        // is the fallback.
        Err(_) => Ok(faccessat(AT_FDCWD, path, wanted, AtFlags::AT_EACCESS)?),
        Ok(()) => Ok(()),
    }
}

/// A hint to append to the message of an error at `path`; empty unless access was refused.
pub fn explain(path: &Path, error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::ReadOnlyFilesystem {
        return " (look at the mount and the kernel's log; under systemd name the directory in ReadWritePaths=)".into();
    }
    if error.kind() != io::ErrorKind::PermissionDenied {
        return String::new();
    }

    // Creating, renaming and opening a file need access to its directories too.
    let mut refused = path.ancestors().filter(|ancestor| check(ancestor).is_err());
    let Some((ancestor, metadata)) =
        refused.find_map(|ancestor| Some((ancestor, ancestor.metadata().ok()?)))
    else {
        return String::new();
    };

    let owner = Uid::from_raw(metadata.uid());
    let process_user = geteuid();
    let remedy = if owner == process_user {
        "its owner needs to read and write it: chmod u+rwX".to_owned()
    } else {
        format!(
            "{} needs the owner {}, who runs narad: chown",
            path.display(),
            user(process_user)
        )
    };

    let mode = metadata.mode() & 0o7777;
    format!(
        " ({} has the owner {} and mode {mode:04o}; {remedy})",
        ancestor.display(),
        user(owner)
    )
}

fn user(uid: Uid) -> String {
    match User::from_uid(uid) {
        Ok(Some(user)) => format!("{} [uid {uid}]", user.name),
        Ok(None) | Err(_) => format!("uid {uid}"),
    }
}
