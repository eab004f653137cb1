//! The peers as processes on loopback, each for one measurement.

use crate::cpu::Cpu;
use crate::error::RigError;
use crate::node::cannot_start;
use crate::rig::place::{program, temp_dir_in};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const READY_WITHIN: Duration = Duration::from_secs(60);
/// Debian's `rabbitmq-server` on the path starts the system's own broker, as its user.
const DEBIANS_RABBITMQ: &str = "/usr/lib/rabbitmq/bin/rabbitmq-server";

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Fsync {
    /// Before each answer.
    Always,
    /// Once a second, in the background, as most installations run.
    EverySec,
}

impl Fsync {
    const fn setting(self) -> &'static str {
        match self {
            Self::Always => "always",
            Self::EverySec => "everysec",
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Kind {
    Redis(Fsync),
    Nats,
    Beanstalkd,
    RabbitMq,
}

impl Kind {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Redis(Fsync::Always) => "Redis",
            Self::Redis(Fsync::EverySec) => "Redis everysec",
            Self::Nats => "NATS",
            Self::Beanstalkd => "beanstalkd",
            Self::RabbitMq => "RabbitMQ",
        }
    }

    /// Whether it answers a produce only when the record is on the disk.
    pub(super) const fn is_synced(self) -> bool {
        !matches!(self, Self::Redis(Fsync::EverySec) | Self::Nats)
    }

    const fn program(self) -> &'static str {
        match self {
            Self::Redis(_) => "redis-server",
            Self::Nats => "nats-server",
            Self::Beanstalkd => "beanstalkd",
            Self::RabbitMq => "rabbitmq-server",
        }
    }

    /// The fastest settings for what it promises. RabbitMQ takes the next two ports too.
    fn commands(self, dir: &Path, port: u16) -> Vec<Command> {
        let mut command = Command::new(self.program());
        let text = port.to_string();
        match self {
            Self::Redis(fsync) => command
                .args(["--appendonly", "yes", "--appendfsync", fsync.setting()])
                .args(["--save", ""])
                .args(["--auto-aof-rewrite-percentage", "0"])
                .args(["--bind", "127.0.0.1", "--port", &text, "--dir"]),
            Self::Nats => command.args([
                "--jetstream",
                "--addr",
                "127.0.0.1",
                "--port",
                &text,
                "--store_dir",
            ]),
            Self::Beanstalkd => command.args(["-f0", "-l", "127.0.0.1", "-p", &text, "-b"]),
            Self::RabbitMq => return rabbitmq(dir, port),
        }
        .arg(dir);
        vec![command]
    }

    fn failed(self, why: impl std::fmt::Display) -> RigError {
        RigError::Failed(format!(
            "{}: {why}; scripts/bench.sh --peers installs it",
            self.program()
        ))
    }

    pub(super) fn version(self, dir: &Path, port: u16) -> Result<String, RigError> {
        let printed = |flag| Ok(Command::new(self.program()).arg(flag).output()?.stdout);
        let out = match self {
            Self::Redis(_) | Self::Nats => printed("--version"),
            Self::Beanstalkd => printed("-v"),
            // `rabbitmqctl version` would leave a port mapper behind, which listens on every
            // address.
            Self::RabbitMq => greeted_version(&Server::start(self, dir, port)?.addr),
        };
        let out = out.map_err(|error| self.failed(error))?;
        version_in(&out).ok_or_else(|| self.failed("it names no version"))
    }

    /// Its name with this version, and what its answer promises.
    pub(super) fn describe(self, version: &str) -> String {
        match self {
            Self::Redis(Fsync::Always) => {
                format!("Redis {version} streams, synced (appendfsync always)")
            }
            Self::Redis(Fsync::EverySec) => {
                format!("Redis {version} streams, not synced (appendfsync everysec)")
            }
            Self::Nats => format!("NATS {version} JetStream, file storage, not synced"),
            Self::Beanstalkd => format!("beanstalkd {version}, synced (-f0)"),
            Self::RabbitMq => {
                format!("RabbitMQ {version}, a quorum queue of one member, synced before a confirm")
            }
        }
    }
}

/// The first word that begins with a number, after a `v` or `v=`.
fn version_in(printed: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(printed);
    let mut words = text
        .split_whitespace()
        .map(|word| word.trim_start_matches(['v', '=']));
    let version = words.find(|word| word.starts_with(|c: char| c.is_ascii_digit()));
    version.map(str::to_owned)
}

/// The version of a narad program, which need not be this benchmark's.
pub(super) fn narad_version(named: Option<&PathBuf>) -> Result<String, RigError> {
    let program = program(named);
    let printed = Command::new(&program).arg("--version").output();
    let version = printed.and_then(|out| {
        version_in(&out.stdout).ok_or_else(|| std::io::Error::other("it names no version"))
    });
    version.map_err(cannot_start(&program))
}

/// The version that RabbitMQ names in its greeting.
fn greeted_version(addr: &str) -> std::io::Result<Vec<u8>> {
    const FIELD: &[u8] = b"\x07versionS\0\0\0";
    let mut stream = TcpStream::connect(addr)?;
    let mut greeting = [0; 4_096];
    stream.set_read_timeout(Some(READY_WITHIN))?;
    stream.write_all(b"AMQP\0\0\x09\x01")?;
    let length = stream.read(&mut greeting)?;
    let mut rests = (0..length).map(|at| &greeting[at..length]);
    let version = rests.find_map(|rest| {
        let (length, text) = rest.strip_prefix(FIELD)?.split_first()?;
        text.get(..usize::from(*length))
    });
    Ok(version.unwrap_or_default().into())
}

/// The first on the path.
fn rabbitmq_program() -> String {
    let name = Kind::RabbitMq.program();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).find(|dir| dir.join(name).exists());
    match found {
        Some(dir) if !dir.ends_with("sbin") => name.into(),
        _ => DEBIANS_RABBITMQ.into(),
    }
}

/// Erlang's port mapper and the broker, apart from any that the machine runs.
fn rabbitmq(dir: &Path, port: u16) -> Vec<Command> {
    let mut all = ["epmd".into(), rabbitmq_program()].map(Command::new);
    for command in &mut all {
        command
            .envs(["HOME", "RABBITMQ_MNESIA_BASE", "RABBITMQ_LOG_BASE"].map(|name| (name, dir)))
            .envs(
                [
                    "RABBITMQ_CONF_ENV_FILE",
                    "RABBITMQ_CONFIG_FILE",
                    "RABBITMQ_ADVANCED_CONFIG_FILE",
                    "RABBITMQ_ENABLED_PLUGINS_FILE",
                ]
                .map(|name| (name, dir.join(name))),
            )
            .envs(["RABBITMQ_NODE_IP_ADDRESS", "ERL_EPMD_ADDRESS"].map(|name| (name, "127.0.0.1")))
            .env("RABBITMQ_NODENAME", "bench@localhost")
            .env(
                "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS",
                "-kernel inet_dist_use_interface {127,0,0,1}",
            )
            .env("RABBITMQ_NODE_PORT", port.to_string())
            .env("RABBITMQ_DIST_PORT", (port + 1).to_string())
            .env("ERL_EPMD_PORT", (port + 2).to_string());
    }
    all.into()
}

/// Ended and removed when dropped, so that its unwritten pages cost the next measurement nothing.
pub(super) struct Server {
    /// Each leads a process group.
    children: Vec<Child>,
    pub(super) addr: String,
    place: tempfile::TempDir,
}

impl Server {
    /// Its processor time. RabbitMQ's is not known, since a script starts it.
    pub(super) fn cpu(&self) -> Cpu {
        match &self.children[..] {
            [only] => Cpu::of(vec![only.id()]),
            _ => Cpu::default(),
        }
    }

    pub(super) fn start(kind: Kind, dir: &Path, port: u16) -> Result<Self, RigError> {
        let mut server = Self {
            children: Vec::new(),
            addr: format!("127.0.0.1:{port}"),
            place: temp_dir_in(dir)?,
        };
        for mut command in kind.commands(server.place.path(), port) {
            let quiet = command
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            let child = quiet.process_group(0).spawn();
            server
                .children
                .push(child.map_err(|error| kind.failed(error))?);
        }

        let began = Instant::now();
        while began.elapsed() < READY_WITHIN {
            std::thread::sleep(Duration::from_millis(100));
            for child in &mut server.children {
                if let Some(status) = child.try_wait()? {
                    return Err(kind.failed(status));
                }
            }
            if TcpStream::connect(&server.addr).is_ok() {
                return Ok(server);
            }
        }
        Err(kind.failed("it does not listen"))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        for child in self.children.iter_mut().rev() {
            let _ = killpg(Pid::from_raw(child.id().cast_signed()), Signal::SIGKILL);
            let _ = child.wait();
        }
        // A script's children end a moment after it, and the next server needs the port.
        let began = Instant::now();
        while TcpStream::connect(&self.addr).is_ok() && began.elapsed() < READY_WITHIN {
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
