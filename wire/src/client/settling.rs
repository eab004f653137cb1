//! Sends acks, nacks and lease extensions through any node, and retries while the partition's owner
//! is unavailable.
//!
//! Invariants: a lease is retried until it is settled or stale, or the timeout passes. Settling
//! twice is harmless, because the second call finds the lease stale.

use super::calls::{self, Settle};
use super::failover::{CallKind, Route};
use super::handle::Client;
use super::model::{Explanation, Lease};
use crate::error::{WireError, WireFault, code_is_transient};
use crate::limits;
use crate::runtime::Runtime;
use futures::FutureExt;
use narad_schema::client_capnp::node;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// One result per lease, in order.
type Results = Vec<Result<(), WireFault>>;

/// A consumer's action on leases: ack, nack, extend, return, postpone or reject.
#[derive(Clone)]
pub(super) enum SettleAction {
    Settle(Settle),
    /// A nack with its delay in ms and its reason.
    Failed(u32, Explanation),
    /// Returns records that the application never saw; the delivery is not counted.
    Unread,
    /// Returns records for redelivery after this many ms; the delivery is not counted.
    Postponed(u32),
    /// Dead-letters records with this reason.
    Rejected(Explanation),
}

impl SettleAction {
    /// Sends the action to one node, which forwards it to the partition owners.
    pub(super) async fn send_to_node<R: Runtime>(
        &self,
        runtime: &R,
        node: &node::Client,
        timeout: Duration,
        topic: &str,
        leases: &[Lease],
    ) -> Result<Results, WireError> {
        match self {
            Self::Settle(how) => calls::settle(runtime, node, timeout, topic, leases, *how).await,
            Self::Failed(delay_ms, reason) => {
                calls::nack(
                    runtime,
                    node,
                    timeout,
                    topic,
                    leases,
                    Some((*delay_ms, reason)),
                )
                .await
            }
            Self::Unread => calls::nack(runtime, node, timeout, topic, leases, None).await,
            Self::Postponed(delay_ms) => {
                calls::postpone(runtime, node, timeout, topic, leases, *delay_ms).await
            }
            Self::Rejected(reason) => {
                calls::reject(runtime, node, timeout, topic, leases, reason).await
            }
        }
    }
}

/// Whether a failed ack, nack or extension is worth retrying, because its lease may still be valid.
pub(super) fn is_retryable(result: &Result<(), WireFault>) -> bool {
    result
        .as_ref()
        .is_err_and(|fault| code_is_transient(fault.code))
}

impl<R: Runtime> Client<R> {
    /// Acks, nacks or extends leases through any node, which forwards them to the owners. While an
    /// owner is unavailable, the call retries until the client's deadline. After that an ack or a
    /// nack is retried in the background for two minutes. Meanwhile further calls try only once
    /// before they move to the background, so one dead owner does not stall a worker.
    ///
    /// # Errors
    /// [`WireError`]; at worst the records are redelivered.
    pub async fn settle_once(
        &self,
        topic: &str,
        leases: &[Lease],
        how: Settle,
    ) -> Result<Results, WireError> {
        self.settle_with_background_retry(
            topic,
            leases,
            SettleAction::Settle(how),
            self.options().deadline,
        )
        .await
    }

    /// Nacks as [`Self::settle_once`] does, and says why. A record's dead letter has the reason of
    /// its last delivery.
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
        let verdict = SettleAction::Failed(delay_ms, reason.into());
        self.settle_with_background_retry(topic, leases, verdict, self.options().deadline)
            .await
    }

    /// Returns records that the application never saw. They are due at once, and their delivery
    /// does not count.
    ///
    /// # Errors
    /// As [`Self::settle_once`].
    pub async fn return_unread(&self, topic: &str, leases: &[Lease]) -> Result<Results, WireError> {
        self.settle_with_background_retry(
            topic,
            leases,
            SettleAction::Unread,
            self.options().deadline,
        )
        .await
    }

    /// Gives records back for delivery after `delay_ms`, at most 12 h. Unlike a nack, it uses up no
    /// delivery.
    ///
    /// # Errors
    /// As [`Self::settle_once`].
    pub async fn postpone(
        &self,
        topic: &str,
        leases: &[Lease],
        delay_ms: u32,
    ) -> Result<Results, WireError> {
        let verdict = SettleAction::Postponed(delay_ms);
        self.settle_with_background_retry(topic, leases, verdict, self.options().deadline)
            .await
    }

    /// Dead-letters records at once. If the topic has no dead-letter topic, each result is
    /// `refused` and the leases stay valid.
    ///
    /// # Errors
    /// As [`Self::postpone`].
    pub async fn reject(
        &self,
        topic: &str,
        leases: &[Lease],
        reason: &str,
    ) -> Result<Results, WireError> {
        let verdict = SettleAction::Rejected(reason.into());
        self.settle_with_background_retry(topic, leases, verdict, self.options().deadline)
            .await
    }

    /// Settles leases, and goes on in the background with those that need another try.
    pub(super) async fn settle_with_background_retry(
        &self,
        topic: &str,
        leases: &[Lease],
        verdict: SettleAction,
        patience: Duration,
    ) -> Result<Results, WireError> {
        let background_retries = self.background_settle_retry_count();
        // While earlier calls are still retried in the background, this one does not wait again.
        let patience = if background_retries.get() == 0 {
            patience
        } else {
            Duration::ZERO
        };

        let answer = self
            .settle_with_timeout(topic, leases, &verdict, patience, None)
            .await;

        let unsettled: Vec<Lease> = match &answer {
            Ok(results) => leases
                .iter()
                .zip(results)
                .filter(|(_, result)| is_retryable(result))
                .map(|(lease, _)| *lease)
                .collect(),
            Err(error) if error.is_transient() => leases.to_vec(),
            Err(_) => Vec::new(),
        };

        // A late extension would prolong a lease that its consumer has given up.
        let is_extend = matches!(verdict, SettleAction::Settle(Settle::Extend { .. }));
        if !unsettled.is_empty()
            && !is_extend
            && background_retries.get() < limits::BACKGROUND_SETTLE_CALLS_MAX
        {
            background_retries.update(|count| count + 1);
            let client = self.clone();
            let topic = topic.to_owned();
            let retry = async move {
                let patience = Duration::from_millis(limits::SETTLE_RETRY_TIMEOUT_MS);
                // If the background retries fail too, the records are redelivered.
                let _ = client
                    .settle_with_timeout(&topic, &unsettled, &verdict, patience, None)
                    .await;
                client
                    .background_settle_retry_count()
                    .update(|count| count - 1);
            };
            self.runtime().spawn(retry.boxed_local());
        }
        answer
    }

    /// Settles leases, and repeats those with a transient failure until `patience` has run out.
    /// The first attempt goes to `first`, unless that is sick.
    pub(super) async fn settle_with_timeout(
        &self,
        topic: &str,
        leases: &[Lease],
        verdict: &SettleAction,
        patience: Duration,
        first: Option<Rc<str>>,
    ) -> Result<Results, WireError> {
        let give_up_at = Instant::now() + patience;
        let mut route = Route::new(CallKind::Settle, first);
        let mut send = async |leases: &[Lease]| {
            let options = self.options();
            let time_left = give_up_at.saturating_duration_since(Instant::now());
            let deadline = time_left.max(options.attempt.min(options.deadline));
            let attempt = async |node, addr, timeout| {
                let results = verdict
                    .send_to_node(self.runtime(), &node, timeout, topic, leases)
                    .await?;
                Ok((results, addr))
            };
            let (results, addr) = self
                .call_with_failover(&mut route, deadline, attempt)
                .await?;

            // A retry goes through another node, since only this one may be cut off from the owner.
            route.tried.push(addr);
            Ok::<_, WireError>(results)
        };

        let mut results = send(leases).await?;
        let mut pause = Duration::from_millis(limits::CLIENT_PAUSE_MS);
        loop {
            let retry_indexes: Vec<usize> = (0..leases.len())
                .filter(|index| is_retryable(&results[*index]))
                .collect();
            if retry_indexes.is_empty() || Instant::now() + pause >= give_up_at {
                return Ok(results);
            }

            self.runtime().sleep(pause).await;
            pause = (2 * pause).min(Duration::from_millis(limits::CLIENT_PAUSE_MAX_MS));

            let retry_leases: Vec<Lease> =
                retry_indexes.iter().map(|index| leases[*index]).collect();
            for (index, result) in retry_indexes
                .into_iter()
                .zip(send(&retry_leases).await.unwrap_or_default())
            {
                results[index] = result;
            }
        }
    }
}
