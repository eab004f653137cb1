//! One machine: its disk, its clock, its node, and somebody who looks after it as the handbook
//! says.
//!
//! Invariants: a node that ends without a cause that the test gave it is a violation.

use crate::disk::{Disk, list, name};
use crate::history::{CRASH, Excuse, Key, ORDERLY, Recorder, Span, Time, logged_at, now, say};
use crate::steps::{self, Steps};
use crate::{access, setup};
use narad_launch::{Node, http};
use nix::sys::signal::Signal;
use rand::prelude::*;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

/// Acks are durable within about 100 ms on a quiet disk; a busy machine gets a hundred times that.
const ACK_GRACE_US: Time = 10_000_000;

/// What was done to a machine since its node was last ready.
#[derive(Default)]
pub(crate) struct Trouble {
    since: Option<Time>,
    /// Its disk is full, or refuses writes.
    pub(crate) disk: bool,
    pub(crate) raft: bool,
}

pub(crate) struct Machine {
    host: usize,
    hosts: usize,
    generation: u32,
    enter: Vec<String>,
    recorder: Recorder,
    steps: Steps,
    /// The latest start, until its end has been seen.
    node: Option<Node>,
    stopping: bool,
    /// When the last process ended, if it could not save everything.
    crashed: Option<Time>,
    /// The acks that had to wait for the end of the disk's latest trouble.
    saved_late: Option<Span>,
    /// Its next start is that of a restored copy.
    pub(crate) restore: bool,
    /// The host whose address it has for an episode, and the command that enters that network.
    pub(crate) away: Option<(usize, Vec<String>)>,
    /// It does not start before the episode is healed.
    pub(crate) is_held: bool,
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

impl Machine {
    pub(crate) fn new(
        host: usize,
        hosts: usize,
        disk: Disk,
        enter: Vec<String>,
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
            node: None,
            stopping: false,
            restore: false,
            away: None,
            is_held: false,
            crashed: None,
            saved_late: None,
            program: crate::support::program().into(),
            disk,
            trouble: Trouble::default(),
        }
    }

    pub(crate) fn id(&self) -> String {
        setup::node_id(self.host, self.generation)
    }

    pub(crate) fn pid(&self) -> u32 {
        self.node.as_ref().unwrap().pid() as u32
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

    pub(crate) fn args(&self) -> Vec<String> {
        setup::node_args(self.host, self.generation, self.hosts)
    }

    /// Starts the node unless it runs.
    pub(crate) fn start(&mut self) {
        if !self.has_stopped() || self.disk.is_dead() || self.is_held {
            return;
        }

        if let Some(at) = self.crashed.take() {
            self.note_end(CRASH, at);
            self.recorder
                .get()
                .outages
                .push(("a crash", Span(at, now())));
        }

        let mut node = Node::new(&self.program, &self.id(), &self.data(), 0);
        node.log_file = self.disk.dir.with_extension("log");
        node.starter.clone_from(&self.enter);
        node.set_all(&self.args());
        if let Some((place, enter)) = &self.away {
            node.starter.clone_from(enter);
            node.unset("--peers");
            node.set_all(&[setup::join_arg(*place, self.hosts)]);
            node.set("--listen", &setup::addr(*place));
            node.set("--http", &setup::http_addr(*place));
        }
        if std::mem::take(&mut self.restore) {
            node.set_all(&["--restored"]);
        }

        node.next_env = vec![
            ("NARAD_MOVERS".into(), "2".into()),
            ("NARAD_STEP_SOCKET".into(), steps::socket(&self.id())),
            ("NARAD_CLOCK_FILE".into(), self.clock()),
        ];

        node.start();
        // Faults may end a node, and the machine judges each end when it collects it.
        node.may_fail();
        self.node = Some(node);
        self.stopping = false;
    }

    /// Whether no process runs. The end of the last one is judged here.
    pub(crate) fn has_stopped(&mut self) -> bool {
        if let Some(status) = self.node.as_mut().and_then(Node::take_end) {
            self.ended(status);
        }
        self.node.is_none()
    }

    fn ended(&mut self, status: ExitStatus) {
        self.node = None;
        let id = self.id();
        let log = self.log();
        let last = log.lines().rev().take(3).collect::<Vec<_>>().join(" / ");
        let dismissed = self.recorder.get().dismissed.contains(&id);
        let ended_at = self.last_logged();

        let why = match status.code() {
            Some(0) | None if self.stopping && !self.trouble.disk => return,
            Some(0) | None if self.stopping => "stopped on a failing disk",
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

        say(format_args!("  {id} {why}"));
        let mut history = self.recorder.get();
        history.count(format!("nodes: {why}"), 1);
        history.breaks.push(Span(ended_at, now()));

        let has_left = self.id() != id;
        if !has_left {
            self.crashed = Some(ended_at);
        }
    }

    /// Dates the end of a process that was not killed, which the test notices only later.
    fn last_logged(&self) -> Time {
        let log = fs::metadata(self.disk.dir.with_extension("log")).unwrap();
        let age = log.modified().unwrap().elapsed().unwrap_or_default();

        now().saturating_sub(age.as_micros() as Time)
    }

    fn replace(&mut self) {
        fs::remove_dir_all(self.data()).unwrap();
        self.disk.sync();
        self.generation += 1;
        access::certify(&self.id());
        self.steps.listen(self.id(), self.recorder.clone());
    }

    /// Notes the end of a process, and the acks that it may not have saved.
    fn note_end(&self, reason: &'static str, event: Time) {
        let acks = self.unsaved_acks(event);
        let copies = list(&self.data().join("partitions"));
        let mut keys: BTreeSet<_> = copies.iter().filter_map(|path| key_of(path)).collect();

        let mut history = self.recorder.get();
        // A move may have taken what the disk held, without what it had refused.
        if self.trouble.disk {
            keys.extend(history.moved_from(&self.id(), acks.0));
        }

        history.excuses.extend(keys.into_iter().map(|key| Excuse {
            reason,
            key,
            node: self.id(),
            acks,
            event,
        }));
    }

    fn unsaved_acks(&self, event: Time) -> Span {
        let earliest = earliest_unsaved_ack(self.trouble.since, self.saved_late, event);
        Span(earliest, now())
    }

    pub(crate) fn trouble_begins(&mut self) {
        self.trouble.since.get_or_insert_with(now);
    }

    pub(crate) fn trouble_ends(&mut self) {
        if self.trouble.disk {
            self.saved_late = Some(self.unsaved_acks(now()));
        }
        self.trouble = Trouble::default();
    }

    pub(crate) fn signal(&mut self, signal: Signal) {
        if signal == Signal::SIGTERM {
            // Two roles of an episode may be one machine, and a second signal would end its stop.
            if std::mem::replace(&mut self.stopping, true) {
                return;
            }
            self.note_end(ORDERLY, now());
        }
        if let Some(node) = &self.node {
            node.signal(signal);
        }
    }

    pub(crate) fn kill(&mut self) {
        let Some(mut node) = self.node.take() else {
            return;
        };
        if let Some(status) = node.take_end() {
            return self.ended(status);
        }
        self.crashed.get_or_insert_with(now);
        node.kill();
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

    fn get(&self, path: &str) -> std::io::Result<(u16, String)> {
        let tls = access::tls().map(|tls| tls.current().client.clone());
        http::request(
            &setup::http_addr(self.host),
            tls,
            &format!("GET {path}"),
            "",
            "",
        )
    }

    pub(crate) fn ready(&self) -> Result<(), String> {
        match self.get("/readyz") {
            Ok((200, _)) if !self.stopping => Ok(()),
            other => Err(format!("not ready: {}: {other:?}", self.id())),
        }
    }

    /// The handovers that this process has seen answered, and unanswered.
    pub(crate) fn handovers(&self) -> [u64; 2] {
        ["answered", "unanswered"].map(|kind| self.counter(&format!("handovers_{kind}")))
    }

    pub(crate) fn counter(&self, name: &str) -> u64 {
        let (_, metrics) = self.get("/metrics").unwrap();
        http::metric(&metrics, &format!("narad_{name}_total")).expect(name)
    }

    /// A node logs some faults that it can work around, such as a missed wake-up.
    pub(crate) fn note_bugs(&self) {
        if let Some(line) = self
            .log()
            .lines()
            .find(|line| line.contains("this is a bug"))
        {
            let violation = format!("node logged a bug: {}, {line}", self.id());
            self.recorder.get().violations.push(violation);
        }
    }

    /// Tells the recorder which handovers the node has given up. The metric names no partition and
    /// ends with its process.
    pub(crate) fn note_unanswered(&self) {
        let log = self.log();
        for line in log
            .lines()
            .filter(|line| line.contains("failed to get the old owner's leases"))
        {
            let read = || {
                let (topic, rest) = line.split_once(" copy=t")?.1.split_once('/')?;
                let partition = rest.split_once('@')?.0.trim_start_matches('p');
                let at = logged_at(line)?;
                let source = rest.split_once(" from=")?.1.split(' ').next()?;
                Some(((topic.parse().ok()?, partition.parse().ok()?), source, at))
            };
            let (key, source, at) = read().expect(line);
            let mut history = self.recorder.get();
            history.unanswered(key, source, at);
            history.count("moves: handover unanswered", 1);
        }
    }
}

/// Saving may have stopped with the machine's trouble. But an episode's later faults can also
/// strike a machine long after a blackout has ended its process.
fn earliest_unsaved_ack(
    trouble_since: Option<Time>,
    saved_late: Option<Span>,
    event: Time,
) -> Time {
    let stopped_saving = trouble_since.map_or(event, |since| since.min(event));
    let earliest = stopped_saving.saturating_sub(ACK_GRACE_US);

    // What a disk has refused gets the same grace as an ack, from when the disk works again.
    match saved_late {
        Some(acks) if earliest <= acks.1 => earliest.min(acks.0),
        _ => earliest,
    }
}

#[test]
fn a_fault_after_a_crash_does_not_shorten_its_excuse() {
    let crash = 3 * ACK_GRACE_US;

    for (trouble_since, expected) in [(None, 2), (Some(2), 1), (Some(5), 2)] {
        let trouble_since = trouble_since.map(|graces| graces * ACK_GRACE_US);
        assert_eq!(
            earliest_unsaved_ack(trouble_since, None, crash),
            expected * ACK_GRACE_US
        );
    }
}

#[test]
fn only_a_crash_soon_after_a_disks_trouble_forgets_what_the_disk_refused() {
    let refused = Span(5, 3 * ACK_GRACE_US);
    let soon = refused.1 + ACK_GRACE_US;

    assert_eq!(earliest_unsaved_ack(None, Some(refused), soon), refused.0);
    assert_eq!(
        earliest_unsaved_ack(None, Some(refused), soon + 1),
        refused.1 + 1
    );
}
