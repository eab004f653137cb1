//! Redis and NATS as processes on loopback, each for one measurement.

use crate::rig::RigError;
use crate::rig::place::temp_dir_in;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const READY_WITHIN: Duration = Duration::from_secs(30);

#[derive(Clone, Copy)]
pub(super) enum Kind {
    Redis,
    Nats,
}

impl Kind {
    const fn program(self) -> &'static str {
        match self {
            Self::Redis => "redis-server",
            Self::Nats => "nats-server",
        }
    }

    /// The fastest settings that are as durable as it can be. The last flag takes the directory.
    const fn settings(self) -> &'static [&'static str] {
        match self {
            Self::Redis => &[
                "--appendonly",
                "yes",
                "--appendfsync",
                "always",
                "--save",
                "",
                "--auto-aof-rewrite-percentage",
                "0",
                "--bind",
                "127.0.0.1",
                "--dir",
            ],
            Self::Nats => &["--jetstream", "--addr", "127.0.0.1", "--store_dir"],
        }
    }

    fn failed(self, why: impl std::fmt::Display) -> RigError {
        RigError::Usage(format!(
            "{}: {why}; scripts/bench.sh --peers installs it",
            self.program()
        ))
    }

    /// Its version, and what its answer promises.
    pub(super) fn describe(self) -> Result<String, RigError> {
        let out = Command::new(self.program())
            .arg("--version")
            .output()
            .map_err(|error| self.failed(error))?;
        let out = String::from_utf8_lossy(&out.stdout);
        let version = out
            .split_whitespace()
            .find_map(|word| word.strip_prefix('v'))
            .unwrap_or("?")
            .trim_start_matches('=');
        Ok(match self {
            Self::Redis => format!("Redis {version} streams, synced (appendfsync always)"),
            Self::Nats => format!("NATS {version} JetStream, file storage, not synced"),
        })
    }
}

/// Ended and removed when dropped, so that its unwritten pages cost the next measurement nothing.
pub(super) struct Server {
    child: Child,
    pub(super) addr: String,
    _place: tempfile::TempDir,
}

impl Server {
    pub(super) fn start(kind: Kind, dir: &Path, port: u16) -> Result<Self, RigError> {
        let place = temp_dir_in(dir)?;
        let child = Command::new(kind.program())
            .args(kind.settings())
            .arg(place.path())
            .args(["--port", &port.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(|error| kind.failed(error))?;
        let mut server = Self {
            child,
            addr: format!("127.0.0.1:{port}"),
            _place: place,
        };
        let began = Instant::now();
        while began.elapsed() < READY_WITHIN {
            std::thread::sleep(Duration::from_millis(100));
            if let Some(status) = server.child.try_wait()? {
                return Err(kind.failed(status));
            }
            if std::net::TcpStream::connect(&server.addr).is_ok() {
                return Ok(server);
            }
        }
        Err(kind.failed("it does not listen"))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
