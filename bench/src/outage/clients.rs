//! The clients: a process for each language, with a producer and a worker.
//!
//! A client gets `TOPIC`, `SLOTS` and the usual `NARAD_` variables. For each number on its input it
//! produces a job with that key and value, without waiting for earlier ones. It prints
//! `confirmed N` or `failed N`, and its worker `started N PARTITION`. It ends with its input. So
//! the pace and the clock are here, and the same for all languages.

use super::tally::Job;
use super::testbed::{Testbed, USER, forget_user_settings};
use super::{OutageArgs, PARTITIONS, name};
use crate::error::{RigError, cannot};
use narad_core::routing::partition_for_key;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

/// Jobs take no time, so a healthy worker always has a free slot.
const SLOTS: usize = 8;
/// The numbers from which a job takes its key. Among so many, every partition has one.
const KEYS_PER_JOB: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Language {
    Rust,
    Python,
    Nodejs,
}

impl Language {
    fn command(self, args: &OutageArgs, testbed: &Testbed, host: usize) -> io::Result<Command> {
        let own = std::env::current_exe()?;
        let packages = args
            .packages
            .clone()
            .unwrap_or_else(|| own.with_file_name("../outage"));
        let node = &testbed.cluster.nodes[host];
        let mut server = node.addr();

        let mut command;
        match self {
            Self::Rust => {
                // Unlike this program's path, the link outlasts a build during the run.
                command = Command::new("/proc/self/exe");
                command.arg("outage-client");
            }
            Self::Python => {
                command = Command::new(packages.join("python/bin/python"));
                command.args(["-I", "-c", include_str!("../../outage/client.py")]);
            }
            Self::Nodejs => {
                command = Command::new("node");
                command.current_dir(packages.join("project"));
                command.args([
                    "--input-type=module",
                    "-e",
                    include_str!("../../outage/client.mjs"),
                ]);
                // Given a URL, it does not look for the other nodes.
                let scheme = if args.tls { "https" } else { "http" };
                server = format!("{scheme}://{}", node.http_addr());
            }
        }

        forget_user_settings(&mut command, &testbed.cluster.dir);
        command.env("NARAD_SERVER", server);
        command
            .env("TOPIC", name(&self))
            .env("SLOTS", SLOTS.to_string());
        if let Some(dir) = &testbed.certs_dir {
            command.env("NARAD_CERTS_DIR", dir).env("NARAD_USER", USER);
        }
        Ok(command)
    }
}

/// A running client, and what it has told of its jobs.
pub(super) struct ClientProcess {
    pub(super) language: Language,
    child: Child,
    log_file: PathBuf,
    jobs: Arc<Mutex<Vec<Job>>>,
}

impl ClientProcess {
    /// Starts a client of the node on `host`, for the topic that is named after its language.
    pub(super) fn start(
        args: &OutageArgs,
        testbed: &Testbed,
        host: usize,
        language: Language,
    ) -> Result<Self, RigError> {
        let log_file = testbed.cluster.dir.join(name(&language) + ".log");
        let mut command = language.command(args, testbed, host)?;
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        command.stderr(File::create(&log_file)?).process_group(0);
        let mut child = command.spawn().map_err(cannot(
            format!("start the {} client", name(&language)),
            "scripts/bench.sh --only outage installs it",
        ))?;

        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        let client = Self {
            language,
            child,
            log_file,
            jobs: Arc::default(),
        };

        let jobs = client.jobs.clone();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if note(&mut jobs.lock().expect("no holder panics"), &line).is_none() {
                    eprintln!("outage: the {} client says: {line}", name(&language));
                }
            }
        });
        Ok(client)
    }

    /// Its jobs, in order.
    pub(super) fn jobs(&self) -> MutexGuard<'_, Vec<Job>> {
        self.jobs.lock().expect("no holder panics")
    }

    /// Has it produce the next job.
    pub(super) fn produce(&self) {
        let number = key_of(self.jobs().len());
        self.jobs().push(Job::new(Instant::now()));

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
        let language = name(&self.language);
        Err(RigError::Failed(format!(
            "the {language} client has ended: {log}"
        )))
    }
}

impl Drop for ClientProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Jobs take the partitions in turn. After a chance gap, the first job that a node sends to the
/// silent victim would count as new, although it must wait there.
fn key_of(index: usize) -> usize {
    let partition = index as u32 % PARTITIONS;
    let mut keys = (index * KEYS_PER_JOB..).take(KEYS_PER_JOB);
    let key =
        keys.find(|key| partition_for_key(key.to_string().as_bytes(), PARTITIONS).0 == partition);
    key.expect("a third of all keys fit")
}

/// Notes a line of a client's output, if it is about a job.
fn note(jobs: &mut [Job], line: &str) -> Option<()> {
    let mut words = line.split(' ');
    let event = words.next()?;
    let key = words.next()?;
    let job = jobs.get_mut(key.parse::<usize>().ok()? / KEYS_PER_JOB)?;

    match event {
        "confirmed" | "failed" => {
            job.answered = Some(Instant::now());
            job.is_confirmed = event == "confirmed";
        }
        "started" => {
            let partition: u32 = words.next()?.parse().ok()?;
            job.is_rerouted |= partition != partition_for_key(key.as_bytes(), PARTITIONS).0;
            job.starts.push(Instant::now());
        }
        _ => return None,
    }
    Some(())
}
