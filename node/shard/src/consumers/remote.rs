//! Polls a topic's other owners for a consumer.
//!
//! Invariants: a poll is never cancelled while it may have leased records; a node that hangs or
//! cannot read does not hold back the records of other nodes; of the consumers that wait in one
//! line, only the head polls an idle owner, and only until that owner watches the topic for it.

use super::{ConsumeRouter, LeasedRecords};
use crate::consumers::guard::LeaseGuard;
use crate::consumers::hedge::first_nonempty_response;
use crate::consumers::polls::{RemotePollWaiter, SharedRemotePolls};
use crate::consumers::remote_schedule::RemotePollSchedule;
use crate::consumers::watcher;
use crate::limits::{
    LATE_POLL_KEPT_MS, REMOTE_LONG_POLL_MS, REMOTE_POLLS_BEFORE_WATCH_MAX,
    REMOTE_READ_ERROR_TTL_MS, REMOTE_SHORT_POLLS_MAX,
};
use crate::partition::read_failures::is_unreadable_partition_error;
use crate::{Shard, peers, sleep_ms};
use futures::FutureExt;
use futures::future::{Either, OptionFuture, pending, select};
use futures::stream::{FuturesUnordered, StreamExt};
use narad_base::boards::lines::{Cue, LineKey};
use narad_base::clock::mono_ms;
use narad_base::messages::LeaseRequest;
use narad_base::task;
use narad_core::ids::NodeId;
use narad_core::meta::{Member, MetaState, Topic};
use narad_core::suspicion::{Suspects, Suspicion};
use narad_wire::error::{WireError, WireFault};
use std::cell::{LazyCell, RefCell};
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Identifies interchangeable polls: the same request to the same node.
pub(super) type RemotePollKey = (NodeId, LeaseRequest);

/// The consume requests that one shard has outstanding at other nodes.
pub(super) type RemotePolls = SharedRemotePolls<RemotePollKey, LeasedRecords>;

/// A ceiling changes from call to call, so with it a late answer would hardly ever be used.
fn key(member: &Member, request: &LeaseRequest) -> RemotePollKey {
    let request = LeaseRequest {
        turn_ceiling: None,
        ..*request
    };
    (member.id.clone(), request)
}

/// A late answer goes to the next equal request, so windows are rounded to a few sizes.
pub(super) fn with_rounded_ahead(request: &LeaseRequest) -> LeaseRequest {
    LeaseRequest {
        ahead: request.ahead.checked_ilog2().map_or(0, |bits| 1 << bits),
        ..*request
    }
}

fn line_key(request: &LeaseRequest, user: Option<&str>) -> LineKey {
    LineKey {
        user: user.map(str::to_owned),
        partition: request.partition,
        runs: request.runs,
        redrive: request.redrive,
    }
}

/// The owners of the requested partitions, other than the node `here`.
fn other_owners<'a>(
    state: &'a MetaState,
    here: &'a NodeId,
    request: &'a LeaseRequest,
) -> impl Iterator<Item = &'a NodeId> {
    let topic = state
        .topics
        .get(&request.topic)
        .filter(|_| !request.local_only);
    (0..)
        .zip(topic.into_iter().flat_map(|topic| topic.partitions.iter()))
        .filter(|(index, _)| request.partition.is_none_or(|only| only.0 == *index))
        .map(|(_, assignment)| &assignment.owner)
        .filter(move |owner| *owner != here)
}

/// The other living owners, from a random one on.
pub(super) fn living_owners(shard: &Shard, request: &LeaseRequest) -> Vec<Arc<Member>> {
    let state = shard.applied_metadata();
    let ids: BTreeSet<_> = other_owners(&state, &shard.ctx.id, request).collect();
    let mut members: Vec<_> = ids
        .into_iter()
        .filter_map(|id| state.living_member(id))
        .cloned()
        .collect();

    // The shard's rotation, looked at in every eighth poll, would name one owner nine times in a
    // row.
    let first = rand::random_range(0..members.len().max(1));
    members.rotate_left(first);
    members
}

/// Has the owner watch the topic. One that cannot read is polled on, which keeps its error fresh.
fn watch(shard: &Rc<Shard>, owner: &NodeId, request: &LeaseRequest) {
    let signals = shard.topic_signals(request.topic);
    let asked = (request.partition, owner.clone());
    let error = signals.board.remote_errors.recent_error(&asked, mono_ms());
    if error.is_none() && !request.redrive {
        watcher::watch(shard, owner, (request.topic, request.partition));
    }
}

/// Polls another node once, and notes what its answer tells about it.
async fn call_owner(
    shard: &Rc<Shard>,
    schedule: &RefCell<RemotePollSchedule>,
    (member, topic): (&Member, &Topic),
    request: &LeaseRequest,
    wait_ms: u32,
) -> Result<LeasedRecords, WireError> {
    let polled_at = Instant::now();
    let began = mono_ms();
    let name = topic.name.as_str();
    let timeout = Duration::from_millis(u64::from(wait_ms) + LATE_POLL_KEPT_MS);
    let answer = peers::forward_consume(&shard.pool, member, name, request, wait_ms, timeout).await;

    let now = mono_ms();
    let mut schedule = schedule.borrow_mut();
    if wait_ms == 0 && answer.is_ok() {
        schedule.note_round_trip(&member.id, now.since(began));
    }
    if request.turn_ceiling.is_some() {
        let level = schedule.level(topic.id, &member.id);
        match &answer {
            Ok(answer) => level.note_answer(answer.offer, began, now, shard.ctx.lateness()),
            Err(_) => level.note_silence(now),
        }
    }
    drop(schedule);

    let answer = answer?;
    if request.turn_ceiling.is_some() && answer.offer.is_none() {
        watch(shard, &member.id, request);
    }
    Ok(LeasedRecords {
        topic: topic.id,
        guard: LeaseGuard::new(shard, topic.id, &answer.records, answer.receipt),
        records: answer.records,
        offer: None,
        polled_at: Some(polled_at),
    })
}

/// Tells the waiting consumers of the topics that a change of the metadata concerns, and no others.
pub async fn announce_owner_changes(shard: Rc<Shard>) {
    let mut published = shard.ctx.meta.clone();
    let mut seen = published.borrow_and_update().clone();
    shard.deliver.notify_owners_changed(None);

    while published.changed().await.is_ok() {
        let state = published.borrow_and_update().clone();
        if state.living_members_differ_from(&seen) {
            shard.deliver.notify_owners_changed(None);
        } else {
            for topic in state.topics_differing_from(&seen) {
                shard.deliver.notify_owners_changed(Some(topic));
            }
        }
        seen = state;
    }
}

impl ConsumeRouter {
    /// While the owner watches the topic and has no records, a channel that closes when it may.
    /// A redrive always polls, since it takes records that wake nobody.
    pub(super) fn quiet(
        &self,
        owner: &Member,
        request: &LeaseRequest,
    ) -> Option<watch::Receiver<()>> {
        let watches = Some(&self.shard.ctx.watches).filter(|_| !request.redrive)?;
        watches.quiet(&owner.id, (request.topic, request.partition))
    }

    /// Polls another node, in a task of its own. The poll of a silent one ends empty at once.
    pub(super) fn start_poll(
        &self,
        member: Arc<Member>,
        request: &LeaseRequest,
        wait_ms: u32,
    ) -> RemotePollWaiter<RemotePollKey, LeasedRecords> {
        let deadline = Instant::now() + Duration::from_millis(u64::from(wait_ms));
        let (poll, completer) = self.polls.register_poll(key(&member, request), deadline);

        let shard = self.shard.clone();
        let request = *request;
        let late_polls = self.late_polls.clone();
        let remote_schedule = self.remote_schedule.clone();
        task::spawn_unboxed("a poll of another node", async move {
            let topic = shard.applied_metadata().topics.get(&request.topic).cloned();
            let Some(topic) = topic.filter(|_| !shard.pool.suspects().is_silent(&member.id)) else {
                return;
            };

            let asked = (&*member, &*topic);
            let mut response = pin!(call_owner(
                &shard,
                &remote_schedule,
                asked,
                &request,
                wait_ms
            ));

            let patience_ms = u64::from(wait_ms) + shard.ctx.lateness().unanswered_poll_ms();
            let patience = pin!(sleep_ms(patience_ms));
            let fault = match select(response.as_mut(), patience).await {
                Either::Left((Ok(leased), _)) if leased.records.is_empty() => None,
                Either::Left((Ok(leased), _)) => return completer.complete(leased),
                Either::Left((Err(error), _)) => {
                    tracing::debug!(node = %member.id, %error, "another node could not be polled");
                    error.fault().cloned().filter(is_unreadable_partition_error)
                }
                // The poll may still arrive when a cut heals. The owner would take its cancellation
                // for a confirmation, and count deliveries that no consumer has seen. So the poll
                // stays open without its consumer, and its guard gives back what it brings.
                Either::Right(_) => {
                    drop(completer);
                    if let Ok(_permit) = late_polls.try_acquire() {
                        drop(response.await);
                    }
                    return;
                }
            };

            // The board remembers an owner's read error for a while. Any other outcome clears it.
            let now = mono_ms();
            let signals = shard.topic_signals(request.topic);
            let error = fault.map(|fault| (now.plus_ms(REMOTE_READ_ERROR_TTL_MS), fault));
            let error_key = (request.partition, member.id.clone());
            signals
                .board
                .remote_errors
                .set_or_clear(error_key, now, error);
        });

        poll
    }

    /// The read error that another owner has returned lately. A consumer gets it instead of an
    /// empty answer.
    pub fn recent_remote_error(&self, request: &LeaseRequest) -> Option<WireFault> {
        let signals = self.shard.topic_signals(request.topic);
        let errors = Some(&signals.board.remote_errors).filter(|errors| !errors.is_empty())?;
        living_owners(&self.shard, request)
            .iter()
            .find_map(|owner| {
                errors.recent_error(&(request.partition, owner.id.clone()), mono_ms())
            })
    }

    /// The owners of the requested partitions that are dead, or that this node cannot reach.
    pub fn unreached_owners(&self, request: &LeaseRequest) -> Vec<NodeId> {
        if request.local_only {
            return Vec::new();
        }

        let state = self.shard.applied_metadata();
        let suspects = self.shard.pool.suspects();
        let is_owner = |id: &NodeId| {
            other_owners(&state, &self.shard.ctx.id, request).any(|owner| owner == id)
        };

        let members = state.members.values();
        let away = members.filter(|member| !suspects.can_reach(member));
        away.map(|member| member.id.clone())
            .filter(is_owner)
            .collect()
    }

    /// Polls the other owners before the local shards if that is due, so their records are not
    /// starved.
    pub async fn poll_others_if_due(&self, request: &LeaseRequest) -> Option<LeasedRecords> {
        let other_owner_count = || living_owners(&self.shard, request).len();
        let is_due = || {
            self.remote_schedule.borrow_mut().count_and_check_due(
                request.topic,
                mono_ms(),
                other_owner_count,
            )
        };
        if request.local_only || request.partition.is_some() || !is_due() {
            return None;
        }

        let began = mono_ms();
        let got = Box::pin(self.short_poll(request, true, |_| false)).await;
        let lateness = self.shard.ctx.lateness();
        self.remote_schedule.borrow_mut().end_remote_first_poll(
            request.topic,
            began,
            mono_ms(),
            lateness,
        );

        if got.is_none() {
            let state = self.shard.applied_metadata();
            let has_rate = state
                .topics
                .get(&request.topic)
                .is_some_and(|topic| topic.settings.max_rate.is_some());
            self.remote_schedule.borrow_mut().pause_remote_first_polls(
                request.topic,
                has_rate,
                mono_ms(),
            );
        }
        got
    }

    /// Asks the other owners for the records that they have now. A consumer that will wait long
    /// does not ask one that watches the topic, or at which the head of its line is waiting.
    pub async fn poll_others(
        &self,
        request: &LeaseRequest,
        user: Option<&str>,
        wait_ms: u32,
    ) -> Option<LeasedRecords> {
        let has_line = LazyCell::new(|| {
            let signals = self.shard.topic_signals(request.topic);
            signals.board.has_line(&line_key(request, user))
        });
        let is_idle = |owner: &Member| {
            wait_ms >= REMOTE_LONG_POLL_MS && (*has_line || self.quiet(owner, request).is_some())
        };
        self.short_poll(request, wait_ms > 0, is_idle).await
    }

    /// The records that an owner has sent for an equal request, after its consumer had gone on.
    pub(super) fn take_late_answer(
        &self,
        owners: &[Arc<Member>],
        request: &LeaseRequest,
    ) -> Option<LeasedRecords> {
        owners.iter().find_map(|owner| {
            let take = |request| self.polls.take_cached_result(&key(owner, &request));
            take(with_rounded_ahead(request)).or_else(|| take(request.without_ahead()))
        })
    }

    /// A caller that `will_long_poll` next waits only briefly, and skips owners that have a standby
    /// poll. For any other caller, every owner that is not silent is polled before an empty result
    /// is returned.
    async fn short_poll(
        &self,
        request: &LeaseRequest,
        will_long_poll: bool,
        is_idle: impl Fn(&Member) -> bool,
    ) -> Option<LeasedRecords> {
        self.remote_schedule.borrow_mut().reset(request.topic);
        let mut owners = living_owners(&self.shard, request);

        if let Some(leased) = self.take_late_answer(&owners, request) {
            return Some(leased);
        }

        let request_without_ahead = &request.without_ahead();
        let request = &with_rounded_ahead(request);
        let suspects = self.shard.pool.suspects();
        owners.retain(|owner| !suspects.is_silent(&owner.id) && !is_idle(owner));

        let lateness = self.shard.ctx.lateness();
        let mut timeout_ms = lateness.short_poll_ms();
        let round_trip_ms =
            |owner: &Arc<Member>| self.remote_schedule.borrow().round_trip_ms(&owner.id);
        if will_long_poll {
            owners.retain(|owner| {
                !self
                    .polls
                    .has_unclaimed_poll(&key(owner, request_without_ahead))
            });
            owners.truncate(REMOTE_SHORT_POLLS_MAX);
            timeout_ms = lateness.slow_answer_ms() + owners.iter().map(round_trip_ms).max()?;
        }

        // Without a head start, a distant owner would lose every race against a near one.
        let head_start = Duration::from_millis(round_trip_ms(owners.first()?));
        let hedge_delay = Duration::from_millis(lateness.slow_answer_ms());
        let timeout = Duration::from_millis(timeout_ms);
        let polls = owners
            .into_iter()
            .map(|member| self.short_poll_one(member, request));
        first_nonempty_response(polls, head_start, hedge_delay, timeout).await
    }

    /// An owner whose disk has stalled gets only the time to deliver from its memory.
    async fn short_poll_one(
        &self,
        member: Arc<Member>,
        request: &LeaseRequest,
    ) -> Option<LeasedRecords> {
        let poll = self.start_poll(member.clone(), request, 0);
        let is_stuck = |suspects: &Suspects| {
            matches!(
                suspects.of(&member.id),
                Some(Suspicion::DiskStalled | Suspicion::Silent)
            )
        };
        let give_up = async {
            self.shard.pool.until_suspects(&is_stuck).await;
            sleep_ms(self.shard.ctx.lateness().slow_answer_ms()).await;
            None
        };

        select(poll, pin!(give_up)).await.factor_first().0
    }

    /// Stands in line until another owner has records, and never returns if none has any `until`
    /// then. The owners are looked up again when the metadata changes, because partitions move.
    pub(super) async fn long_poll_others(
        &self,
        request: &LeaseRequest,
        user: Option<&str>,
        until: Instant,
    ) -> LeasedRecords {
        let shard = &*self.shard;
        let signals = shard.topic_signals(request.topic);
        let has_other_owners =
            |state: &MetaState| other_owners(state, &shard.ctx.id, request).next().is_some();
        while !has_other_owners(&shard.applied_metadata()) {
            signals.owners_changed.notified().await;
        }

        let line = line_key(request, user);
        let left_ms = until.saturating_duration_since(Instant::now()).as_millis();
        let mut place_in_line = signals
            .board
            .join_line(&line, mono_ms().plus_ms(left_ms as u64));
        let mut polls = FuturesUnordered::new();
        let mut polled_owners = BTreeSet::new();
        let mut owners_to_poll = living_owners(shard, request);
        // The polls that this consumer's last call has left running would get the next records
        // first.
        owners_to_poll.retain(|owner| self.polls.has_unclaimed_poll(&key(owner, request)));
        loop {
            // Only the head of the line polls every owner. The others poll one when they get a cue.
            if place_in_line.is_head() {
                owners_to_poll = living_owners(shard, request);
            }
            for owner in owners_to_poll.drain(..) {
                if polled_owners.insert(owner.id.clone()) {
                    polls.push(self.long_poll_one(owner, request, until));
                }
            }

            let owners_changed = place_in_line
                .is_head()
                .then(|| signals.owners_changed.notified().fuse());
            let (owner, leased) = futures::select_biased! {
                outcome = polls.select_next_some() => outcome,
                cue = place_in_line.next_cue().fuse() => {
                    if let Cue::Scout(owner) = cue {
                        let member = shard.applied_metadata().members.get(&owner).cloned();
                        owners_to_poll.extend(member);
                    }
                    continue;
                }
                _ = pin!(OptionFuture::from(owners_changed)) => continue,
            };

            if let Some(leased) = leased {
                place_in_line.send_scouts(&owner);
                return leased;
            }
            // The poll came back empty, so this owner may be polled again.
            polled_owners.remove(&owner);
        }
    }

    /// Polls one owner, through a standby poll if there is one, and once the topic is not quiet
    /// there. An early empty answer still waits for the poll's deadline, to avoid a busy loop.
    async fn long_poll_one(
        &self,
        member: Arc<Member>,
        request: &LeaseRequest,
        until: Instant,
    ) -> (NodeId, Option<LeasedRecords>) {
        let key = key(&member, request);
        // With many polls under way, the topic is watched without being polled first.
        if self.polls.awaited_count() >= REMOTE_POLLS_BEFORE_WATCH_MAX {
            watch(&self.shard, &member.id, request);
        }

        // A standby poll may take the next records before the watch sees them.
        let has_poll = self.polls.has_unclaimed_poll(&key) || self.polls.has_cached_result(&key);
        if let Some(mut quiet) = self.quiet(&member, request).filter(|_| !has_poll) {
            let _ = quiet.changed().await;
        }

        // A result may have been cached since the last check.
        if let Some(leased) = self.polls.take_cached_result(&key) {
            return (key.0, Some(leased));
        }
        let time_left = until.saturating_duration_since(Instant::now());
        // The time is up, and the caller's own timeout ends this wait.
        if time_left.is_zero() {
            return pending().await;
        }
        let max_wait_ms =
            narad_base::failpoint::long_poll_override_ms().unwrap_or(REMOTE_LONG_POLL_MS);
        let wait_ms = time_left.as_millis().clamp(1, max_wait_ms.into()) as u32;
        // The owner may have changed its address while the topic was quiet.
        let latest_member = self.shard.applied_metadata().members.get(&key.0).cloned();
        let member = latest_member.unwrap_or(member);
        let standby = self.polls.adopt_unclaimed_poll(&key);
        let poll = standby.unwrap_or_else(|| self.start_poll(member, request, wait_ms));
        let deadline = poll.deadline();
        let leased = poll.await;
        if leased.is_none() {
            glommio::timer::sleep(deadline.saturating_duration_since(Instant::now())).await;
            watch(&self.shard, &key.0, request);
        }
        (key.0, leased)
    }
}
