//! The client handle, through which every call goes.

use super::attempts::Attempts;
use super::failover::{CallKind, Route, not_sent};
use super::probes::WatchedNodes;
use crate::credentials::Credentials;
use crate::error::{Subcode, WireError};
use crate::limits;
use crate::pool::{KnownNodes, NodePool, PoolOptions};
use crate::runtime::{DefaultRuntime, Runtime};
use narad_schema::client_capnp::node;
use std::cell::{Cell, RefCell, RefMut};
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The bootstrap servers and timeouts of a [`Client`].
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// `host:port` of the bootstrap nodes; one reachable node is enough.
    pub servers: Vec<String>,
    /// The timeout of a call, including all its retries.
    pub deadline: Duration,
    /// The timeout of one attempt of a query, which bounds the time lost on a stalled node.
    pub attempt: Duration,
    /// Connect timeout and reconnect backoff.
    pub pool: PoolOptions,
}

impl ClientOptions {
    /// Default options with these bootstrap servers.
    pub fn new(servers: Vec<String>) -> Self {
        Self {
            servers,
            deadline: Duration::from_millis(limits::CLIENT_DEADLINE_MS),
            attempt: Duration::from_millis(limits::CLIENT_ATTEMPT_MS),
            pool: PoolOptions::default(),
        }
    }
}

pub(super) struct ClientState<R: Runtime> {
    pool: NodePool<R>,
    options: ClientOptions,
    nodes: Rc<WatchedNodes>,
    /// Whether the background task that refreshes the member list is running.
    pub(super) is_watching: Cell<bool>,
    /// The number of ack and nack calls that are being retried in the background.
    repeating: Cell<usize>,
}

/// A client of a cluster. Clones share connections. Not `Send`: create one per executor.
pub struct Client<R: Runtime = DefaultRuntime> {
    pub(super) inner: Rc<ClientState<R>>,
    /// Set in a clone that has a deadline of its own.
    pub(super) own_options: Option<Rc<ClientOptions>>,
}

impl<R: Runtime> Clone for Client<R> {
    fn clone(&self) -> Self {
        Self {
            inner: self.inner.clone(),
            own_options: self.own_options.clone(),
        }
    }
}

impl Client<DefaultRuntime> {
    /// A client on the glommio executor of this thread. Connects when it is first used.
    pub fn new(servers: Vec<String>) -> Self {
        Self::with(DefaultRuntime {}, ClientOptions::new(servers))
    }
}

impl<R: Runtime> Client<R> {
    /// Creates a client that runs on the given async runtime.
    pub fn with(runtime: R, options: ClientOptions) -> Self {
        Self::secure(runtime, options, Credentials::default())
    }

    /// A client that uses TLS or a login; see [`Credentials::from_env`].
    pub fn secure(runtime: R, options: ClientOptions, credentials: Credentials) -> Self {
        let roster = Rc::new(RefCell::new(KnownNodes::new(&options.servers)));
        let pool = NodePool::with_membership_check(
            runtime,
            options.pool,
            credentials,
            Some(roster.clone()),
        );

        Self {
            inner: Rc::new(ClientState {
                nodes: WatchedNodes::new(pool.erased(), roster),
                pool,
                options,
                is_watching: Cell::new(false),
                repeating: Cell::new(0),
            }),
            own_options: None,
        }
    }

    /// A clone whose calls have this [timeout](ClientOptions::deadline).
    #[must_use]
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        let options = ClientOptions {
            deadline,
            ..self.options().clone()
        };

        Self {
            inner: self.inner.clone(),
            own_options: Some(Rc::new(options)),
        }
    }

    /// Confirms received responses to the nodes, and closes the connections. Call it before the
    /// executor ends, because a node revokes the leases of an unconfirmed response. Waits at most
    /// one second for unresponsive nodes.
    ///
    /// It closes every clone, and closing again does no harm. Later calls fail with
    /// `invalid`. Calls in flight are not waited for: they may fail with an unknown
    /// outcome, and what they lease is given back. So flush producers, close consumers and stop
    /// workers first.
    pub async fn close(&self) {
        self.inner.pool.close().await;
    }

    /// The async runtime on which the client runs.
    pub fn runtime(&self) -> &R {
        self.inner.pool.runtime()
    }

    /// The client's bootstrap servers and timeouts.
    pub fn options(&self) -> &ClientOptions {
        self.own_options.as_deref().unwrap_or(&self.inner.options)
    }

    /// The client's connection pool, for making single [`calls`](super::calls) to a chosen node.
    pub fn pool(&self) -> &NodePool<R> {
        &self.inner.pool
    }

    /// The node addresses that the client uses, bootstrap servers first.
    pub fn servers(&self) -> Vec<Rc<str>> {
        self.known_nodes().addresses().to_vec()
    }

    pub(super) fn nodes(&self) -> &Rc<WatchedNodes> {
        &self.inner.nodes
    }

    pub(super) fn background_settle_retry_count(&self) -> &Cell<usize> {
        &self.inner.repeating
    }

    pub(super) fn known_nodes(&self) -> RefMut<'_, KnownNodes> {
        self.inner.nodes.roster.borrow_mut()
    }

    /// Connects to the node at `addr`, waiting at most `time`. After a timeout the attempt
    /// continues for the next caller.
    ///
    /// # Errors
    /// [`WireError::Connect`], or the refusal of the login.
    pub async fn connect(&self, addr: &str, time: Duration) -> Result<node::Client, WireError> {
        let nodes = self.nodes();
        nodes
            .connect_within(addr, time, Box::pin(nodes.pool.node(addr)))
            .await
    }

    /// Connects to the first server that answers within `time`. Unlike a call, it makes only as
    /// many attempts as there are servers, so a wrong address is reported at once.
    ///
    /// # Errors
    /// As [`Self::connect`].
    pub async fn connect_any(&self, time: Duration) -> Result<(), WireError> {
        let until = Instant::now() + time;
        let mut route = Route::new(CallKind::Query, None);
        let mut outcome = self.nodes().connect(&mut route, time).await;

        for _ in 1..self.options().servers.len() {
            let time_left = until.saturating_duration_since(Instant::now());
            if time_left.is_zero() || !matches!(outcome, Err(WireError::Connect { .. })) {
                break;
            }
            outcome = self.nodes().connect(&mut route, time_left).await;
        }
        outcome.map(drop)
    }

    /// Runs a query with failover from node to node. `op` gets the node, its address and the
    /// attempt's timeout.
    pub(super) async fn call_idempotent<T>(
        &self,
        op: impl AsyncFn(node::Client, Rc<str>, Duration) -> Result<T, WireError>,
    ) -> Result<T, WireError> {
        let mut route = Route::new(CallKind::Query, None);
        self.call_with_failover(&mut route, self.options().deadline, op)
            .await
    }

    /// Sends a command to one node, and retries on another only if the command certainly had no
    /// effect.
    pub(super) async fn call_non_idempotent<T>(
        &self,
        op: impl AsyncFn(node::Client, Rc<str>, Duration) -> Result<T, WireError>,
    ) -> Result<T, WireError> {
        let mut route = Route::new(CallKind::Command, None);
        self.call_with_failover(&mut route, self.options().deadline, op)
            .await
    }

    /// Makes one attempt of a repeatable call that is meant for the node at `addr`.
    pub(super) async fn call_at<T>(
        &self,
        addr: &Rc<str>,
        kind: CallKind,
        op: impl AsyncFnOnce(node::Client, Duration) -> Result<T, WireError>,
    ) -> Result<T, WireError> {
        let node = match self.nodes().connect_to(addr, kind).await {
            // A refusal would end the caller, although other nodes may accept the login.
            Err(error) if error.subcode() == Some(Subcode::Unconfirmed) => {
                return Err(not_sent(addr, "it cannot confirm the login"));
            }
            outcome => outcome?,
        };
        let attempt = pin!(op(node, self.options().attempt));

        match self.nodes().watch(addr, kind, attempt).await {
            // The caller's next attempt logs in again, and is refused if the secret has changed.
            Err(error) if self.nodes().may_pass_after_login(&error) => {
                Err(not_sent(addr, "the login has ended"))
            }
            outcome => outcome,
        }
    }

    /// Calls one node after another until a call succeeds, an error is final, or `deadline` has
    /// passed.
    pub(super) async fn call_with_failover<T>(
        &self,
        route: &mut Route,
        deadline: Duration,
        op: impl AsyncFn(node::Client, Rc<str>, Duration) -> Result<T, WireError>,
    ) -> Result<T, WireError> {
        let kind = route.kind;
        let mut attempts = Attempts::new(self.nodes(), route, deadline, self.options().attempt);

        loop {
            let ((node, addr), timeout) = attempts.next().await?;
            let attempt = pin!(op(node, addr.clone(), timeout));

            match self.nodes().watch(&addr, kind, attempt).await {
                Ok(value) => {
                    attempts.succeed(&addr);
                    self.spawn_member_list_refresh();
                    return Ok(value);
                }
                Err(error) => attempts.fail(Some(addr), error).await?,
            }
        }
    }
}

/// Sends a request, fails with the `error` of its results if there is one, and else reads them.
macro_rules! answer {
    ($client:expr, $time:expr, $request:expr, |$results:ident| $read:expr) => {
        $crate::rpc::call_on($client.runtime(), $time, $request.send(), |$results| {
            $crate::convert::check($results.has_error(), $results.get_error())?;
            $read
        })
        .await
    };
}
pub(super) use answer;
