//! Settles leases through any node, and repeats that while their owner is away.
//!
//! Invariants: a lease is asked about again until it is settled, stale, or the time is over. Settling twice does no
//! harm: the second time the lease is stale.

use super::calls::{self, Settle};
use super::handle::{Client, Kind};
use super::model::Lease;
use crate::error::{WireError, WireFault, code_is_transient};
use crate::limits;
use crate::runtime::Runtime;
use futures::FutureExt;
use narad_schema::client_capnp::node;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// One result a lease, in order.
type Results = Vec<Result<(), WireFault>>;

/// What a consumer says about leases.
#[derive(Clone)]
pub(super) enum Verdict {
    Settle(Settle),
    /// A nack with its delay in ms and its reason.
    Failed(u32, Rc<str>),
    /// Nobody has looked at the records.
    Unread,
    /// A postpone with its delay in ms.
    Postponed(u32),
    /// A reject with its reason.
    Rejected(Rc<str>),
}

impl Verdict {
    /// Sends it to one node, which forwards it to the owners.
    pub(super) async fn send<R: Runtime>(
        &self,
        runtime: &R,
        (node, time): (&node::Client, Duration),
        topic: &str,
        leases: &[Lease],
    ) -> Result<Results, WireError> {
        match self {
            Self::Settle(how) => calls::settle(runtime, node, time, topic, leases, *how).await,
            Self::Failed(delay_ms, reason) => {
                calls::nack(
                    runtime,
                    node,
                    time,
                    topic,
                    leases,
                    Some((*delay_ms, reason)),
                )
                .await
            }
            Self::Unread => calls::nack(runtime, node, time, topic, leases, None).await,
            Self::Postponed(delay_ms) => {
                calls::postpone(runtime, node, time, topic, leases, *delay_ms).await
            }
            Self::Rejected(reason) => {
                calls::reject(runtime, node, time, topic, leases, reason).await
            }
        }
    }
}

/// Whether a lease with this result may still be valid.
pub(super) fn is_open(result: &Result<(), WireFault>) -> bool {
    result
        .as_ref()
        .is_err_and(|fault| code_is_transient(fault.code))
}

impl<R: Runtime> Client<R> {
    /// Settles leases through any one node, which forwards them to the owners. While an owner is away, it asks again
    /// until the client's deadline. After that an ack or a nack is still repeated in the background, for two minutes.
    /// As long as that goes on, further calls ask once and join it, so one dead owner does not stall a worker.
    ///
    /// # Errors
    /// [`WireError`]; at worst the records come again.
    pub async fn settle_once(
        &self,
        topic: &str,
        leases: &[Lease],
        how: Settle,
    ) -> Result<Results, WireError> {
        self.settle_patiently(topic, leases, Verdict::Settle(how), self.options().deadline)
            .await
    }

    /// Nacks as [`Self::settle_once`] does, and says why. A record's dead letter has the reason of its last delivery.
    ///
    /// # Errors
    /// As [`Self::settle_once`].
    pub async fn nack_with_reason(
        &self,
        topic: &str,
        leases: &[Lease],
        delay_ms: u32,
        reason: &str,
    ) -> Result<Results, WireError> {
        let verdict = Verdict::Failed(delay_ms, reason.into());
        self.settle_patiently(topic, leases, verdict, self.options().deadline)
            .await
    }

    /// Gives back records that nobody has looked at: they are due at once, and their delivery does not count.
    ///
    /// # Errors
    /// As [`Self::settle_once`].
    pub async fn return_unread(&self, topic: &str, leases: &[Lease]) -> Result<Results, WireError> {
        self.settle_patiently(topic, leases, Verdict::Unread, self.options().deadline)
            .await
    }

    /// Gives records back for delivery after `delay_ms`, at most 12 h. Unlike a nack, it uses up no delivery.
    ///
    /// # Errors
    /// As [`Self::settle_once`]; `unsupported` while a member is of a release before 0.12.0.
    pub async fn postpone(
        &self,
        topic: &str,
        leases: &[Lease],
        delay_ms: u32,
    ) -> Result<Results, WireError> {
        let verdict = Verdict::Postponed(delay_ms);
        self.settle_patiently(topic, leases, verdict, self.options().deadline)
            .await
    }

    /// Makes dead letters of records at once. Where the topic has no dead-letter topic, each lease is `refused` and goes on.
    ///
    /// # Errors
    /// As [`Self::postpone`].
    pub async fn reject(
        &self,
        topic: &str,
        leases: &[Lease],
        reason: &str,
    ) -> Result<Results, WireError> {
        let verdict = Verdict::Rejected(reason.into());
        self.settle_patiently(topic, leases, verdict, self.options().deadline)
            .await
    }

    pub(super) async fn settle_patiently(
        &self,
        topic: &str,
        leases: &[Lease],
        verdict: Verdict,
        patience: Duration,
    ) -> Result<Results, WireError> {
        let repeating = self.repeating();
        let patience = if repeating.get() == 0 {
            patience
        } else {
            Duration::ZERO
        };
        let answer = self.settle_within(topic, leases, &verdict, patience).await;
        let open: Vec<Lease> = match &answer {
            Ok(results) => leases
                .iter()
                .zip(results)
                .filter(|(_, result)| is_open(result))
                .map(|(lease, _)| *lease)
                .collect(),
            Err(error) if error.is_transient() => leases.to_vec(),
            Err(_) => Vec::new(),
        };
        // A late extension would prolong a lease that its consumer has given up.
        let is_extend = matches!(verdict, Verdict::Settle(Settle::Extend { .. }));
        if !open.is_empty() && !is_extend && repeating.get() < limits::SETTLES_REPEATED_MAX {
            repeating.update(|count| count + 1);
            let (client, topic) = (self.clone(), topic.to_owned());
            let repeat = async move {
                let patience = Duration::from_millis(limits::SETTLE_REPEAT_MS);
                // If this fails, the records come again.
                let _ = client
                    .settle_within(&topic, &open, &verdict, patience)
                    .await;
                client.repeating().update(|count| count - 1);
            };
            self.runtime().spawn(repeat.boxed_local());
        }
        answer
    }

    pub(super) async fn settle_within(
        &self,
        topic: &str,
        leases: &[Lease],
        verdict: &Verdict,
        patience: Duration,
    ) -> Result<Results, WireError> {
        let until = Instant::now() + patience;
        let ask = async |leases: &[Lease]| {
            let options = self.options();
            let left = until.saturating_duration_since(Instant::now());
            let deadline = left.max(options.attempt.min(options.deadline));
            self.run(Kind::Question, deadline, async |node, _, time| {
                verdict
                    .send(self.runtime(), (&node, time), topic, leases)
                    .await
            })
            .await
        };
        let mut results = ask(leases).await?;
        let mut pause = Duration::from_millis(limits::CLIENT_PAUSE_MS);
        loop {
            let open: Vec<usize> = (0..leases.len())
                .filter(|at| is_open(&results[*at]))
                .collect();
            if open.is_empty() || Instant::now() + pause >= until {
                return Ok(results);
            }
            self.runtime().sleep(pause).await;
            // This node may be the one that cannot reach the owner.
            self.turn_to_next();
            pause = (2 * pause).min(Duration::from_millis(limits::CLIENT_PAUSE_MAX_MS));
            let again: Vec<Lease> = open.iter().map(|at| leases[*at]).collect();
            for (at, result) in open.into_iter().zip(ask(&again).await.unwrap_or_default()) {
                results[at] = result;
            }
        }
    }
}
