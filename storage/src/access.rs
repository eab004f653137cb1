//! Whether this process may use a file, and why not.
//!
//! What this file keeps true: a refusal names the file or directory that is in the way, the owner that it has and the
//! owner that it needs.

use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::unistd::{AccessFlags, Uid, User, faccessat, geteuid};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Fails unless this process may read and write `path`.
///
/// # Errors
/// The system's refusal.
pub fn check(path: &Path) -> io::Result<()> {
    let wanted = AccessFlags::R_OK | AccessFlags::W_OK;
    match faccessat(AT_FDCWD, path, wanted, AtFlags::empty()) {
        // Capabilities count only for the effective user. Old seccomp profiles forbid that question, so it comes second.
        Err(_) => Ok(faccessat(AT_FDCWD, path, wanted, AtFlags::AT_EACCESS)?),
        Ok(()) => Ok(()),
    }
}

/// What to append to the text of an error at `path`; empty unless access was refused.
#[must_use]
pub fn explain(path: &Path, error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::ReadOnlyFilesystem {
        return " (look at the mount and the kernel's log; under systemd name the directory in ReadWritePaths=)".into();
    }
    if error.kind() != io::ErrorKind::PermissionDenied {
        return String::new();
    }
    // Making, renaming and finding a file need its directory.
    let mut refused = path.ancestors().filter(|at| check(at).is_err());
    let Some((at, found)) = refused.find_map(|at| Some((at, at.metadata().ok()?))) else {
        return String::new();
    };
    let (owner, me) = (Uid::from_raw(found.uid()), geteuid());
    let cure = if owner == me {
        "its owner needs to read and write it: chmod u+rwX".to_owned()
    } else {
        format!(
            "{} needs the owner {}, who runs narad: chown",
            path.display(),
            user(me)
        )
    };
    let mode = found.mode() & 0o7777;
    format!(
        " ({} has the owner {} and mode {mode:04o}; {cure})",
        at.display(),
        user(owner)
    )
}

fn user(uid: Uid) -> String {
    match User::from_uid(uid) {
        Ok(Some(user)) => format!("{} [uid {uid}]", user.name),
        Ok(None) | Err(_) => format!("uid {uid}"),
    }
}
