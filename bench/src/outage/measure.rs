//! The course of one case: warm-up, steady jobs through the fault, and the wait for the last ones.

use super::cases::{Case, Hosts, Route};
use super::clients::Client;
use super::failover::Failover;
use super::faults::ActiveFault;
use super::outcome::Figures;
use super::process::Setup;
use super::tally::{Job, Tally, Timeline};
use super::testbed::Testbed;
use super::workloads::Language;
use super::{OutageArgs, chosen, name};
use crate::error::RigError;
use crate::stop::Stop;
use narad_launch::LOOK_EVERY;
use std::sync::OnceLock;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

/// Their keys reach every partition, so the topic is in use. They are not counted.
const WARM_UP_JOBS: usize = 30;
/// Jobs flow so long before the fault, and after it, when the victim returns.
const BEFORE: Duration = Duration::from_secs(2);
const AFTER: Duration = Duration::from_secs(5);
/// A job whose ack the fault swallowed starts again only after its lease of 30 s.
const WATCH_MIN: Duration = Duration::from_secs(35);
/// Copies may still be on their way when every job has started once.
const QUIET: Duration = Duration::from_secs(3);
/// Beyond a lease, and the 60 s for which a client repeats a produce.
const PATIENCE: Duration = Duration::from_secs(70);

pub(super) fn run(args: &OutageArgs, case: Case, stop: &Stop) -> Result<Vec<Figures>, RigError> {
    let mut testbed = Testbed::start(args, case)?;
    let leader = wait_for(stop, PATIENCE, || testbed.leader())?;
    let leader = leader.ok_or_else(|| RigError::Failed("the cluster has not formed".into()))?;
    let hosts = case.hosts(leader);
    if args.cluster.keep {
        let ids = testbed.cluster.ids();
        eprintln!(
            "outage: {case}: the victim is {}, the healthy node {}, and the logs are in {}",
            ids[hosts.victim],
            ids[hosts.healthy],
            testbed.cluster.dir.display()
        );
    }

    let mut clients = start_clients(args, &mut testbed, case.route, hosts, stop)?;
    if testbed.leader()? != Some(leader) {
        return Err(RigError::Failed(
            "the leader changed before the fault; lower --parallel".into(),
        ));
    }

    // The pace has a thread of its own, because it takes time to begin or end a fault.
    let jobs_per_s = args.rate * chosen(&args.clients).len() as u32;
    let fault_start = OnceLock::new();
    let fault_time = std::thread::scope(|scope| {
        let (_producing, ended) = mpsc::channel();
        scope.spawn(|| produce_steadily(&clients, jobs_per_s, &fault_start, ended));
        sleep(stop, BEFORE)?;

        // The clock starts first, or a fault that sets in slowly would exempt the jobs it hits.
        let began = *fault_start.get_or_init(Instant::now);
        let fault = ActiveFault::begin(&testbed, case.fault, hosts).map_err(RigError::Node)?;
        sleep(stop, case.fault.length(Duration::from_secs(args.seconds)))?;

        let fault_time = began..Instant::now();
        fault.end(&mut testbed).map_err(RigError::Node)?;
        sleep(stop, AFTER).map(|()| fault_time)
    })?;

    sleep(stop, WATCH_MIN.saturating_sub(fault_time.start.elapsed()))?;
    wait_for_jobs(&mut clients, stop, |job| {
        let is_quiet = job.starts.iter().all(|start| start.elapsed() >= QUIET);
        job.answered.is_some() && !job.is_missing() && is_quiet
    })?;
    testbed.check_nodes()?;

    let timeline = Timeline {
        fault: fault_time,
        end: Instant::now(),
    };
    let of_language = |language| figures(case, language, &clients, &timeline);
    Ok(chosen(&args.clients).into_iter().map(of_language).collect())
}

fn figures(case: Case, language: Language, clients: &[Client], timeline: &Timeline) -> Figures {
    let mut jobs = Vec::new();
    for client in clients.iter().filter(|client| client.language == language) {
        jobs.extend_from_slice(&client.jobs()[WARM_UP_JOBS..]);
    }

    Figures {
        language,
        tally: Tally::of(&jobs, timeline, case.fault.target()),
        failover: (case.route == Route::Direct).then(|| Failover::of(&jobs, timeline, case.fault)),
    }
}

/// Starts the clients, and warms their topics up.
fn start_clients(
    args: &OutageArgs,
    testbed: &mut Testbed,
    route: Route,
    hosts: Hosts,
    stop: &Stop,
) -> Result<Vec<Client>, RigError> {
    // On the proxy route, the Rust and Python clients would go to the owners by themselves.
    for host in [hosts.victim, hosts.third] {
        testbed
            .network
            .try_hide_from_clients(host)
            .map_err(RigError::Node)?;
    }

    let mut clients = Vec::new();
    for language in chosen(&args.clients) {
        for &workload in route.workloads() {
            let topic = format!("{}-{}", name(&language), name(&workload));
            let partition = testbed.create_topic(&topic, hosts.victim)?;
            let setup = Setup {
                args,
                testbed,
                hosts,
                route,
                language,
                topic: &topic,
            };
            clients.push(Client::start(&setup, workload, partition as u32)?);
            testbed.topics.push((topic, partition));
        }
    }

    for _ in 0..WARM_UP_JOBS {
        clients.iter().for_each(Client::produce);
    }
    match wait_for_jobs(&mut clients, stop, |job| !job.starts.is_empty())? {
        true => Ok(clients),
        false => Err(RigError::Failed(
            "the first jobs did not start; --keep leaves the logs".into(),
        )),
    }
}

/// Keeps the shared rate whatever becomes of the jobs, until the channel is closed.
fn produce_steadily(
    clients: &[Client],
    jobs_per_s: u32,
    fault_start: &OnceLock<Instant>,
    ended: Receiver<()>,
) {
    let interval = Duration::from_secs(1) / jobs_per_s;
    let mut due = Instant::now();
    for client in clients.iter().cycle() {
        client.act(fault_start.get().map_or(Duration::ZERO, Instant::elapsed));

        due += interval;
        let pause = due.saturating_duration_since(Instant::now());
        if ended.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
            return;
        }
    }
}

/// Returns whether all jobs were done in time.
fn wait_for_jobs(
    clients: &mut [Client],
    stop: &Stop,
    is_done: fn(&Job) -> bool,
) -> Result<bool, RigError> {
    let found = wait_for(stop, PATIENCE, || {
        clients.iter_mut().try_for_each(Client::check)?;
        let are_done = clients
            .iter()
            .all(|client| client.jobs().iter().all(is_done));
        Ok(are_done.then_some(()))
    })?;
    Ok(found.is_some())
}

fn sleep(stop: &Stop, time: Duration) -> Result<(), RigError> {
    wait_for(stop, time, || Ok(None::<()>)).map(drop)
}

/// Looks until something is found, the time is over, or a signal comes.
fn wait_for<T>(
    stop: &Stop,
    time: Duration,
    mut look: impl FnMut() -> Result<Option<T>, RigError>,
) -> Result<Option<T>, RigError> {
    let until = Instant::now() + time;
    loop {
        stop.check()?;
        let found = look()?;
        let left = until.saturating_duration_since(Instant::now());
        if found.is_some() || left.is_zero() {
            return Ok(found);
        }
        std::thread::sleep(left.min(LOOK_EVERY));
    }
}
