//! Appends to one peer, several at a time.
//!
//! Keeps true: Raft gets the answers in the order of its requests, and none after the first that is
//! no full success; an append that overtook an earlier one is sent again, and does not count as a
//! conflict.

use super::{Call, PeerClient, Rpc};
use crate::limits::{
    APPEND_PAUSE_MIN, APPEND_PAUSE_NEARBY, APPENDS_IN_FLIGHT_BYTES, APPENDS_IN_FLIGHT_MAX,
    APPENDS_PER_ROUND_TRIP, MAX_MESSAGE_BYTES, NEARBY_MEMORY,
};
use crate::runtime::GlommioRuntime;
use crate::types::{LogId, TypeConfig};
use crate::wire::{RaftMessageKind, to_bytes};
use futures::future::{Either, select};
use futures::{Stream, StreamExt};
use narad_core::quorum::RequestNumber;
use openraft::error::{NetworkError, RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, StreamAppendResult};
use openraft::{AsyncRuntime, RPCTypes};
use std::collections::VecDeque;
use std::pin::pin;
use std::time::{Duration, Instant};

type Request = AppendEntriesRequest<TypeConfig>;
type Response = AppendEntriesResponse<TypeConfig>;

/// The last entry that a peer has after it accepted `request`.
pub(super) fn last_log_id(request: &Request) -> Option<LogId> {
    let last = request.entries.last();
    last.map(|entry| entry.log_id).or(request.prev_log_id)
}

/// An append that waits for its answer.
pub(super) struct Append {
    request: Request,
    /// See [`super::answers::PeerAnswers::next_number`].
    number: RequestNumber,
    sent: Instant,
    bytes: usize,
    /// Entries were left out to fit the message.
    shortened: bool,
    /// An earlier append was unanswered when this one was sent.
    overlaps: bool,
    call: Call<Response>,
}

impl Append {
    pub(super) fn send(client: &PeerClient, mut request: Request) -> Append {
        // The log hands out what fits; this covers entries that are longer on the wire than the log
        // counted.
        let mut shortened = false;
        let mut body = to_bytes(&request);
        while body.len() > MAX_MESSAGE_BYTES && request.entries.len() > 1 {
            request.entries.truncate(request.entries.len() / 2);
            shortened = true;
            body = to_bytes(&request);
        }

        Append {
            request,
            number: client.shared.answers.next_number(),
            sent: Instant::now(),
            bytes: body.len(),
            shortened,
            overlaps: false,
            call: client.ask(
                RaftMessageKind::AppendEntries,
                body,
                RPCTypes::AppendEntries,
            ),
        }
    }

    pub(super) async fn answer(mut self, client: &PeerClient) -> Rpc<Response> {
        let answer = (&mut self.call).await?;
        self.check(client, answer)
    }

    /// Records the answer, and returns it as Raft has to see it.
    fn check(&self, client: &PeerClient, answer: Response) -> Rpc<Response> {
        if answer.is_conflict() && self.request.prev_log_id.is_none() {
            return Err(NetworkError::from_string("a conflict before the first entry").into());
        }

        let answers = &client.shared.answers;
        let node = &client.target;
        if answer.is_conflict() && answers.has_lost_its_log(node, &self.request) {
            if answers.record_lost_log(node) {
                tracing::error!(
                    %node, addr = %client.addr,
                    "this node confirmed Raft entries that it no longer has: was its data directory replaced? It gets \
                     no entries until it is started once with --restored"
                );
            }
            let message = format!("{node} lost Raft entries that it had confirmed");
            return Err(RPCError::Unreachable(Unreachable::from_string(message)));
        }

        // Raft must not take the entries that were left out of the message for accepted.
        let answer = match answer {
            Response::Success if self.shortened => {
                Response::PartialSuccess(last_log_id(&self.request))
            }
            answer => answer,
        };

        let confirmed = match answer {
            Response::Success => last_log_id(&self.request),
            Response::PartialSuccess(last_accepted) => last_accepted,
            Response::Conflict => None,
            Response::HigherVote(_) => return Ok(answer),
        };
        answers.record(node, &self.request.vote, self.number, confirmed);
        Ok(answer)
    }
}

/// Sends `requests` without waiting for earlier answers, and returns the answers in order.
pub(super) fn answers<'a>(
    client: &'a PeerClient,
    requests: impl Stream<Item = Request> + Unpin + 'a,
) -> impl Stream<Item = Rpc<StreamAppendResult<TypeConfig>>> + 'a {
    let pipeline = Pipeline {
        client,
        requests: Some(requests),
        in_flight: VecDeque::new(),
        round_trip: None,
        nearby_until: Instant::now(),
    };
    futures::stream::unfold(pipeline, async |mut pipeline| {
        Some((pipeline.next_answer().await?, pipeline))
    })
}

struct Pipeline<'a, S> {
    client: &'a PeerClient,
    /// `None` once nothing more is sent.
    requests: Option<S>,
    in_flight: VecDeque<Append>,
    /// How long the latest successful append took.
    round_trip: Option<Duration>,
    /// Until when a quick answer shows that the link is short.
    nearby_until: Instant,
}

impl<S: Stream<Item = Request> + Unpin> Pipeline<'_, S> {
    /// Sends requests as they come, until the oldest append in flight is answered.
    async fn next_answer(&mut self) -> Option<Rpc<StreamAppendResult<TypeConfig>>> {
        loop {
            let answer = match self.next_event().await? {
                Either::Left(answer) => answer,
                Either::Right(Some(request)) => {
                    self.send(request);
                    continue;
                }
                // Raft has no more requests, but those in flight are still answered.
                Either::Right(None) => {
                    self.requests = None;
                    continue;
                }
            };

            // This append may only have overtaken an earlier one, which is no real conflict.
            if matches!(answer, Ok(Response::Conflict)) && self.in_flight[0].overlaps {
                self.send_again();
                continue;
            }

            let append = self.in_flight.pop_front()?;
            let answer = answer.and_then(|answer| append.check(self.client, answer));
            if matches!(answer, Ok(Response::Success)) {
                let round_trip = append.sent.elapsed();
                self.round_trip = Some(round_trip);
                if round_trip < APPEND_PAUSE_MIN {
                    self.nearby_until = append.sent + NEARBY_MEMORY;
                }
            } else {
                // Raft gets no answer after the first that is no full success.
                self.requests = None;
                self.in_flight.clear();
            }

            let prev = append.request.prev_log_id;
            let last = last_log_id(&append.request);
            return Some(answer.map(|answer| answer.into_stream_result(prev, last)));
        }
    }

    /// Waits for the oldest append's answer, or for a request when one may be sent. `None` if
    /// neither can come.
    async fn next_event(&mut self) -> Option<Either<Rpc<Response>, Option<Request>>> {
        let due = self.next_overlap();
        let Some(oldest) = self.in_flight.front_mut() else {
            return Some(Either::Right(self.requests.as_mut()?.next().await));
        };
        let (Some(due), Some(requests)) = (due, &mut self.requests) else {
            return Some(Either::Left((&mut oldest.call).await));
        };
        let request = pin!(async {
            if Instant::now() < due {
                GlommioRuntime::sleep_until(due).await;
            }
            requests.next().await
        });
        Some(match select(&mut oldest.call, request).await {
            Either::Left((answer, _)) => Either::Left(answer),
            Either::Right((request, _)) => Either::Right(request),
        })
    }

    /// When another append may join those in flight. `None`: not before an answer.
    fn next_overlap(&self) -> Option<Instant> {
        // The first append goes alone: until one succeeds, the peer may be down, and Raft pauses
        // before each request.
        let latest = self.in_flight.back()?.sent;
        let least = match latest < self.nearby_until {
            true => APPEND_PAUSE_NEARBY,
            false => APPEND_PAUSE_MIN,
        };
        let pause = (self.round_trip? / APPENDS_PER_ROUND_TRIP).max(least);
        let bytes: usize = self.in_flight.iter().map(|append| append.bytes).sum();
        let has_room =
            self.in_flight.len() < APPENDS_IN_FLIGHT_MAX && bytes < APPENDS_IN_FLIGHT_BYTES;
        has_room.then_some(latest + pause)
    }

    fn send(&mut self, request: Request) {
        let mut append = Append::send(self.client, request);
        append.overlaps = !self.in_flight.is_empty();
        if append.shortened {
            // The next request would leave a gap. Raft begins a new stream behind what the peer
            // confirms.
            self.requests = None;
        }
        self.in_flight.push_back(append);
    }

    /// Repeats all appends in flight. The oldest may have overtaken its predecessor, on a new
    /// connection or inside an older release. That predecessor is confirmed by now, so a second
    /// conflict is a real one.
    fn send_again(&mut self) {
        for earlier in std::mem::take(&mut self.in_flight) {
            self.send(earlier.request);
            if let Some(again) = self.in_flight.back_mut() {
                again.shortened = earlier.shortened;
            }
        }
    }
}
