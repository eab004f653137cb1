//! What the tests of the command line share: nodes, and a terminal.

use crate::support::commands::{self, output};
use crate::support::{Cluster, started, wait_settled};
use std::fs::File;
use std::os::fd::FromRawFd;

/// Ready founders in a directory that is named after the calling test, and the first one's address.
pub(crate) fn founding(count: usize, more: &[&str]) -> (Cluster, String) {
    let name = std::thread::current().name().unwrap().replace("::", "-");
    let cluster = started(&name, count, more);
    let server = cluster.nodes[0].addr();
    (cluster, server)
}

/// Produces these lines from standard input, and waits until they are in their partitions.
pub(crate) fn produce(server: &str, topic: &str, lines: &str) {
    commands::produce(server, topic, &[lines.to_owned()]);
    wait_settled(server);
}

/// Runs a client command that must fail with this exit code; its standard error.
pub(crate) fn fails(server: &str, code: i32, args: &[&str]) -> String {
    let output = output(server, args);
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "narad {args:?}: {error}");
    assert!(
        output.stdout.is_empty(),
        "an error leaves standard output alone"
    );
    error
}

/// A window of so many rows and columns: what a person sees of it, and what a command writes to.
pub(crate) fn window(rows: u16, columns: u16) -> (File, File) {
    let size = nix::libc::winsize {
        ws_row: rows,
        ws_col: columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    let mut seen = -1;
    let mut inner = -1;
    // SAFETY: both descriptors are written before they are used, name and modes may be null.
    let made = unsafe {
        nix::libc::openpty(
            &raw mut seen,
            &raw mut inner,
            std::ptr::null_mut(),
            std::ptr::null(),
            &raw const size,
        )
    };
    assert_eq!(made, 0, "{}", std::io::Error::last_os_error());
    // SAFETY: the call has made both descriptors, and nobody else has them.
    unsafe { (File::from_raw_fd(seen), File::from_raw_fd(inner)) }
}
