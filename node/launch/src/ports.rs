//! Loopback ports that no other test, benchmark or script gets.

use std::io;
use std::process::Command;

/// The first of four neighbouring loopback ports that are this process's until it ends.
pub fn claim() -> io::Result<u16> {
    let told = Command::new("bash")
        .args([
            "-c",
            include_str!("../../../scripts/lib/ports.sh"),
            "ports.sh",
        ])
        .arg(format!("/proc/{}", std::process::id()))
        .output()?;
    let port = String::from_utf8_lossy(&told.stdout).trim().parse();
    port.map_err(|_| io::Error::other(String::from_utf8_lossy(&told.stderr)))
}
