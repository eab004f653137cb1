//! How a worker leases records.
//!
//! A worker with one topic has one poll in flight. A worker with several first probes them in
//! order, with polls that do not wait. If all are empty, it long-polls each for one record and
//! takes the first that arrives. The other polls run to their end, and their records are returned
//! without counting a delivery.

use super::acks::{last_partition, leases_of};
use super::topics::TopicPollScheduler;
use super::{Phase, Source, Worker, until};
use crate::client::calls::{self, ConsumeRequest, ConsumeResponse, Purpose};
use crate::client::failover::{CallKind, Route};
use crate::error::{ErrorCode, Subcode, WireError};
use crate::limits;
use crate::runtime::Runtime;
use futures::channel::oneshot;
use futures::future::{join_all, pending};
use narad_schema::client_capnp::node;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The age at which a worker looks a topic's settings up again, since nothing tells it of a change.
const SETTINGS_MAX_AGE: Duration = Duration::from_secs(5);

/// The records that one poll leased from one topic.
pub(super) struct LeasedBatch {
    /// The topic's index in the worker's list of topics.
    pub(super) source: usize,
    pub(super) leased: ConsumeResponse,
    pub(super) visibility_ms: u32,
}

/// The long polls of a worker of several topics.
#[derive(Default)]
pub(super) struct MultiTopicLongPolls {
    /// Passes a batch to the idle worker. A failed long poll drops this sender, so that the
    /// worker's next non-waiting polls handle the error.
    wake: Option<oneshot::Sender<LeasedBatch>>,
    /// The number of long polls in flight, each of which may have leased a record.
    open: usize,
    /// The number of long polls that are returning a surplus record. A poll sent meanwhile would
    /// miss that record.
    returning: usize,
    /// Whether the worker has stopped leasing records, so that no new long poll starts.
    pub(super) are_over: bool,
}

/// Whether the error is temporary, so that the worker should keep retrying.
pub(super) fn is_temporary_outage(error: &WireError) -> bool {
    error.is_transient() || error.code() == Some(ErrorCode::Dead)
}

impl<R: Runtime> Source<R> {
    /// Builds a poll that one node serves from all owners. Polling every owner would lease more
    /// records than can start.
    fn request(&self, records: u64, wait_ms: u32) -> ConsumeRequest {
        let shared = &self.consumer.shared;
        ConsumeRequest {
            max_records: u32::try_from(records).unwrap_or(u32::MAX),
            max_bytes: shared.options.max_bytes,
            wait_ms,
            // Pass the visibility timeout explicitly, so that lowering the topic's setting cannot
            // expire a lease before its extension.
            visibility_ms: shared.visibility_ms(),
            local_only: false,
        }
    }

    fn batch(&self, ask: ConsumeRequest, leased: ConsumeResponse) -> Option<LeasedBatch> {
        (!leased.records.is_empty()).then_some(LeasedBatch {
            source: self.index,
            leased,
            visibility_ms: ask.visibility_ms,
        })
    }
}

impl<R: Runtime> Worker<R> {
    /// Leases records for the free `slots` and for the window, `max_records` at most; `None` if no
    /// record arrived within `wait_ms`.
    pub(super) async fn poll_for_records(
        &self,
        slots: u64,
        max_records: u64,
        wait_ms: u32,
        schedule: &mut TopicPollScheduler,
    ) -> Result<Option<LeasedBatch>, WireError> {
        // Look up every topic, which also detects a misspelt one that a busy higher-priority topic
        // would hide.
        for source in &self.sources {
            let lookup = self.look_up(source).await;
            lookup.inspect_err(|error| self.report_outage(source, Some(error)))?;
        }

        if let [source] = &self.sources[..] {
            // A poll with acks waits only 1 ms, so their results return quickly. With 0 the node
            // would wait for a hanging owner.
            let wait_ms = if self.acks.has_queued_acks() {
                1
            } else {
                self.acks.disable();
                wait_ms
            };
            let ahead = self.window_for(source, max_records - slots);
            let leased = self
                .lease(source, source.request(slots, wait_ms), ahead, |_| false)
                .await;
            self.report_outage(source, leased.as_ref().err());
            return leased;
        }

        // Probe the topics in turn, and wait for records only when all of them are empty.
        for (index, records) in schedule.poll_order(slots) {
            let source = &self.sources[index];
            let window = self.window_for(source, max_records - slots);
            let ahead = schedule.share_of(index, window);

            self.when_long_polls(|polls| polls.returning == 0).await;
            if let Some(batch) = self.probe(source, records, ahead).await? {
                schedule.charge_deliveries_to_topic(index, batch.leased.records.len());
                self.acks.send_queued();
                return Ok(Some(batch));
            }
        }

        self.acks.disable();
        // Long polls run to their end, so a worker that may soon exit begins none.
        if wait_ms < limits::WORKER_WAIT_MS {
            return Ok(None);
        }
        Ok(self.idle().await)
    }

    /// Keeps a topic's owners and settings fresh, and warns once of each pause.
    async fn look_up(&self, source: &Source<R>) -> Result<(), WireError> {
        if source.refreshed.get().elapsed() >= SETTINGS_MAX_AGE {
            source.refreshed.set(Instant::now());
            source.locator().mark_stale();
        }

        let table = source.locator().get_or_refresh().await?;
        let was_paused = source.is_paused.replace(table.is_paused);

        // With `until_empty`, a pause is an error instead.
        if table.is_paused && !was_paused && !self.options.until_empty {
            let topic = &source.topic;
            (self.warn)(&format!(
                "{topic} is paused; nothing comes until narad topic resume"
            ));
        }
        Ok(())
    }

    /// Warns once when a topic can no longer be consumed, and once when it can be again.
    fn report_outage(&self, source: &Source<R>, error: Option<&WireError>) {
        let topic = &source.topic;
        match error {
            Some(error)
                if is_temporary_outage(error)
                    && !self.may_end()
                    && !source.is_cut_off.replace(true) =>
            {
                (self.warn)(&format!("cannot consume {topic}, still trying: {error}"));
            }
            None if source.is_cut_off.replace(false) => {
                (self.warn)(&format!("{topic} can be consumed again"));
            }
            _ => {}
        }
    }

    /// Polls all partition owners of a topic without waiting for records. A topic that cannot be
    /// read counts as empty, so that it does not block the worker's other topics.
    async fn probe(
        &self,
        source: &Source<R>,
        records: u64,
        ahead: u32,
    ) -> Result<Option<LeasedBatch>, WireError> {
        let began = Instant::now();
        let ms = Duration::from_millis;
        // A node waits a second for an unresponsive owner, but only briefly in a long poll, so ask
        // for a 1 ms long poll.
        let is_hurried = source.hurry_until.get().is_some_and(|end| began < end);
        let wait_ms = u32::from(is_hurried);
        let request = source.request(records, wait_ms);

        let is_unreadable = |error: &WireError| error.subcode() == Some(Subcode::Unreadable);
        let leased = self.lease(source, request, ahead, is_unreadable).await;

        self.report_outage(source, leased.as_ref().err());
        if began.elapsed() >= ms(limits::WORKER_SLOW_PROBE_MS) {
            source
                .hurry_until
                .set(Some(began + ms(limits::WORKER_SKIP_SLOW_OWNERS_MS)));
        }

        match leased {
            Err(error) if is_unreadable(&error) => Ok(None),
            leased => leased,
        }
    }

    /// Polls an owner that the last poll has missed, the owner of the queued acks, or any node.
    /// Only the first attempt carries the acks. None follows an error that `is_final`.
    async fn lease(
        &self,
        source: &Source<R>,
        mut request: ConsumeRequest,
        ahead: u32,
        is_final: impl Fn(&WireError) -> bool,
    ) -> Result<Option<LeasedBatch>, WireError> {
        let visited = self.owner_to_visit(source).await;
        if source.is_split() {
            request.wait_ms = request.wait_ms.min(limits::VISIT_WAIT_MS);
            self.acks.send_queued();
        }

        // A long poll of one of several topics can begin just after the worker has found work.
        let acks = match request.wait_ms {
            0 | 1 => self.acks.take_for_poll(source.index),
            _ => Vec::new(),
        };
        let owner = last_partition(&acks).and_then(|partition| self.owner_of(source, partition));
        let acks = RefCell::new(acks);

        let poll = async |node: node::Client, addr: Rc<str>, timeout| {
            let acks = acks.take();
            let leases = leases_of(&acks);
            let runtime = self.client.runtime();
            let purpose = Purpose::Work {
                ahead,
                acks: &leases,
            };
            let call = calls::consume_for(
                runtime,
                &node,
                &addr,
                timeout,
                &source.topic,
                request,
                purpose,
            );

            let mut leased = call.await.inspect_err(|_| self.acks.disable())?;
            self.answer_acks(source, acks, std::mem::take(&mut leased.acked));
            self.note_poll(source, &addr, &mut leased);
            Ok(source.batch(request, leased))
        };

        let kind = CallKind::Poll {
            wait_ms: request.wait_ms,
        };
        if let Some(addr) = visited.or(owner) {
            let timeout = Duration::from_millis(limits::WORKER_OWNER_CALL_MS);
            let attempt = async |node, _| poll(node, addr.clone(), timeout).await;
            if let Ok(batch) = self.client.call_at(&addr, kind, attempt).await {
                return Ok(batch);
            }
        }

        // A final error is wrapped in `Ok`, which ends the failover.
        let attempt = async |node, addr, timeout| match poll(node, addr, timeout).await {
            Err(error) if !is_final(&error) => Err(error),
            answer => Ok(answer),
        };
        let deadline =
            self.client.options().deadline + Duration::from_millis(request.wait_ms.into());
        self.client
            .call_with_failover(&mut Route::new(kind, None), deadline, attempt)
            .await?
    }

    /// Waits until the long poll of any topic delivers a record.
    async fn idle(&self) -> Option<LeasedBatch> {
        let (wake, woken) = oneshot::channel();
        self.long_polls.send_modify(|polls| polls.wake = Some(wake));
        let enough = async {
            match self.options.until_empty {
                true => self.sleep(limits::WORKER_WAIT_MS.into()).await,
                false => pending().await,
            }
        };
        let full = self.when_held(|held| self.free_slots(held) == 0);
        let batch = until(
            woken,
            until(enough, until(full, self.reached(Phase::Stopping))),
        )
        .await;
        self.long_polls.send_modify(|polls| polls.wake = None);
        batch?.ok()
    }

    /// Keeps a long poll open on each topic whenever the worker is idle, until the worker stops
    /// leasing.
    pub(super) async fn run_long_polls(&self) {
        let loops = self.sources.iter().map(async |source| {
            loop {
                self.when_long_polls(|polls| polls.wake.is_some() || polls.are_over)
                    .await;
                if self.long_polls.borrow().are_over {
                    return;
                }
                self.long_polls.send_modify(|polls| polls.open += 1);
                until(self.long_poll(source), self.last_call()).await;
                self.long_polls.send_modify(|polls| polls.open -= 1);
            }
        });
        join_all(loops).await;
    }

    /// Waits for one record of a topic, and hands it to the idle worker.
    async fn long_poll(&self, source: &Source<R>) {
        let began = Instant::now();
        let call = async {
            self.look_up(source).await?;
            // The long poll is not retried: after an outage, the first topic to respond need not be
            // the most urgent.
            let request = source.request(1, limits::WORKER_WAIT_MS);
            self.lease(source, request, 0, |_| true).await
        };

        let Some(answer) = call.await.transpose() else {
            // A node that answers an empty poll at once must not be asked in a tight loop.
            if began.elapsed() < Duration::from_millis(limits::CLIENT_PAUSE_MS) {
                self.sleep(limits::CLIENT_PAUSE_MS).await;
            }
            return;
        };

        let mut waiter = None;
        self.long_polls
            .send_modify(|polls| waiter = polls.wake.take());
        // The worker may have found other work meanwhile; then the record goes back.
        let surplus = match (answer, waiter) {
            (Ok(batch), Some(waiter)) => waiter.send(batch).err(),
            (answer, _) => answer.ok(),
        };

        if let Some(batch) = surplus {
            self.long_polls.send_modify(|polls| polls.returning += 1);
            self.give_back(source, &batch.leased.records).await;
            self.long_polls.send_modify(|polls| polls.returning -= 1);
        }
    }

    /// Waits until all of the worker's long polls have ended, so that none can still lease a
    /// record.
    pub(super) async fn wait_for_long_polls(&self) {
        self.when_long_polls(|polls| polls.open == 0).await;
    }

    async fn when_long_polls(&self, is_so: impl FnMut(&MultiTopicLongPolls) -> bool) {
        let _ = self.long_polls.subscribe().wait_for(is_so).await;
    }
}
