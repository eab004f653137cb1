//! One machine: its disk, its clock, its node, and somebody who looks after it as the handbook says.
//!
//! What this file keeps true: a node that ends without a cause that the test gave it is a violation.

use crate::disk::{Disk, list, name};
use crate::history::{Excuse, Key, ORDERLY, Recorder, Span, Time, now, say};
use crate::steps::{self, Steps};
use crate::{access, sandbox, setup};
use narad_wire::tls::rustls;
use nix::sys::signal::{Signal, kill};
use rand::prelude::*;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus};
use std::time::Duration;

/// Acks are durable within about 100 ms on a quiet disk; a busy machine gets a hundred times that.
const ACK_GRACE_US: Time = 10_000_000;

/// What was done to a machine since its node was last ready.
#[derive(Default)]
pub(crate) struct Trouble {
    since: Option<Time>,
    pub(crate) disk: bool,
    pub(crate) raft: bool,
}

pub(crate) struct Machine {
    host: usize,
    hosts: usize,
    generation: u32,
    enter: String,
    recorder: Recorder,
    steps: Steps,
    child: Option<Child>,
    stopping: bool,
    restore: bool,
    crashed: Option<Time>,
    /// What its next start runs.
    pub(crate) program: String,
    pub(crate) disk: Disk,
    pub(crate) trouble: Trouble,
}

/// The partition that the name of a directory begins with.
pub(crate) fn key_of(path: &Path) -> Option<Key> {
    let (topic, rest) = name(path).strip_prefix('t')?.split_once("-p")?;
    Some((topic.parse().ok()?, rest.split('-').next()?.parse().ok()?))
}

fn exchange(mut stream: impl Read + Write, request: &str) -> std::io::Result<String> {
    stream.write_all(request.as_bytes())?;
    std::io::read_to_string(stream)
}

impl Machine {
    pub(crate) fn new(
        host: usize,
        hosts: usize,
        disk: Disk,
        enter: String,
        recorder: Recorder,
        steps: Steps,
    ) -> Self {
        steps.listen(setup::node_id(host, 0), recorder.clone());
        access::certify(&setup::node_id(host, 0));
        Self {
            host,
            hosts,
            generation: 0,
            enter,
            recorder,
            steps,
            child: None,
            stopping: false,
            restore: false,
            crashed: None,
            program: setup::program(),
            disk,
            trouble: Trouble::default(),
        }
    }

    pub(crate) fn id(&self) -> String {
        setup::node_id(self.host, self.generation)
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.as_ref().unwrap().id()
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.disk.dir.join("data")
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.disk.dir.with_extension("log")).unwrap()
    }

    fn clock(&self) -> String {
        format!("/dev/shm/{}.clock", self.host)
    }

    pub(crate) fn set_clock(&self, leap_ms: i64) {
        fs::write(self.clock(), leap_ms.to_string()).unwrap();
    }

    /// Starts the node unless it runs.
    pub(crate) fn start(&mut self) {
        if let Some(child) = &mut self.child {
            let Some(status) = child.try_wait().unwrap() else {
                return;
            };
            self.ended(status);
        }
        if self.disk.is_dead() {
            return;
        }
        if let Some(at) = self.crashed.take() {
            self.excuse("not yet durable at a crash", at);
        }
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.disk.dir.with_extension("log"))
            .unwrap();
        let child = sandbox::command(&self.enter)
            .arg(&self.program)
            .args(setup::node_args(self.host, self.generation, self.hosts))
            .arg("--data-dir")
            .arg(self.data())
            .args(std::mem::take(&mut self.restore).then_some("--restored"))
            .env_remove("NARAD_CONFIG")
            // Earlier releases refuse the flag.
            .env("NARAD_MOVERS", "2")
            .env("NARAD_STEP_SOCKET", steps::socket(&self.id()))
            .env("NARAD_CLOCK_FILE", self.clock())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn();
        (self.child, self.stopping) = (Some(child.unwrap()), false);
    }

    fn ended(&mut self, status: ExitStatus) {
        self.child = None;
        let (id, log) = (self.id(), self.log());
        let last = log.lines().rev().take(3).collect::<Vec<_>>().join(" / ");
        let dismissed = self.recorder.get().dismissed.contains(&id);
        let why = match status.code() {
            Some(0) | None if self.stopping => return,
            Some(1..) if self.trouble.raft && last.contains("corrupt at byte") => {
                self.restore = true;
                "refused damaged Raft files"
            }
            Some(_) if self.trouble.disk && !(status.success() && dismissed) => {
                "ended on a failing disk"
            }
            // Its next start ends the same way.
            Some(0) if dismissed && self.disk.is_dead() => return,
            Some(0) if dismissed => {
                self.replace();
                "left, and a new one joined"
            }
            _ => {
                self.recorder
                    .get()
                    .violations
                    .push(format!("node ended: {id}, {status}: {last}"));
                "ended without a cause"
            }
        };
        self.crashed
            .get_or_insert(self.trouble.since.unwrap_or_else(now));
        say(format_args!("  {id} {why}"));
        self.recorder.get().count(format!("nodes: {why}"), 1);
    }

    fn replace(&mut self) {
        fs::remove_dir_all(self.data()).unwrap();
        self.disk.sync();
        self.generation += 1;
        access::certify(&self.id());
        self.steps.listen(self.id(), self.recorder.clone());
    }

    /// The latest acks of the partitions here may be forgotten.
    fn excuse(&self, reason: &'static str, event: Time) {
        let acks = Span(
            self.trouble
                .since
                .unwrap_or(event)
                .saturating_sub(ACK_GRACE_US),
            now(),
        );
        let copies = list(&self.data().join("partitions"));
        let excuses = copies
            .iter()
            .filter_map(|path| key_of(path))
            .map(|key| Excuse {
                reason,
                key,
                node: self.id(),
                acks,
                event,
            });
        self.recorder.get().excuses.extend(excuses);
    }

    pub(crate) fn trouble_begins(&mut self) {
        self.trouble.since.get_or_insert_with(now);
    }

    pub(crate) fn excuse_failed_writes(&self) {
        if let (true, Some(since)) = (self.trouble.disk, self.trouble.since) {
            self.excuse("not yet durable at a disk error", since);
        }
    }

    pub(crate) fn signal(&mut self, signal: Signal) {
        if signal == Signal::SIGTERM {
            self.stopping = true;
            self.excuse(ORDERLY, now());
        }
        if let Some(child) = &self.child {
            kill(nix::unistd::Pid::from_raw(child.id() as i32), signal).unwrap();
        }
    }

    pub(crate) fn kill(&mut self) {
        let Some(mut child) = self.child.take() else {
            return;
        };
        if let Some(status) = child.try_wait().unwrap() {
            return self.ended(status);
        }
        self.crashed.get_or_insert_with(now);
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// The node and its drive stop in the same moment; [`Self::reboot`] follows.
    pub(crate) fn lose_power(&mut self) {
        self.signal(Signal::SIGSTOP);
        self.trouble.disk = true;
        self.disk.set(crate::disk::Health::Dead);
    }

    pub(crate) fn reboot(&mut self, rng: &mut StdRng) {
        self.kill();
        let dropped = self
            .disk
            .cut_power(*[0.0, 0.5, 0.9].choose(rng).unwrap(), rng);
        self.recorder
            .get()
            .count("disks: unflushed blocks dropped", dropped);
    }

    fn get(&self, path: &str) -> std::io::Result<String> {
        let stream = TcpStream::connect(setup::http_addr(self.host))?;
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        let request = format!("GET {path} HTTP/1.1\r\nHost: narad\r\nConnection: close\r\n\r\n");
        let Some(tls) = access::tls() else {
            return exchange(stream, &request);
        };
        let name = "node.narad.internal".try_into().unwrap();
        let session = rustls::ClientConnection::new(tls.current().client.clone(), name).unwrap();
        exchange(rustls::StreamOwned::new(session, stream), &request)
    }

    pub(crate) fn ready(&self) -> Result<(), String> {
        match self.get("/readyz") {
            Ok(answer) if answer.starts_with("HTTP/1.1 200") && !self.stopping => Ok(()),
            other => Err(format!("not ready: {}: {other:?}", self.id())),
        }
    }

    /// The handovers that this process has seen answered, and unanswered.
    pub(crate) fn handovers(&self) -> [u64; 2] {
        ["answered", "unanswered"].map(|kind| self.counter(&format!("handovers_{kind}")))
    }

    pub(crate) fn counter(&self, name: &str) -> u64 {
        let (metrics, name) = (
            self.get("/metrics").unwrap(),
            format!("narad_{name}_total "),
        );
        let value = metrics.lines().find_map(|line| line.strip_prefix(&name));
        value.expect(&name).parse().unwrap()
    }

    /// Tells the recorder which handovers the node has given up. The metric names no partition and ends with its process.
    pub(crate) fn note_unanswered(&self) {
        let log = self.log();
        for line in log
            .lines()
            .filter(|line| line.contains("the handover is not answered"))
        {
            let read = || {
                let (topic, rest) = line.split_once(" copy=t")?.1.split_once('/')?;
                let partition = rest.split_once('@')?.0.trim_start_matches('p');
                let at = humantime::parse_rfc3339(line.split(' ').next()?).ok()?;
                let at = now().checked_sub(at.elapsed().ok()?.as_micros() as Time)?;
                Some(((topic.parse().ok()?, partition.parse().ok()?), at))
            };
            let (key, at) = read().expect(line);
            let mut history = self.recorder.get();
            history.unanswered(key, &self.id(), at);
            history.count("moves: handover unanswered", 1);
        }
    }
}
