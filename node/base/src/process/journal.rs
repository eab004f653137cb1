//! Gives log lines their syslog priority if standard error leads to systemd's journal.

use std::io::{self, Write};
use std::sync::LazyLock;
use tracing::Level;

/// A child process inherits the variable even if its output is redirected, so the variable names
/// the journal's stream by device and inode.
static IS_JOURNAL: LazyLock<bool> = LazyLock::new(|| {
    let stream = nix::sys::stat::fstat(io::stderr());
    let own = stream.map(|stream| format!("{}:{}", stream.st_dev, stream.st_ino));

    own.is_ok_and(|own| std::env::var("JOURNAL_STREAM") == Ok(own))
});

/// Writes whole lines. The journal makes an entry of each, so each gets the priority.
pub(super) fn write_to_stderr(level: Level, lines: &str) -> io::Result<()> {
    if !*IS_JOURNAL {
        return io::stderr().write_all(lines.as_bytes());
    }

    let priority = match level {
        Level::ERROR => 3,
        Level::WARN => 4,
        Level::INFO => 6,
        _ => 7,
    };
    let prefixed = lines.lines().map(|line| format!("<{priority}>{line}\n"));
    io::stderr().write_all(String::from_iter(prefixed).as_bytes())
}
