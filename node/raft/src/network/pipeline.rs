//! Appends to one peer, several at a time.
//!
//! If each append waited for the answer to the last one, a proposal would take up to two round
//! trips. So appends overlap, spread over the round trip and limited in number and bytes.
//!
//! Raft tells from the order of the answers which request each belongs to, and read barriers rest
//! on that. So it gets the answers in the order of its requests, and none after the first failure.
//! An append can overtake an earlier one on its way, and the peer then reports a conflict that is
//! none. Such an append is sent again before Raft hears of it.

use super::{Call, PeerClient, Rpc};
use crate::limits::{
    APPEND_PAUSE_MIN, APPEND_PAUSE_NEARBY, APPENDS_IN_FLIGHT_BYTES, APPENDS_IN_FLIGHT_MAX,
    APPENDS_PER_ROUND_TRIP, MAX_MESSAGE_BYTES, NEARBY_MEMORY,
};
use crate::runtime::GlommioRuntime;
use crate::types::TypeConfig;
use crate::wire::{AppendReply, RaftMessageKind, to_bytes};
use futures::future::{Either, select};
use futures::{Stream, StreamExt};
use openraft::error::{NetworkError, RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use openraft::{AsyncRuntime, RPCTypes};
use std::collections::VecDeque;
use std::pin::pin;
use std::time::{Duration, Instant};

type Request = AppendEntriesRequest<TypeConfig>;

/// An append that waits for its answer.
struct Append {
    request: Request,
    sent: Instant,
    bytes: usize,
    /// Entries were left out to fit the message.
    shortened: bool,
    /// An earlier append was unanswered when this one was sent.
    overlaps: bool,
    call: Call<AppendReply>,
}

impl Append {
    fn send(client: &PeerClient, mut request: Request) -> Append {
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

    /// Records the reply, and returns it as Raft has to see it.
    fn check(&self, client: &PeerClient, reply: AppendReply) -> Rpc<AppendResult<TypeConfig>> {
        let answers = &client.shared.answers;
        match reply {
            AppendReply::Success => {
                // Entries that were left out to fit the message are not in `request` any more.
                let confirmed = self.request.last_log_id();
                answers.record(&client.target, &self.request.vote, confirmed);
                Ok(Ok(confirmed))
            }
            AppendReply::Conflict => {
                let Some(log_id) = self.request.prev_log_id else {
                    let message = "a conflict before the first entry";
                    return Err(NetworkError::from_string(message).into());
                };
                self.refuse_lost_log(client)?;

                answers.record(&client.target, &self.request.vote, None);
                Ok(Err(AppendError::Conflict { log_id, hint: None }))
            }
            AppendReply::HigherVote(vote) => Ok(Err(AppendError::HigherVote(vote))),
        }
    }

    /// Keeps a conflict from Raft if it contradicts what the peer has confirmed. Raft takes that
    /// for impossible.
    fn refuse_lost_log(&self, client: &PeerClient) -> Rpc<()> {
        let answers = &client.shared.answers;
        let node = &client.target;
        if !answers.has_lost_its_log(node, &self.request) {
            return Ok(());
        }

        if answers.record_lost_log(node) {
            tracing::error!(
                %node, addr = %client.addr,
                "this node confirmed Raft entries that it no longer has: was its data directory replaced? It gets \
                 no entries until it is started once with --restored"
            );
        }
        let message = format!("{node} lost Raft entries that it had confirmed");
        Err(RPCError::Unreachable(Unreachable::from_string(message)))
    }
}

/// Sends `requests` without waiting for earlier answers, and returns the answers in order.
pub(super) fn answers<'a>(
    client: &'a PeerClient,
    requests: impl Stream<Item = Request> + Unpin + 'a,
) -> impl Stream<Item = Rpc<AppendResult<TypeConfig>>> + 'a {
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
    async fn next_answer(&mut self) -> Option<Rpc<AppendResult<TypeConfig>>> {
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
            if matches!(answer, Ok(AppendReply::Conflict)) && self.in_flight[0].overlaps {
                self.send_again();
                continue;
            }

            let append = self.in_flight.pop_front()?;
            let answer = answer.and_then(|answer| append.check(self.client, answer));
            if matches!(answer, Ok(Ok(_))) {
                let round_trip = append.sent.elapsed();
                self.round_trip = Some(round_trip);
                if round_trip < APPEND_PAUSE_MIN {
                    self.nearby_until = append.sent + NEARBY_MEMORY;
                }
            } else {
                // Raft gets no answer after the first failure.
                self.requests = None;
                self.in_flight.clear();
            }

            return Some(answer);
        }
    }

    /// Waits for the oldest append's answer, or for a request when one may be sent. `None` if
    /// neither can come.
    async fn next_event(&mut self) -> Option<Either<Rpc<AppendReply>, Option<Request>>> {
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

    /// Repeats all appends in flight. The oldest may have overtaken its predecessor on a new
    /// connection. That predecessor is confirmed by now, so a second conflict is a real one.
    fn send_again(&mut self) {
        for earlier in std::mem::take(&mut self.in_flight) {
            self.send(earlier.request);
        }
    }
}
