//! The former names of renamed methods, for programs written against earlier releases. Aliases of
//! types, functions and constants are in the modules that export them.

use crate::client::{Client, FullRecord, Produced, Record, RoundRobinProducer, Stored};
use crate::error::{WireError, WireFault};
use crate::pool::PeerPool;
use crate::rpc::{ConnectionState, MemoryReservation, MemoryShare};
use crate::runtime::{DefaultRuntime, Runtime};
use crate::tls::Certificates;
use crate::view::{FarewellView, MemberView};
use narad_core::ids::{ClusterId, NodeId, NodeIncarnation, PartitionIndex, RecoveryId};

#[doc(hidden)]
impl<R: Runtime> Client<R> {
    pub async fn farewell(
        &self,
        node: &str,
        line: Option<(ClusterId, Option<RecoveryId>)>,
    ) -> Result<FarewellView, WireError> {
        self.node_removal_status(node, line).await
    }
    pub async fn hand_over(
        &self,
        topic: &str,
        records: &[Record],
        partition: Option<PartitionIndex>,
    ) -> Result<Vec<Result<Produced, WireFault>>, WireError> {
        self.produce_salvaged(topic, records, partition).await
    }
    pub async fn hand_over_full(
        &self,
        topic: &str,
        records: &[FullRecord],
        partition: Option<PartitionIndex>,
    ) -> Result<Vec<Result<Stored, WireFault>>, WireError> {
        self.produce_salvaged_full(topic, records, partition).await
    }
    pub fn spreader(&self, topic: &str) -> RoundRobinProducer<R> {
        self.round_robin_producer(topic)
    }
}

#[doc(hidden)]
impl PeerPool<DefaultRuntime> {
    pub fn of_control(my_id: NodeId, my_incarnation: NodeIncarnation) -> Self {
        Self::for_control_plane(my_id, my_incarnation)
    }
}

#[doc(hidden)]
impl ConnectionState {
    pub fn allow(&self, bytes: Option<usize>) {
        self.set_unauthenticated_byte_limit(bytes);
    }
    pub fn allowance(&self) -> Option<usize> {
        self.unauthenticated_bytes_left()
    }
    pub fn owe(&self, bytes: u64) {
        self.add_unsent_bytes(bytes);
    }
    pub fn owed(&self) -> u64 {
        self.unsent_bytes()
    }
    pub async fn room(&self, bytes: u64) {
        self.wait_for_write_capacity(bytes).await;
    }
    #[must_use]
    pub fn try_take(&self, share: MemoryShare, bytes: u64) -> Option<MemoryReservation> {
        self.try_reserve_memory(share, bytes)
    }
    #[allow(clippy::disallowed_methods, reason = "it is that method's old name")]
    pub async fn take(&self, share: MemoryShare, bytes: u64) -> MemoryReservation {
        self.reserve_memory(share, bytes).await
    }
    pub fn set_arriving(&self, bytes: u64) {
        self.set_incoming_request_bytes(bytes);
    }
}

#[doc(hidden)]
impl Certificates {
    pub fn can_call(&self) -> Result<(), String> {
        self.check_client_auth()
    }
}

#[doc(hidden)]
impl MemberView {
    pub fn holds_back(&self) -> Vec<&'static str> {
        self.features_awaiting_upgrade()
    }
}
