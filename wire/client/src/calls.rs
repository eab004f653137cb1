//! The calls about leases and topics, below the typed layer.

use crate::view::{KeysView, PurgeView};
use crate::{CancelOutcome, Client, Lease, Settled, WireError, millis, view};
use narad_wire::client::calls::Settle;
use std::time::Duration;

impl Client {
    async fn settle(&self, topic: &str, leases: &[Lease], how: Settle) -> Settled {
        let topic = topic.to_owned();
        let leases = leases.to_vec();
        self.with(move |client| async move { client.settle_once(&topic, &leases, how).await })
            .await
    }

    /// Marks the leased records as processed.
    pub async fn ack(&self, topic: &str, leases: &[Lease]) -> Settled {
        self.settle(topic, leases, Settle::Ack).await
    }

    /// The records are delivered again after `delay`; zero leaves that to the topic's retry
    /// backoff.
    pub async fn nack(&self, topic: &str, leases: &[Lease], delay: Duration) -> Settled {
        self.settle(
            topic,
            leases,
            Settle::Nack {
                delay_ms: millis(delay),
            },
        )
        .await
    }

    /// As [`Self::nack`], and says why. A record's dead letter has the reason of its last delivery.
    pub async fn nack_with_reason(
        &self,
        topic: &str,
        leases: &[Lease],
        delay: Duration,
        reason: &str,
    ) -> Settled {
        let topic = topic.to_owned();
        let leases = leases.to_vec();
        let reason = reason.to_owned();
        self.with(async move |client| {
            client
                .nack_with_reason(&topic, &leases, millis(delay), &reason)
                .await
        })
        .await
    }

    /// The records are delivered again after `delay`, and this delivery does not count.
    pub async fn postpone(&self, topic: &str, leases: &[Lease], delay: Duration) -> Settled {
        let topic = topic.to_owned();
        let leases = leases.to_vec();
        self.with(async move |client| client.postpone(&topic, &leases, millis(delay)).await)
            .await
    }

    /// Dead-letters the records at once. Without a dead-letter topic, each is refused and its lease
    /// stays valid.
    pub async fn reject(&self, topic: &str, leases: &[Lease], reason: &str) -> Settled {
        let topic = topic.to_owned();
        let leases = leases.to_vec();
        let reason = reason.to_owned();
        self.with(async move |client| client.reject(&topic, &leases, &reason).await)
            .await
    }

    /// Cancels the unfinished record with this dedup id and key, and frees the id. The topic needs
    /// `dedup_until_done`.
    ///
    /// # Errors
    /// [`WireError`]; see [`WireError::outcome_unknown`].
    pub async fn cancel(
        &self,
        topic: &str,
        dedup_id: &[u8],
        key: Option<&[u8]>,
    ) -> Result<CancelOutcome, WireError> {
        let topic = topic.to_owned();
        let id = dedup_id.to_vec();
        let key = key.map(<[u8]>::to_vec);
        self.with(async move |client| client.cancel(&topic, &id, key.as_deref()).await)
            .await
    }

    /// The keys of a fair, ordered or replacing topic that have the most jobs: 1 to 100.
    ///
    /// # Errors
    /// [`WireError`]; [`ErrorCode::Refused`](crate::ErrorCode::Refused) for a plain topic.
    pub async fn keys(&self, topic: &str, max_keys: u32) -> Result<KeysView, WireError> {
        let topic = topic.to_owned();
        self.with(async move |client| client.keys(&topic, max_keys).await)
            .await
    }

    /// Ends every job with this key that was confirmed before the call, also those in flight. A dry
    /// run only counts them. It is complete only if [`PurgeView::unreached`] is empty. A purge that
    /// takes longer than a call goes on at the nodes, and a repeat waits for it again.
    ///
    /// # Errors
    /// As [`Self::keys`]; see [`WireError::outcome_unknown`]. A repeat also ends newer jobs.
    pub async fn purge_key(
        &self,
        topic: &str,
        key: &[u8],
        dry_run: bool,
    ) -> Result<PurgeView, WireError> {
        let topic = topic.to_owned();
        let key = key.to_vec();
        let answer = self.with(async move |client| client.purge_key(&topic, &key, dry_run).await);
        Ok(answer.await?.purged)
    }

    /// Creates a topic unless it exists, as [`Queue::create`](crate::Queue::create) does, and
    /// returns it. 0 `partitions` selects the default.
    ///
    /// # Errors
    /// As [`Queue::create`](crate::Queue::create).
    pub async fn ensure_topic(
        &self,
        name: &str,
        partitions: u32,
        settings: &view::Settings,
    ) -> Result<view::TopicView, WireError> {
        let name = name.to_owned();
        let settings = settings.clone();
        self.with(async move |client| client.ensure_topic(&name, partitions, &settings).await)
            .await
    }

    /// Extends the leases to `visibility` from now.
    pub async fn extend(&self, topic: &str, leases: &[Lease], visibility: Duration) -> Settled {
        self.settle(
            topic,
            leases,
            Settle::Extend {
                visibility_ms: millis(visibility),
            },
        )
        .await
    }
}
