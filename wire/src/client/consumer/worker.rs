//! The worker loop: leases records for its free handlers, and settles each as its handler ends.
//!
//! Invariants: the worker keeps no more records than it can start within milliseconds, and begins
//! no poll while it holds a record that must run alone. After a stop request, every wait is
//! bounded.

mod acks;
mod ahead;
mod empty_check;
mod failure;
mod job;
mod lease;
mod owners;
mod polls;
mod start_failures;
mod task;
mod time_limit;
mod topics;
mod window;

pub use failure::Failure;
pub use task::{SlotGuard, Task};
pub use topics::Topics;

use super::{Consumer, ConsumerOptions};
use crate::client::handle::Client;
use crate::client::locator::PartitionOwnerCache;
use crate::client::model::Lease;
use crate::error::{ErrorCode, WireError, WireFault};
use crate::limits;
use crate::runtime::Runtime;
use ahead::Arrivals;
use futures::channel::mpsc;
use futures::future::{Either, join3, pending, select};
use futures::{FutureExt, StreamExt};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The concurrency, timeouts and exit conditions of a [`Worker`]. Begin with
/// [`WorkerOptions::new`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct WorkerOptions {
    /// Handlers that run at a time, 1 to 10,000.
    pub concurrency: u32,
    /// How long a lease lasts without an extension, in ms; 0: the topic's setting.
    pub visibility_ms: u32,
    /// How long handlers may go on after the stop. Then they are dropped, and their records are due
    /// at once.
    pub grace: Duration,
    /// The worker exits after this many deliveries, whether they succeed or fail.
    pub count: Option<u64>,
    /// Ends when all records are finished, or when no handler runs and no record has been due for a
    /// second. Due records that wait for other consumers' jobs are waited for. A pause is an error,
    /// and so is any other obstacle or outage that outlasts the client's deadline, such as jobs
    /// that are postponed again and again.
    pub until_empty: bool,
    /// A handler that runs longer is dropped, and its record is retried with that reason. If
    /// handlers that cannot be stopped keep all slots for ten limits, or a minute at most, the
    /// worker ends with an error. See [`Task::hold_slot`].
    pub time_limit: Option<Duration>,
    /// The most records that the worker fetches beyond its slots, 0 to 256. It does so only while
    /// jobs are short, and holds about 10 ms of work.
    pub ahead: u32,
    /// Drops a handler when its job's owner says that the lease has ended, as after a cancel or a
    /// purge. That takes about 2 s. The job counts as unsettled.
    pub stop_lost_jobs: bool,
}

impl WorkerOptions {
    /// Options for `concurrency` parallel handlers that run until stopped, with a grace period of
    /// 20 s.
    pub fn new(concurrency: u32) -> Self {
        Self {
            concurrency,
            visibility_ms: 0,
            grace: Duration::from_millis(limits::WORKER_GRACE_MS),
            count: None,
            until_empty: false,
            time_limit: None,
            ahead: limits::WORKER_AHEAD_MAX,
            stop_lost_jobs: false,
        }
    }

    fn check(&self) -> Result<(), WireError> {
        let most = limits::BATCH_MAX_RECORDS;
        let message = if !(1..=most).contains(&(self.concurrency as usize)) {
            format!("a worker's concurrency can be 1 to {most}")
        } else if self.time_limit == Some(Duration::ZERO) {
            "a worker's time limit cannot be zero; leave it out for no limit".into()
        } else if self.ahead > limits::WORKER_AHEAD_MAX {
            format!("a worker's ahead can be 0 to {}", limits::WORKER_AHEAD_MAX)
        } else {
            return Ok(());
        };
        Err(WireFault::new(ErrorCode::Invalid, message).into())
    }
}

/// A worker's job counts by outcome. Each started job is counted once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WorkerStats {
    /// Jobs that succeeded and were acked.
    pub acknowledged: u64,
    /// Jobs that failed and were nacked with a reason.
    pub failed: u64,
    /// Jobs whose lease was lost, or whose ack or nack got no response. They may be redelivered.
    pub unsettled: u64,
    /// Jobs interrupted by the worker's shutdown. They are due at once, and their delivery does not
    /// count.
    pub given_back: u64,
    /// Jobs that their handler postponed. Their delivery does not count.
    pub postponed: u64,
    /// Jobs that their handler sent to the dead-letter topic.
    pub rejected: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Working,
    /// The worker is shutting down, and starts no more handlers.
    Stopping,
    /// The shutdown grace period has ended.
    Over,
}

/// A record that is leased and not settled yet.
struct Held {
    /// The topic's index and the record's key; set only in an ordered topic.
    key: Option<(usize, Vec<u8>)>,
    alone: bool,
    /// The handler has ended but the ack or nack is slow, so another record may use its concurrency
    /// slot.
    is_slow: bool,
    /// The record's ack is queued or on its way, so a poll may request a record to replace it.
    is_acking: bool,
    /// The job failed to start, and is held until other jobs show whether the record or the
    /// deployment is at fault.
    is_on_trial: bool,
}

/// One of a worker's topics.
struct Source<R: Runtime> {
    index: usize,
    topic: Arc<str>,
    consumer: Consumer<R>,
    /// When the worker last had the topic's settings looked up again.
    refreshed: Cell<Instant>,
    /// Whether the topic was paused at the last lookup.
    is_paused: Cell<bool>,
    is_cut_off: Cell<bool>,
    /// A node has refused an ack of this topic, so calls go to its owners.
    is_followed: Cell<bool>,
    /// The node of the last poll, if it could not reach some owners, with their ids.
    unreached: Cell<Option<(Rc<str>, Vec<String>)>>,
    /// When the worker last polled such an owner itself.
    visited: Cell<Option<Instant>>,
    /// Until this time, polls of the topic do not wait for slow owners.
    hurry_until: Cell<Option<Instant>>,
}

impl<R: Runtime> Source<R> {
    fn locator(&self) -> &PartitionOwnerCache<R> {
        &self.consumer.shared.locator
    }
}

/// Identifies a job by its sequence number in the worker, its topic and its lease.
#[derive(Clone, Copy)]
struct JobId {
    number: u64,
    /// The index of the job's topic among the worker's topics.
    source: usize,
    lease: Lease,
}

/// Runs a handler for each record of its topics. Not `Send`.
pub struct Worker<R: Runtime> {
    client: Client<R>,
    topics: Result<Topics, WireError>,
    sources: Vec<Source<R>>,
    long_polls: watch::Sender<polls::MultiTopicLongPolls>,
    options: WorkerOptions,
    warn: Box<dyn Fn(&str)>,
    phase: watch::Sender<Phase>,
    /// The leased, unsettled records, in arrival order.
    held: watch::Sender<BTreeMap<u64, Held>>,
    acks: acks::PiggybackAcks,
    window: RefCell<window::Window>,
    /// The origin of the window's times.
    created: Instant,
    starts: start_failures::JobStartFailures,
    postponements: RefCell<empty_check::RepeatedPostponements>,
    /// Why the worker has stopped itself.
    obstacle: RefCell<Option<WireError>>,
    worked: RefCell<WorkerStats>,
    /// Handlers that are past the time limit, and may still run.
    overrunning: Cell<usize>,
    /// Handlers that were dropped for a lost lease within their time limit, and may still run.
    interrupted: Cell<usize>,
    /// When a handler last ended; kept only with a time limit.
    handler_ended: Cell<Instant>,
    has_warned_of_delay: Cell<bool>,
}

impl<R: Runtime> Client<R> {
    /// A worker for one topic, or for a list of [`Topics`] as in `urgent,normal`. It leases nothing
    /// before [`Worker::run`].
    pub fn worker(&self, topics: &str, options: WorkerOptions) -> Worker<R> {
        let consumer_options = ConsumerOptions {
            visibility_ms: options.visibility_ms,
            ..ConsumerOptions::default()
        };
        let topics = topics.parse::<Topics>();

        let source = |(index, topic): (usize, &str)| Source {
            index,
            topic: topic.into(),
            consumer: self.consumer_without_polls(topic, consumer_options),
            refreshed: Cell::new(Instant::now()),
            is_paused: Cell::new(false),
            is_cut_off: Cell::new(false),
            is_followed: Cell::new(false),
            unreached: Cell::new(None),
            visited: Cell::new(None),
            hurry_until: Cell::new(None),
        };
        let sources = topics
            .iter()
            .flat_map(Topics::names)
            .enumerate()
            .map(source)
            .collect();

        Worker {
            client: self.clone(),
            topics,
            sources,
            long_polls: watch::Sender::default(),
            options,
            warn: Box::new(|text| tracing::warn!("{text}")),
            phase: watch::Sender::new(Phase::Working),
            held: watch::Sender::default(),
            acks: acks::PiggybackAcks::new(),
            window: RefCell::new(window::Window::new(options.concurrency, options.ahead)),
            created: Instant::now(),
            starts: start_failures::JobStartFailures::default(),
            postponements: RefCell::default(),
            obstacle: RefCell::default(),
            worked: RefCell::default(),
            overrunning: Cell::new(0),
            interrupted: Cell::new(0),
            handler_ended: Cell::new(Instant::now()),
            has_warned_of_delay: Cell::new(false),
        }
    }
}

/// The result of `work`, or `None` if `end` comes first. `work` is looked at first. It holds each
/// argument twice, so large ones are pinned by the caller.
async fn until<T>(work: impl Future<Output = T>, end: impl Future) -> Option<T> {
    match select(pin!(work), pin!(end)).await {
        Either::Left((result, _)) => Some(result),
        Either::Right(_) => None,
    }
}

impl<R: Runtime> Worker<R> {
    /// Sets a callback that reports failures, lost leases and outages instead of `tracing`.
    #[must_use]
    pub fn warnings(mut self, warn: impl Fn(&str) + 'static) -> Self {
        self.warn = Box::new(warn);
        self
    }

    /// Runs until `stop` completes, an exit condition of the options is met, or a permanent error
    /// occurs, such as an unknown topic. Outages are retried. Handlers run on this thread, so one
    /// that blocks it lets the leases expire.
    ///
    /// Before returning, it confirms received responses as [`Client::close`] does, but leaves the
    /// client open.
    pub async fn run(
        self,
        handler: impl AsyncFn(Task) -> Result<(), Failure>,
        stop: impl Future<Output = ()>,
    ) -> (WorkerStats, Result<(), WireError>) {
        let (sender, jobs) = mpsc::unbounded();
        let arrivals = Arrivals { sender, count: 0 };
        let fetching = self.fetch(arrivals).inspect(|result| {
            self.acks.disable();
            self.long_polls.send_modify(|polls| polls.are_over = true);
            if let Err(error) = result {
                self.enter(Phase::Stopping);
                if !self.held.borrow().is_empty() {
                    (self.warn)(&format!(
                        "stopping when the running jobs have ended: {error}"
                    ));
                }
            }
        });

        let working = jobs.for_each_concurrent(None, |job| self.run_job(job, &handler));
        let stopping = async {
            let stop = until(stop, self.stop_when_all_slots_hang());
            until(stop, self.reached(Phase::Stopping)).await;
            self.enter(Phase::Stopping);
            self.client.runtime().sleep(self.options.grace).await;
            self.enter(Phase::Over);
            pending::<std::convert::Infallible>().await
        };

        let tasks = Box::pin(join3(fetching, working, self.run_long_polls()));
        let sending = Box::pin(until(self.send_acks(), self.report_suspects()));
        let tasks = until(tasks, sending).map(|tasks| tasks.expect("sending acks never ends"));
        // Poll the stop signal first, so that no handler starts after it.
        let result = match select(pin!(stopping), pin!(tasks)).await {
            Either::Left((never, _)) => match never {},
            Either::Right(((result, ..), _)) => result,
        };

        self.client.pool().confirm_received_responses().await;
        (self.worked.take(), self.obstacle.take().map_or(result, Err))
    }

    /// Leases records and starts their jobs, until the worker stops or an exit condition is met.
    async fn fetch(&self, mut arrivals: Arrivals) -> Result<(), WireError> {
        self.options.check()?;
        let topics = self.topics.clone()?;
        topics.warnings().for_each(|text| (self.warn)(&text));
        let mut schedule = topics::TopicPollScheduler::new(&topics);
        let max_jobs = self.options.count.unwrap_or(u64::MAX);
        let mut stall_timer = empty_check::BlockedRecordsTimer::default();
        let mut poll_wait = empty_check::PollWait::new(self.options.until_empty);

        while arrivals.count < max_jobs {
            until(self.when_free(), self.reached(Phase::Stopping)).await;
            if self.is_stopping() {
                break;
            }

            let jobs_left = max_jobs - arrivals.count;
            let slots = self.free_slots(&self.held.borrow()).min(jobs_left);
            let may_wait = self.prepare_acks().await;
            let may_end = self.may_end();
            if may_end {
                stall_timer.resume();
            }

            let wait_ms = poll_wait.next_ms(may_end);
            let polling = self.poll_for_records(slots, jobs_left, wait_ms, &mut schedule);
            match until(polling, self.last_call()).await {
                None => break,
                Some(Ok(Some(batch))) => {
                    stall_timer.pause();
                    poll_wait.note_arrival();
                    self.start(batch, slots, &mut arrivals).await;
                }
                // This poll did not wait for records, so it says little; poll again at once.
                Some(Ok(None)) if !may_wait => {}
                Some(Ok(None)) if may_end && wait_ms < limits::WORKER_WAIT_MS => {
                    if self.topics_are_drained().await {
                        break;
                    }
                    poll_wait.note_doubt();
                }
                Some(Ok(None)) => {
                    if may_end {
                        let check = until(
                            self.topics_are_empty(&mut stall_timer),
                            self.reached(Phase::Stopping),
                        );
                        // A stop during the check ends the loop too.
                        if check.await.unwrap_or(Ok(true))? {
                            break;
                        }
                    }
                    // A node that answers an empty poll at once must not be asked in a tight loop.
                    let has_ended_last_job = self
                        .when_held(|held| self.options.until_empty && !may_end && held.is_empty());
                    until(self.sleep(limits::CLIENT_PAUSE_MS), has_ended_last_job).await;
                }
                Some(Err(error)) if may_end || !polls::is_temporary_outage(&error) => {
                    return Err(error);
                }
                Some(Err(_)) => {
                    self.acks.disable();
                    let pause = self.sleep(limits::CLIENT_PAUSE_MAX_MS);
                    until(pause, self.reached(Phase::Stopping)).await;
                }
            }
        }
        Ok(())
    }

    /// Whether empty topics, or an outage, would end the worker now.
    fn may_end(&self) -> bool {
        self.options.until_empty && self.held.borrow().is_empty()
    }

    /// Sends the acks that the next poll will not carry. Returns whether that poll may wait for
    /// records.
    async fn prepare_acks(&self) -> bool {
        self.acks.send_detoured();
        let parks = self.sources.len() > 1 || !self.acks.has_queued_acks();

        if parks && self.options.until_empty {
            // Jobs whose ack is on its way are about to end, and must not count as running.
            self.acks.disable();
            self.when_held(|held| !held.values().any(|job| job.is_acking))
                .await;
        }
        parks
    }

    /// Waits for a free concurrency slot. Meanwhile, acks are queued for the next poll.
    ///
    /// All slots are busy when the last record of a window has just started, and the acks of the
    /// whole window are queued then. They stay queued, because the poll is usually microseconds
    /// away. If it is not, the timer for overdue acks sends them.
    async fn when_free(&self) {
        self.acks.enable();
        self.when_held(|held| self.free_slots(held) > 0).await;
    }

    /// The number of free concurrency slots.
    fn free_slots(&self, held: &BTreeMap<u64, Held>) -> u64 {
        if held.values().any(|job| job.alone && !job.is_slow) {
            return 0;
        }
        let acking = held.values().filter(|job| job.is_acking).count();
        let slow = held
            .values()
            .filter(|job| job.is_slow && !job.is_acking)
            .count();
        let busy = held.len() - acking - slow.min(limits::BACKGROUND_SETTLE_CALLS_MAX);
        let unstoppable = self.overrunning.get() + self.interrupted.get();
        u64::from(self.options.concurrency).saturating_sub((busy + unstoppable) as u64)
    }

    fn warn_about_job(&self, id: JobId, what: &str) {
        let topic = &self.sources[id.source].topic;
        let partition = id.lease.partition.0;
        let offset = id.lease.offset.0;
        (self.warn)(&format!("{topic}/{partition}@{offset} {what}"));
    }

    async fn sleep(&self, ms: u64) {
        let time = Duration::from_millis(ms);
        self.client.runtime().sleep(time).await;
    }

    fn enter(&self, next: Phase) {
        self.phase.send_modify(|phase| *phase = next.max(*phase));
    }

    fn stop_with(&self, obstacle: WireFault) {
        self.obstacle.replace(Some(obstacle.into()));
        self.enter(Phase::Stopping);
    }

    fn is_stopping(&self) -> bool {
        *self.phase.borrow() >= Phase::Stopping
    }

    async fn reached(&self, phase: Phase) {
        let _ = self.phase.subscribe().wait_for(|now| *now >= phase).await;
    }

    fn change_held(&self, number: u64, change: impl FnOnce(&mut Held)) {
        self.held.send_modify(|held| {
            held.entry(number).and_modify(change);
        });
    }

    async fn when_held(&self, is_so: impl FnMut(&BTreeMap<u64, Held>) -> bool) {
        let _ = self.held.subscribe().wait_for(is_so).await;
    }

    /// Completes when a stopping worker's timeout for its last call to a node has passed.
    async fn last_call(&self) {
        self.reached(Phase::Stopping).await;
        self.sleep(limits::WORKER_LAST_CALL_MS).await;
    }
}
