//! A client's process, which has a producer and a worker in one of the languages.
//!
//! For each number on its input it produces a job with that value, without waiting for earlier
//! ones. Its producer is only made for the first. It prints `confirmed N` or `failed N`, and its
//! worker `started N PARTITION`. It ends with its input. So the pace and the clock are here, and
//! the same for all languages. Besides the usual `NARAD_` variables it gets:
//!
//! * `TOPIC`, and `ROUTE` as on the command line.
//! * `WORKLOAD`. With `ids` a job has an automatic id, and otherwise its number as the key. With
//!   `first` there is no worker. Nor is there with `flood`, where `PRODUCERS` take turns with jobs
//!   of `JOB_BYTES` without keys, and wait `CALL_MS` for an attempt.
//! * The worker's `SLOTS`, the `LEASE_MS` that it asks for, and the `JOB_MS` that a job takes.

use super::cases::{Hosts, Route};
use super::testbed::{DIRECT_HOST, Testbed, USER, forget_user_settings};
use super::workloads::{Language, Workload};
use super::{OutageArgs, name};
use crate::error::{RigError, cannot};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// Jobs take no time, so a healthy worker always has a free slot.
const SLOTS: u32 = 8;
/// A topic's default.
const LEASE_MS: u32 = 30_000;
/// Just below a call's deadline, so that one extension which waits for the victim costs the lease.
const BUSY_LEASE_MS: u32 = 9_000;
const BUSY_JOB_MS: u32 = 10_000;
/// The most that a worker can have. They hold all running jobs at the highest `--rate`.
const BUSY_SLOTS: u32 = 10_000;

/// Which program a process runs, and whom it calls.
pub(super) struct Setup<'a> {
    pub(super) args: &'a OutageArgs,
    pub(super) testbed: &'a Testbed,
    pub(super) hosts: Hosts,
    pub(super) route: Route,
    pub(super) language: Language,
    pub(super) topic: &'a str,
}

pub(super) fn client_program(args: &OutageArgs, language: Language) -> io::Result<Command> {
    let beside_own = std::env::current_exe()?.with_file_name("../outage");
    let packages = args.packages.as_ref().unwrap_or(&beside_own);

    let mut command;
    match language {
        Language::Rust => {
            // Unlike this program's path, the link outlasts a build during the run.
            command = Command::new("/proc/self/exe");
            command.arg("outage-client");
        }
        Language::Python => {
            command = Command::new(packages.join("python/bin/python"));
            command.args(["-I", "-c", include_str!("../../outage/client.py")]);
        }
        Language::Nodejs => {
            command = Command::new("node");
            command.current_dir(packages.join("project"));
            command.args(["--input-type=module", "-e"]);
            command.arg(include_str!("../../outage/client.mjs"));
        }
    }
    Ok(command)
}

impl Setup<'_> {
    fn servers(&self) -> String {
        let nodes = &self.testbed.cluster.nodes;
        let hosts = self.hosts;
        match (self.route, self.language) {
            (Route::Direct, _) => [hosts.victim, hosts.healthy, hosts.third]
                .map(|host| nodes[host].addr())
                .join(","),
            // Given a URL, it does not look for the other nodes.
            (Route::Proxy, Language::Nodejs) => {
                let scheme = if self.args.tls { "https" } else { "http" };
                format!("{scheme}://{}", nodes[hosts.healthy].http_addr())
            }
            (Route::Proxy, _) => nodes[hosts.healthy].addr(),
        }
    }

    fn command(&self, workload: Workload) -> io::Result<Command> {
        let mut command = client_program(self.args, self.language)?;
        forget_user_settings(&mut command, &self.testbed.cluster.dir);
        command.env("NARAD_SERVER", self.servers());
        if let Some(dir) = &self.testbed.certs_dir {
            command.env("NARAD_CERTS_DIR", dir).env("NARAD_USER", USER);
        }

        let (slots, lease_ms, job_ms) = match workload {
            Workload::Busy => (BUSY_SLOTS, BUSY_LEASE_MS, BUSY_JOB_MS),
            _ => (SLOTS, LEASE_MS, 0),
        };
        command.env("TOPIC", self.topic);
        command.env("ROUTE", name(&self.route));
        command.env("WORKLOAD", name(&workload));
        command.env("SLOTS", slots.to_string());
        command.env("LEASE_MS", lease_ms.to_string());
        command.env("JOB_MS", job_ms.to_string());
        Ok(command)
    }
}

pub(super) struct Process {
    label: String,
    child: Child,
    log_file: PathBuf,
}

impl Process {
    /// `note` gets each line of its output, and returns nothing for one that is not about a job.
    pub(super) fn start(
        setup: &Setup<'_>,
        workload: Workload,
        note: impl Fn(&str) -> Option<()> + Send + 'static,
    ) -> Result<Self, RigError> {
        let testbed = setup.testbed;
        let label = match workload {
            Workload::First => format!("{}-producer", setup.topic),
            _ => setup.topic.to_owned(),
        };
        let spawn = |command: &mut Command| match setup.route {
            Route::Proxy => command.spawn(),
            Route::Direct => testbed.network.on_host(DIRECT_HOST, || command.spawn()),
        };
        Self::spawn(
            label,
            &testbed.cluster.dir,
            setup.command(workload)?,
            spawn,
            note,
        )
    }

    /// As [`Self::start`], for a command that has all its variables.
    pub(super) fn spawn(
        label: String,
        log_dir: &Path,
        mut command: Command,
        spawn: impl FnOnce(&mut Command) -> io::Result<Child>,
        note: impl Fn(&str) -> Option<()> + Send + 'static,
    ) -> Result<Self, RigError> {
        let log_file = log_dir.join(format!("{label}.log"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        command.stderr(File::create(&log_file)?).process_group(0);

        let mut child = spawn(&mut command).map_err(cannot(
            format!("start the {label} client"),
            "scripts/bench.sh --only outage installs it",
        ))?;

        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        let speaker = label.clone();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if note(&line).is_none() {
                    eprintln!("outage: the {speaker} client says: {line}");
                }
            }
        });
        Ok(Self {
            label,
            child,
            log_file,
        })
    }

    pub(super) fn produce(&self, number: usize) {
        // A client that has ended is reported by `check`, with its last words.
        let mut input = self.child.stdin.as_ref().expect("it is piped");
        let _ = input.write_all(format!("{number}\n").as_bytes());
    }

    /// Fails if it has ended, so that its jobs do not count as lost by the nodes.
    pub(super) fn check(&mut self) -> Result<(), RigError> {
        if matches!(self.child.try_wait(), Ok(None)) {
            return Ok(());
        }

        let log = std::fs::read_to_string(&self.log_file)?;
        let why = format!("the {} client has ended: {log}", self.label);
        Err(RigError::Failed(why))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
