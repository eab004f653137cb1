//! `narad-bench outage --overload`: one node is offered more than its disk can write.
//!
//! The load is an open loop: jobs are due at a fixed pace, whatever has become of earlier ones, and
//! each is timed from when it was due. Meanwhile, workers read another topic's backlog.

mod curve;
mod model_disk;

use super::process::{Process, client_program};
use super::testbed::forget_user_settings;
use super::workloads::Language;
use super::{OutageArgs, chosen, name};
use crate::error::{RigError, cannot, cannot_use};
use crate::plot::Chart;
use crate::report::Outcome;
use crate::report::bars::BarReport;
use crate::report::machine::Machine;
use crate::rig::place::{program, temp_dir_in};
use crate::stop::Stop;
use curve::{Curve, Events, Job};
use model_disk::ModelDisk;
use narad_launch::Cluster;
use std::io::{BufRead, BufReader};
use std::ops::Range;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

const DISK_BYTES_PER_S: u64 = 8 << 20;
/// With smaller jobs, the clients' processor would be the limit.
const JOB_BYTES: u64 = 200_000;
const CAPACITY_PER_S: f64 = DISK_BYTES_PER_S as f64 / JOB_BYTES as f64;
const PRODUCERS: u64 = 64;
/// The steps, as shares of the capacity.
const LOADS: [f64; 5] = [0.1, 0.5, 1.0, 2.0, 5.0];
const CALM_LOAD: f64 = 0.3;
/// The backlog of these steps takes about as long as a client's default retries.
const STEP: Duration = Duration::from_secs(10);
/// Clients have a backlog while a job has waited for this long.
const BACKLOG_AGE: Duration = Duration::from_secs(3);
/// By then, every client has given up the jobs of the overload.
const BACKLOG_WAIT_MAX: Duration = Duration::from_secs(90);
const NEEDS: &str = "--overload needs root, /dev/fuse, loop devices and mkfs.ext4";

/// What the runs have found.
pub struct Curves {
    report: BarReport,
    curves: Vec<Curve>,
}

impl Outcome for Curves {
    fn report(&self) -> &BarReport {
        &self.report
    }

    fn text(&self) -> String {
        let tables = String::from_iter(self.curves.iter().map(Curve::text));
        format!("{tables}{}\nlost: {}", self.report.text(), self.lost())
    }

    fn lost(&self) -> u64 {
        self.curves.iter().map(|curve| curve.lost).sum()
    }

    fn charts(&self) -> Vec<(&'static str, Chart)> {
        Vec::new()
    }
}

/// Overloads a new node with each of the chosen clients.
pub fn run(args: &OutageArgs, stop: &Stop) -> Result<Curves, RigError> {
    let machine = Machine::of(&args.cluster.dir);

    let mut curves = Vec::new();
    for language in chosen(&args.clients) {
        eprintln!("overload: {}", name(&language));
        curves.push(Rig::start(args, stop)?.measure(language)?);
    }

    let report = BarReport {
        command: "overload",
        machine,
        bars: curves.iter().flat_map(Curve::bars).collect(),
        figures: serde_json::json!({ "curves": curves }),
    };
    Ok(Curves { report, curves })
}

/// The node ends before its disk, and that before its directory.
struct Rig<'a> {
    args: &'a OutageArgs,
    stop: &'a Stop,
    events: Arc<Mutex<Events>>,
    cluster: Cluster,
    model: ModelDisk,
    _dir: tempfile::TempDir,
}

impl<'a> Rig<'a> {
    fn start(args: &'a OutageArgs, stop: &'a Stop) -> Result<Self, RigError> {
        let parent = std::path::absolute(&args.cluster.dir)?;
        let mut dir = temp_dir_in(&parent).map_err(cannot_use(&parent))?;
        dir.disable_cleanup(args.cluster.keep);
        let model = ModelDisk::mount(dir.path()).map_err(cannot("make a disk", NEEDS))?;

        let program = program(args.cluster.narad.as_ref());
        let mut cluster = Cluster::try_new(&program.to_string_lossy(), dir.path().join("logs"))?;
        cluster.keep = args.cluster.keep;
        cluster
            .try_add_founders("b", 1, &[&format!("--shards={}", args.shards)])
            .map_err(RigError::Node)?;

        let node = &mut cluster.nodes[0];
        node.set("--data-dir", &model.disk.dir.join("data").to_string_lossy());
        node.try_start().map_err(RigError::Node)?;
        node.try_wait_ready().map_err(RigError::Node)?;

        Ok(Self {
            args,
            stop,
            events: Arc::default(),
            cluster,
            model,
            _dir: dir,
        })
    }

    fn events(&self) -> MutexGuard<'_, Events> {
        self.events.lock().expect("no holder panics")
    }

    fn aim(&self, command: &mut Command) {
        forget_user_settings(command, &self.cluster.dir);
        command.env("NARAD_SERVER", self.cluster.nodes[0].addr());
    }

    fn narad(&self, words: &str) -> Result<(), RigError> {
        let mut command = Command::new(&self.cluster.nodes[0].program);
        self.aim(command.args(words.split(' ')));
        let output = command.output()?;
        if output.status.success() {
            return Ok(());
        }

        let why = String::from_utf8_lossy(&output.stderr);
        Err(RigError::Failed(format!("narad {words}: {}", why.trim())))
    }

    /// Its topic has the name of its workload.
    fn client(&self, language: Language, workload: &str) -> Result<Process, RigError> {
        let mut command = client_program(self.args, language)?;
        self.aim(&mut command);
        command.envs([
            ("TOPIC", workload),
            ("WORKLOAD", workload),
            ("ROUTE", "direct"),
        ]);
        command.envs([("SLOTS", "8"), ("LEASE_MS", "30000"), ("JOB_MS", "100")]);
        command.env("PRODUCERS", PRODUCERS.to_string());
        command.env("JOB_BYTES", JOB_BYTES.to_string());
        command.env("CALL_MS", self.args.call_ms.to_string());

        let events = self.events.clone();
        let note = move |line: &str| events.lock().expect("no holder panics").note(line);
        Process::spawn(
            workload.into(),
            &self.cluster.dir,
            command,
            Command::spawn,
            note,
        )
    }

    /// Offers jobs at this share of the capacity, while `goes_on` says so of the time that passed.
    fn offer(
        &self,
        producers: &mut Process,
        load: f64,
        goes_on: impl Fn(Duration) -> bool,
    ) -> Result<(f64, Range<Instant>), RigError> {
        let began = Instant::now();
        let mut intended = began;
        loop {
            self.stop.check()?;
            producers.check()?;

            let number = self.events().jobs.len();
            self.events().jobs.push(Job {
                intended,
                answered: None,
                is_confirmed: false,
            });
            producers.produce(number);

            intended += Duration::from_secs_f64(1.0 / (load * CAPACITY_PER_S));
            std::thread::sleep(intended.saturating_duration_since(Instant::now()));
            if !goes_on(intended - began) {
                return Ok((load, began..intended));
            }
        }
    }

    fn measure(&self, language: Language) -> Result<Curve, RigError> {
        self.narad("topic create flood --partitions 12")?;
        self.narad("topic create backlog --partitions 3")?;
        self.narad("produce backlog --count 16000 --size 4KiB")?;
        let mut workers = self.client(Language::Rust, "backlog")?;
        let mut producers = self.client(language, "flood")?;

        // Each producer connects, and each log opens, before anything is measured.
        self.offer(&mut producers, 0.5, |time| time < STEP / 2)?;
        self.model.limit(DISK_BYTES_PER_S);

        let mut steps = Vec::new();
        for load in LOADS {
            steps.push(self.offer(&mut producers, load, |time| time < STEP)?);
        }
        let has_backlog = || {
            self.events()
                .has_open_job_before(Instant::now() - BACKLOG_AGE)
        };
        steps.push(self.offer(&mut producers, CALM_LOAD, |time| {
            time < BACKLOG_WAIT_MAX && has_backlog()
        })?);
        steps.push(self.offer(&mut producers, CALM_LOAD, |time| time < STEP)?);

        std::thread::sleep(BACKLOG_AGE);
        workers.check()?;
        drop(producers);

        self.model.limit(u64::MAX);
        let stored = self.stored_numbers()?;
        Ok(Curve::new(
            name(&language),
            CAPACITY_PER_S,
            &self.events(),
            &steps,
            &stored,
        ))
    }

    /// Reads the flood back. Each value is its job's number and blanks, in Node.js with quotes.
    fn stored_numbers(&self) -> Result<Vec<usize>, RigError> {
        let mut command = Command::new(&self.cluster.nodes[0].program);
        self.aim(command.args(["replay", "flood"]));
        let mut replay = command.stdout(Stdio::piped()).spawn()?;

        let mut numbers = Vec::new();
        for line in BufReader::new(replay.stdout.take().expect("it is piped")).lines() {
            let line = line?;
            let digits = line.trim_start_matches('"').split(' ').next();
            numbers.extend(digits.and_then(|digits| digits.parse::<usize>().ok()));
        }

        match replay.wait()?.success() {
            true => Ok(numbers),
            false => Err(RigError::Failed("narad replay has failed".into())),
        }
    }
}
