//! Takes a consume of a fair topic to the partitions and owners that [`narad_core::turns`] chooses.
//!
//! Invariants: another owner is asked only while the answer has no records, so that no lease waits
//! for a round trip; no consume waits for an owner longer than a poll out of turn would.

use super::remote::{living_owners, with_rounded_ahead};
use super::remote_schedule::CONSUMES_PER_REMOTE_POLL;
use super::{ConsumeRouter, LeasedRecords, local};
use crate::limits::DELIVERY_BUDGET_MS;
use crate::sleep_ms;
use futures::future::{Either, select};
use narad_base::boards::TopicBoard;
use narad_base::clock::mono_ms;
use narad_base::messages::LeaseRequest;
use narad_core::meta::Member;
use narad_core::turns::{Knowledge, Offer, TurnSearch};
use narad_core::waiters::PollRight;
use narad_wire::error::WireFault;
use rand::seq::IteratorRandom;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

#[derive(Clone)]
enum Source {
    Partition(PollRight),
    Owner(Arc<Member>),
}

fn local_sources(board: &TopicBoard) -> Vec<(Source, Knowledge)> {
    let partitions = board.offers.all();
    let ready = partitions.iter().filter_map(|partition| {
        let knowledge = Knowledge::Current(partition.offer?);
        Some((Source::Partition(partition.at), knowledge))
    });
    let mut sources = Vec::from_iter(ready);

    // No event tells that memory is free or a disk reads again. Only a consume finds that out.
    if rand::random_ratio(1, CONSUMES_PER_REMOTE_POLL) {
        let blocked = partitions.iter().filter(|entry| entry.offer.is_none());
        let tried = blocked.choose(&mut rand::rng());
        sources.extend(tried.map(|entry| (Source::Partition(entry.at), Knowledge::Unknown)));
    }
    sources
}

impl ConsumeRouter {
    /// Whether a consume of a fair topic goes where the turn is.
    pub fn may_lease_by_turns(&self, request: &LeaseRequest) -> bool {
        let is_for_workers = !request.redrive && request.below.is_none();
        is_for_workers && request.partition.is_none()
    }

    /// Leases from the keys whose turn it is. After `None`, the consume has to look everywhere.
    /// `reserve_memory` is called before this node's partitions are read.
    pub async fn lease_by_turns<Memory: 'static>(
        &self,
        request: &LeaseRequest,
        reserve_memory: impl AsyncFn() -> Result<Memory, WireFault>,
    ) -> Result<Option<LeasedRecords>, WireFault> {
        let owners = living_owners(&self.shard, request);
        if let Some(leased) = self.take_late_answer(&owners, request) {
            return Ok(Some(leased));
        }

        let signals = self.shard.topic_signals(request.topic);
        let offers = &signals.board.offers;
        let first_offer = request.turn_ceiling.and_then(|_| offers.of_node());

        let mut sources = local_sources(&signals.board);
        sources.extend(self.remote_sources(owners, request));
        let search = TurnSearch::new(sources, request.turn_ceiling);
        let mut leased = self.search(search, *request, reserve_memory).await?;

        // Another node is told the level at which it was served, or why it was not.
        let was_served = !leased.records.is_empty();
        leased.offer = match was_served {
            true => first_offer,
            false => request.turn_ceiling.and_then(|_| offers.of_node()),
        };
        Ok((was_served || leased.offer.is_some()).then_some(leased))
    }

    /// The other owners that are worth asking. One that watches the topic says when it has records.
    fn remote_sources(
        &self,
        mut owners: Vec<Arc<Member>>,
        request: &LeaseRequest,
    ) -> Vec<(Source, Knowledge)> {
        if owners.is_empty() {
            return Vec::new();
        }

        let suspects = self.shard.pool.suspects();
        owners
            .retain(|owner| !suspects.is_silent(&owner.id) && self.quiet(owner, request).is_none());

        let now = mono_ms();
        let mut schedule = self.remote_schedule.borrow_mut();
        let is_sparse = schedule.note_consume(request.topic, now);
        let known = owners.into_iter().filter_map(|owner| {
            let level = schedule.level(request.topic, &owner.id);
            let knowledge = level.knowledge(now, is_sparse)?;
            Some((Source::Owner(owner), knowledge))
        });
        known.collect()
    }

    /// Asks one source after another, until the request is full or another owner's turn has come.
    async fn search<Memory: 'static>(
        &self,
        mut search: TurnSearch<Source>,
        mut request: LeaseRequest,
        reserve_memory: impl AsyncFn() -> Result<Memory, WireFault>,
    ) -> Result<LeasedRecords, WireFault> {
        let signals = self.shard.topic_signals(request.topic);
        let answer_by = mono_ms().plus_ms(DELIVERY_BUDGET_MS);
        let mut leased = LeasedRecords::nothing(&self.shard, request.topic);
        let mut memory = None;

        while let Some(turn) = search.next_turn(request.max_records + request.ahead, rand::random())
        {
            request.turn_ceiling = turn.ceiling;

            match &turn.source {
                Source::Owner(_) if request.has_records => break,
                Source::Owner(owner) => {
                    // Other nodes may be slow, and bound their own answers.
                    memory = None;
                    match self.ask_owner(owner, &request).await {
                        Ok(served) => return Ok(served),
                        Err(offer) => search.note_answer(&turn, false, offer),
                    }
                }
                Source::Partition(at) => {
                    if memory.is_none() {
                        memory = Some(Rc::new(reserve_memory().await?));
                    }
                    let served =
                        local::lease_from_partition(&self.shard, request, *at, memory.clone());

                    // If nothing else is found, the consume meets this fault again, and reports it.
                    let Ok(served) = served.await else {
                        search.note_answer(&turn, false, None);
                        continue;
                    };
                    let offer = signals.board.offers.of_partition(at.partition);
                    search.note_answer(&turn, !served.records.is_empty(), offer);

                    let wants_more = request.subtract_delivered_from_limits(&served.records);
                    leased.join(served);
                    if !wants_more || (request.has_records && mono_ms() >= answer_by) {
                        break;
                    }
                }
            }
        }
        Ok(leased)
    }

    /// Returns the owner's records, or else its offer if it has made one.
    async fn ask_owner(
        &self,
        owner: &Arc<Member>,
        request: &LeaseRequest,
    ) -> Result<LeasedRecords, Option<Offer>> {
        let topic = request.topic;
        let patience_ms = {
            let mut schedule = self.remote_schedule.borrow_mut();
            schedule.level(topic, &owner.id).note_call(mono_ms());
            self.shard.ctx.lateness().slow_answer_ms() + schedule.round_trip_ms(&owner.id)
        };

        // Only a call with a ceiling is told the level.
        let request = LeaseRequest {
            turn_ceiling: request.turn_ceiling.or(Some(u32::MAX)),
            ..with_rounded_ahead(request)
        };
        let poll = self.start_poll(owner.clone(), &request, 0);
        let answer = match select(poll, pin!(sleep_ms(patience_ms))).await {
            Either::Left((answer, _)) => Some(answer),
            Either::Right(_) => None,
        };

        let now = mono_ms();
        let mut schedule = self.remote_schedule.borrow_mut();
        schedule.note_consume(topic, now);
        let level = schedule.level(topic, &owner.id);
        match answer {
            Some(Some(served)) => return Ok(served),
            Some(None) => {}
            None => level.note_silence(now),
        }

        let is_sparse = true;
        match level.knowledge(now, is_sparse) {
            Some(Knowledge::Current(offer)) => Err(Some(offer)),
            Some(Knowledge::Outdated { .. } | Knowledge::Unknown) | None => Err(None),
        }
    }
}
