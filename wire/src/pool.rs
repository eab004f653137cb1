//! Connection pools, with one connection per node address that all tasks of an executor share.
//!
//! Invariants: each address has at most one connection or connection attempt, which concurrent
//! callers share. A failed attempt starts a bounded exponential backoff with jitter, during which
//! callers get the last error at once. A closed connection is never handed out.

mod connection;
mod roster;
mod slots;

pub use connection::PoolOptions;
pub(crate) use connection::{PooledConnection, ProbeAnswer};
pub(crate) use roster::KnownNodes;
pub use slots::NodePool;

use crate::convert::check;
use crate::error::{ErrorCode, WireError, WireFault};
use crate::rpc::Endpoint;
use crate::runtime::{DefaultRuntime, Runtime, within};
use narad_core::ids::{ClusterId, NodeId, NodeIncarnation};
use narad_schema::client_capnp::node;
use narad_schema::peer_capnp::peer;
use std::rc::Rc;

/// A node's connections to its peers. There is one pool per executor, which clones share.
pub struct PeerPool<R: Runtime = DefaultRuntime> {
    nodes: NodePool<R>,
    me: Rc<(NodeId, NodeIncarnation)>,
    cluster: Rc<dyn Fn() -> Option<ClusterId>>,
}

impl<R: Runtime> Clone for PeerPool<R> {
    fn clone(&self) -> Self {
        Self {
            nodes: self.nodes.clone(),
            me: self.me.clone(),
            cluster: self.cluster.clone(),
        }
    }
}

impl PeerPool<DefaultRuntime> {
    /// A pool for this thread's glommio executor. A connection runs in the task queue of its first
    /// caller, so call from a latency-sensitive queue.
    pub fn new(my_id: NodeId, my_incarnation: NodeIncarnation) -> Self {
        Self::with(
            DefaultRuntime {},
            PoolOptions::default(),
            my_id,
            my_incarnation,
        )
    }

    /// As [`Self::new`], but connects directly to each peer's control core (its Raft thread),
    /// bypassing the shards.
    pub fn for_control_plane(my_id: NodeId, my_incarnation: NodeIncarnation) -> Self {
        let options = PoolOptions {
            door: Endpoint::Control,
            ..PoolOptions::default()
        };
        Self::with(DefaultRuntime {}, options, my_id, my_incarnation)
    }
}

impl<R: Runtime> PeerPool<R> {
    /// A pool with a custom runtime or timeouts.
    pub fn with(
        runtime: R,
        options: PoolOptions,
        my_id: NodeId,
        my_incarnation: NodeIncarnation,
    ) -> Self {
        Self {
            nodes: NodePool::new(runtime, options).for_peer_calls(),
            me: Rc::new((my_id, my_incarnation)),
            cluster: Rc::new(|| None),
        }
    }

    /// Makes the pool's connections use TLS with this node's certificate, if it has one.
    #[must_use]
    pub fn with_tls(self, tls: Option<std::sync::Arc<crate::tls::Tls>>) -> Self {
        let credentials = crate::credentials::Credentials { tls, login: None };
        Self {
            nodes: NodePool::secure(
                self.nodes.runtime().clone(),
                *self.nodes.options(),
                credentials,
            )
            .for_peer_calls(),
            ..self
        }
    }

    /// Sends this node's cluster id, if known, on every new connection, so that a node of another
    /// cluster at a reused address refuses the connection.
    #[must_use]
    pub fn in_cluster(self, cluster: impl Fn() -> Option<ClusterId> + 'static) -> Self {
        Self {
            cluster: Rc::new(cluster),
            ..self
        }
    }

    /// The peer interface of node `node` at `addr`. Fails if a different node responds there,
    /// because addresses can be reassigned.
    ///
    /// # Errors
    /// [`WireError::Connect`] when there is no connection (nothing was sent; it says when the next
    /// attempt makes sense); [`WireError::Fault`] when the node refuses us.
    pub async fn peer(&self, node: &NodeId, addr: &str) -> Result<peer::Client, WireError> {
        Ok(self.greet(node, addr).await?.0)
    }

    /// As [`Self::peer`], with the process that answers.
    ///
    /// # Errors
    /// As [`Self::peer`].
    pub async fn peer_and_process(
        &self,
        node: &NodeId,
        addr: &str,
    ) -> Result<(peer::Client, NodeIncarnation), WireError> {
        let (peer, conn) = self.greet(node, addr).await?;
        let incarnation = conn.remote_node_info().incarnation;
        Ok((peer, NodeIncarnation(incarnation)))
    }

    /// Connects to a member, checks that it is the one that answers, and returns its peer
    /// interface.
    async fn greet(
        &self,
        node: &NodeId,
        addr: &str,
    ) -> Result<(peer::Client, Rc<PooledConnection>), WireError> {
        let conn = self.nodes.get_or_connect(addr).await?;
        let info = conn.remote_node_info();
        if info.id != node.0 {
            // The connection stays: it may be that of a living member at a dead one's address.
            self.nodes.look_for_another_process(addr, &conn);
            return Err(WireError::Connect {
                addr: addr.to_owned(),
                message: format!("node {} answers there, expected {node}", info.id),
                retry_after_ms: 0,
            });
        }

        // A node that has learnt its cluster since the handshake has not been checked against it.
        let cluster = (self.cluster)();
        if let Some(peer) = conn.cached_peer_rpc_client(cluster) {
            return Ok((peer, conn));
        }

        let peer = self
            .shake_hands(addr, &conn, cluster)
            .await
            .inspect_err(|_| {
                self.nodes.look_for_another_process(addr, &conn);
            })?;
        conn.cache_peer_rpc_client(cluster, peer.clone());
        Ok((peer, conn))
    }

    /// Tells the other node who this one is, in exchange for its peer interface.
    async fn shake_hands(
        &self,
        addr: &str,
        conn: &PooledConnection,
        cluster: Option<ClusterId>,
    ) -> Result<peer::Client, WireError> {
        let mut request = conn.node_rpc_client().peer_request();
        request.get().set_node(&self.me.0.0);
        request.get().set_incarnation(self.me.1.0);
        request.get().set_cluster(cluster.map_or(0, |id| id.0));

        let runtime = self.nodes.runtime();
        let deadline = self.nodes.options().connect_deadline;
        let response = within(runtime, deadline, request.send().promise).await;
        let response = match response {
            Ok(response) => response,
            Err(error) => {
                // Only the handshake was sent, so report a connect error, which means that nothing
                // took effect.
                self.failed(addr);
                return Err(WireError::Connect {
                    addr: addr.to_owned(),
                    message: error.to_string(),
                    retry_after_ms: 0,
                });
            }
        };

        let results = response.get()?;
        check(results.has_error(), results.get_error())?;
        if !results.has_peer() {
            return Err(WireError::Fault(WireFault::new(
                ErrorCode::Unsupported,
                format!("the node at {addr} offers no peer interface"),
            )));
        }
        Ok(results.get_peer()?)
    }

    /// The client interface of node `node` at `addr`. That interface does not check the cluster id,
    /// so the peer handshake runs first.
    ///
    /// # Errors
    /// [`WireError::Connect`] when there is no connection, or the node is of another cluster.
    pub async fn member(&self, node: &NodeId, addr: &str) -> Result<node::Client, WireError> {
        match self.greet(node, addr).await {
            Ok((_, conn)) => Ok(conn.node_rpc_client().clone()),
            Err(error @ WireError::Connect { .. }) => Err(error),
            Err(error) => Err(WireError::Connect {
                addr: addr.to_owned(),
                message: error.to_string(),
                retry_after_ms: 0,
            }),
        }
    }

    /// Whether this very process answers at `addr`.
    ///
    /// # Errors
    /// [`WireError::Connect`] when there is no connection.
    pub async fn is_self(&self, addr: &str) -> Result<bool, WireError> {
        let info = self.nodes.info(addr).await?;
        Ok(info.incarnation == self.me.1.0)
    }

    /// The client interface of the node at `addr`, without checking the node's identity.
    ///
    /// # Errors
    /// [`WireError::Connect`] when there is no connection.
    pub async fn node(&self, addr: &str) -> Result<node::Client, WireError> {
        self.nodes.node(addr).await
    }

    /// Discards a connection that a caller found broken ([`WireError::connection_lost`]), so that
    /// the next caller reconnects.
    pub fn failed(&self, addr: &str) {
        self.nodes.failed(addr);
    }

    /// Lets the next caller connect to `addr` at once, although the last attempts have failed.
    pub fn end_backoff(&self, addr: &str) {
        self.nodes.end_backoff(addr);
    }

    /// Ends every connection to an address that `keep` does not name, so that removed members do
    /// not linger.
    pub fn retain(&self, keep: impl Fn(&str) -> bool) {
        self.nodes.retain(keep);
    }
}
