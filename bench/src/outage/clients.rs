//! The clients: each has a language, a workload and a topic, and keeps the list of its jobs.

use super::PARTITIONS;
use super::cases::Route;
use super::process::{Process, Setup};
use super::tally::{Job, NEW_FROM};
use super::workloads::{Language, Workload};
use crate::error::RigError;
use narad_core::routing::partition_for_key;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The numbers from which a job takes its key. Among so many, every partition has one.
const KEYS_PER_JOB: usize = 100;
/// So far into a fault, the nodes have noticed it, but are far from calling the victim dead.
const FIRST_PRODUCE_FROM: Duration = Duration::from_secs(3);

pub(super) struct Client {
    pub(super) language: Language,
    workload: Workload,
    victims_partition: u32,
    process: Process,
    /// The process for [`Workload::First`].
    newcomer: Option<Process>,
    /// Produces at the healthy node in the client's place, so that a wait is its worker's doing.
    feeder: Option<Process>,
    jobs: Arc<Mutex<Vec<Job>>>,
}

impl Client {
    pub(super) fn start(
        setup: &Setup<'_>,
        workload: Workload,
        victims_partition: u32,
    ) -> Result<Self, RigError> {
        let jobs: Arc<Mutex<Vec<Job>>> = Arc::default();
        let start = |setup: &Setup<'_>, workload| {
            let jobs = jobs.clone();
            Process::start(setup, workload, move |line| {
                note(&mut lock(&jobs), victims_partition, line)
            })
        };

        let has_newcomer = setup.route == Route::Direct && workload == Workload::Keyed;
        let has_feeder = matches!(workload, Workload::Idle | Workload::Busy);
        let feeder = Setup {
            route: Route::Proxy,
            language: Language::Rust,
            ..*setup
        };
        Ok(Self {
            language: setup.language,
            workload,
            victims_partition,
            process: start(setup, workload)?,
            newcomer: has_newcomer
                .then(|| start(setup, Workload::First))
                .transpose()?,
            feeder: has_feeder
                .then(|| start(&feeder, Workload::First))
                .transpose()?,
            jobs,
        })
    }

    /// Its jobs, in order.
    pub(super) fn jobs(&self) -> MutexGuard<'_, Vec<Job>> {
        lock(&self.jobs)
    }

    /// Does what is due so long after the fault began. Before the fault, `fault_age` is zero.
    pub(super) fn act(&self, fault_age: Duration) {
        if let Some(newcomer) = &self.newcomer
            && fault_age >= FIRST_PRODUCE_FROM
            && self.is_next_job_for_newcomer()
        {
            newcomer.produce(self.add_job(Workload::First));
        } else if self.workload != Workload::Idle || fault_age >= NEW_FROM {
            self.produce();
        }
    }

    /// It gets the hardest job: one whose key leads to the victim, as its first address does.
    fn is_next_job_for_newcomer(&self) -> bool {
        let jobs = self.jobs();
        let is_unused = jobs.iter().all(|job| job.workload != Workload::First);
        is_unused && jobs.len() as u32 % PARTITIONS == self.victims_partition
    }

    pub(super) fn produce(&self) {
        let producer = self.feeder.as_ref().unwrap_or(&self.process);
        producer.produce(self.add_job(self.workload));
    }

    /// Returns its number.
    fn add_job(&self, workload: Workload) -> usize {
        let mut jobs = self.jobs();
        jobs.push(Job::new(workload, Instant::now()));
        key_of(jobs.len() - 1)
    }

    /// Fails if one of its processes has ended.
    pub(super) fn check(&mut self) -> Result<(), RigError> {
        self.process.check()?;
        let mut others = self.newcomer.iter_mut().chain(&mut self.feeder);
        others.try_for_each(Process::check)
    }
}

fn lock(jobs: &Mutex<Vec<Job>>) -> MutexGuard<'_, Vec<Job>> {
    jobs.lock().expect("no holder panics")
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
fn note(jobs: &mut [Job], victims_partition: u32, line: &str) -> Option<()> {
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
            let home = match job.workload {
                Workload::Ids => partition,
                _ => partition_for_key(key.as_bytes(), PARTITIONS).0,
            };
            job.is_rerouted |= partition != home;
            job.belongs_to_victim = home == victims_partition;
            job.starts.push(Instant::now());
        }
        _ => return None,
    }
    Some(())
}
