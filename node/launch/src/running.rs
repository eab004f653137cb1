//! The nodes that this process has started, so that any wait can notice that one has failed.
//!
//! A wait cannot tell which nodes it depends on: one founder is never ready if another has failed
//! to start. So every wait looks at all nodes. cargo-nextest gives each test a process of its own,
//! which makes them the nodes of one test. For plain `cargo test`, `.cargo/config.toml` runs one
//! test at a time.

use nix::sys::signal::Signal;
use std::io::{Error, Result};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

/// Enough for a panic's message and the events before it.
const LOG_TAIL_LINES: usize = 25;

static WATCHED: Mutex<Vec<Weak<Running>>> = Mutex::new(Vec::new());

/// Nodes are also ended while a test panics, so a poisoned lock is taken all the same.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A node's process.
#[derive(Debug)]
pub(crate) struct Running {
    child: Mutex<Child>,
    log_file: PathBuf,
}

impl Running {
    /// Has [`check_nodes`] look at the process for as long as the result is kept.
    pub(crate) fn watch(child: Child, log_file: &Path) -> Arc<Self> {
        let running = Arc::new(Self {
            child: Mutex::new(child),
            log_file: log_file.to_owned(),
        });

        let mut watched = lock(&WATCHED);
        watched.retain(|other| other.strong_count() > 0);
        watched.push(Arc::downgrade(&running));
        running
    }

    pub(crate) fn unwatch(&self) {
        lock(&WATCHED).retain(|other| !std::ptr::eq(other.as_ptr(), self));
    }

    pub(crate) fn child(&self) -> MutexGuard<'_, Child> {
        lock(&self.child)
    }

    pub(crate) fn exit_status(&self) -> Option<ExitStatus> {
        self.child().try_wait().ok()?
    }
}

/// The last lines of a node's log, under its path.
pub(crate) fn log_tail(log_file: &Path) -> String {
    let log = std::fs::read_to_string(log_file).unwrap_or_default();
    let lines: Vec<&str> = log.lines().collect();
    let tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n");
    format!("--- {}\n{tail}", log_file.display())
}

/// Fails if a node has exited without the test's doing, with the end of that node's log.
///
/// A node exits with 0 only when it is stopped or removed, and SIGKILL is how tests and failpoints
/// crash it. Any other end must be announced with [`Node::may_fail`](crate::Node::may_fail).
pub fn check_nodes() -> Result<()> {
    for running in lock(&WATCHED).iter().filter_map(Weak::upgrade) {
        if let Some(status) = running.exit_status()
            && !status.success()
            && status.signal() != Some(Signal::SIGKILL as i32)
        {
            let tail = log_tail(&running.log_file);
            return Err(Error::other(format!(
                "a node has failed ({status})\n{tail}"
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::{Cluster, wait_for};

    #[test]
    fn a_failed_node_ends_the_waits_for_others_unless_that_was_expected() {
        let dir = std::env::temp_dir().join(format!("narad-launch-{}", std::process::id()));
        let mut cluster = Cluster::try_new("narad", dir).unwrap();
        for (id, script) in [("n1", "exec sleep 600"), ("n2", "echo no disk; exit 3")] {
            cluster.add(id, &[]);
            cluster.node(id).starter = ["sh", "-c", script].map(String::from).into();
        }
        cluster.start_all();

        let error = cluster.node("n1").try_wait_ready().unwrap_err();
        assert!(error.to_string().ends_with("n2.log\nno disk"), "{error}");

        let wait_for_third_look = || {
            let mut looks = [None, None, Some(())].into_iter();
            wait_for("the third look", || looks.next()?);
        };
        assert!(std::panic::catch_unwind(wait_for_third_look).is_err());

        cluster.node("n2").may_fail();
        wait_for_third_look();
    }
}
