//! Why a run has no figures. Every error ends the program with its text, which says what to do
//! next.

use narad_storage::{AppendError, StorageError};
use narad_wire::error::WireError;
use std::io;
use std::path::Path;

/// Why a run has no figures.
#[derive(Debug, thiserror::Error)]
pub enum RigError {
    /// The machine does not give what the run needs.
    #[error("cannot {what}: {error}; {advice}")]
    Cannot {
        /// What was tried.
        what: String,
        /// Why it failed.
        error: io::Error,
        /// What to do about it.
        advice: &'static str,
    },
    /// A node has no ports, has ended or does not answer.
    #[error(transparent)]
    Node(io::Error),
    /// The raw disk.
    #[error("the raw disk: {0}; --dir names another one")]
    Disk(#[from] io::Error),
    /// A log of this process.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// An append to such a log.
    #[error(transparent)]
    Append(#[from] AppendError),
    /// A call.
    #[error("{what}: {error}")]
    Call {
        /// What was tried.
        what: &'static str,
        /// Why it failed.
        error: WireError,
    },
    /// Options that do not fit, or a result that voids the run.
    #[error("{0}")]
    Failed(String),
    /// By a signal.
    #[error("stopped by a signal")]
    Stopped,
}

/// Names what was tried.
pub fn call<T>(what: &'static str, result: Result<T, WireError>) -> Result<T, RigError> {
    result.map_err(|error| RigError::Call { what, error })
}

/// Names what the machine was asked for, and what to do if it fails.
pub fn cannot(what: impl Into<String>, advice: &'static str) -> impl FnOnce(io::Error) -> RigError {
    let what = what.into();
    move |error| RigError::Cannot {
        what,
        error,
        advice,
    }
}

/// As [`cannot`], for a file or directory below `--dir`.
pub fn cannot_use(path: &Path) -> impl FnOnce(io::Error) -> RigError + use<> {
    cannot(
        format!("use {}", path.display()),
        "name another directory with --dir",
    )
}

/// The error for an answer that is not what its call was for.
pub fn wrong(what: impl ToString) -> WireError {
    WireError::Protocol {
        message: what.to_string(),
    }
}
