//! The client handle, with its choice of node and its failover.
//!
//! Invariants: a query is retried on one node after another until one responds or the deadline
//! passes; a command is retried only if it certainly had no effect. Time spent connecting counts
//! towards the deadline.

use crate::credentials::Credentials;
use crate::error::{ErrorCode, WireError};
use crate::limits;
use crate::pool::{KnownNodes, NodePool, PoolOptions};
use crate::runtime::{DefaultRuntime, Runtime};
use futures::future::{Either, select};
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
    roster: Rc<RefCell<KnownNodes>>,
    /// Whether the background task that refreshes the member list is running.
    pub(super) is_watching: Cell<bool>,
    /// The number of ack and nack calls that are being retried in the background.
    repeating: Cell<usize>,
}

/// A client of a cluster. Clones share connections. Not `Send`: create one per executor.
pub struct Client<R: Runtime = DefaultRuntime> {
    pub(super) inner: Rc<ClientState<R>>,
}

impl<R: Runtime> Clone for Client<R> {
    fn clone(&self) -> Self {
        Self {
            inner: self.inner.clone(),
        }
    }
}

impl Client<DefaultRuntime> {
    /// A client on the glommio executor of this thread. Connects when it is first used.
    pub fn new(servers: Vec<String>) -> Self {
        Self::with(DefaultRuntime {}, ClientOptions::new(servers))
    }
}

/// Whether a call is safe to repeat, which decides if it is retried after an unknown outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallIdempotency {
    Query,
    Command,
}

impl<R: Runtime> Client<R> {
    /// Creates a client that runs on the given async runtime.
    pub fn with(runtime: R, options: ClientOptions) -> Self {
        Self::secure(runtime, options, Credentials::default())
    }

    /// A client that uses TLS or a login; see [`Credentials::from_env`].
    pub fn secure(runtime: R, options: ClientOptions, credentials: Credentials) -> Self {
        let roster = Rc::new(RefCell::new(KnownNodes::new(&options.servers)));
        Self {
            inner: Rc::new(ClientState {
                pool: NodePool::with_membership_check(
                    runtime,
                    options.pool,
                    credentials,
                    Some(roster.clone()),
                ),
                options,
                roster,
                is_watching: Cell::new(false),
                repeating: Cell::new(0),
            }),
        }
    }

    /// Confirms received responses to the nodes, and closes the connections. Call it before the
    /// executor ends, because a node revokes the leases of an unconfirmed response. Waits at most
    /// one second for unresponsive nodes.
    ///
    /// It closes every clone, and closing again does no harm. Later calls fail with
    /// [`ErrorCode::Invalid`]. Calls in flight are not waited for: they may fail with an unknown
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
        &self.inner.options
    }

    /// The client's connection pool, for making single [`calls`](super::calls) to a chosen node.
    pub fn pool(&self) -> &NodePool<R> {
        &self.inner.pool
    }

    /// The node addresses that the client uses, bootstrap servers first.
    pub fn servers(&self) -> Vec<Rc<str>> {
        self.known_nodes().addresses().to_vec()
    }

    /// Makes the next call start at the next node in the list.
    pub(super) fn prefer_next_node(&self) {
        let mut roster = self.known_nodes();
        if let Some(next) = roster.nth_failover_address(1) {
            roster.set_preferred_address(&next);
        }
    }

    pub(super) fn background_settle_retry_count(&self) -> &Cell<usize> {
        &self.inner.repeating
    }

    pub(super) fn known_nodes(&self) -> RefMut<'_, KnownNodes> {
        self.inner.roster.borrow_mut()
    }

    /// Connects to the node at `addr`, waiting at most `time`. After a timeout the attempt
    /// continues for the next caller.
    ///
    /// # Errors
    /// [`WireError::Connect`], or the refusal of the login.
    pub async fn connect(&self, addr: &str, time: Duration) -> Result<node::Client, WireError> {
        // The timer is created lazily, so an existing connection needs none.
        let over = async { self.runtime().sleep(time).await };
        match select(pin!(self.inner.pool.node(addr)), pin!(over)).await {
            Either::Left((node, _)) => node,
            Either::Right(_) => Err(WireError::Connect {
                addr: addr.to_owned(),
                message: format!("no answer within {} ms", time.as_millis()),
                retry_after_ms: 0,
            }),
        }
    }

    /// Runs a query with failover from node to node. `op` gets the node, its address and the
    /// attempt's timeout.
    pub(super) async fn call_idempotent<T>(
        &self,
        op: impl AsyncFn(node::Client, Rc<str>, Duration) -> Result<T, WireError>,
    ) -> Result<T, WireError> {
        self.call_with_failover(CallIdempotency::Query, self.inner.options.deadline, op)
            .await
    }

    /// Sends a command to one node, and retries on another only if the command certainly had no
    /// effect.
    pub(super) async fn call_non_idempotent<T>(
        &self,
        op: impl AsyncFn(node::Client, Rc<str>, Duration) -> Result<T, WireError>,
    ) -> Result<T, WireError> {
        self.call_with_failover(CallIdempotency::Command, self.inner.options.deadline, op)
            .await
    }

    /// Calls one node after another until a call succeeds, an error is final, or `deadline` has
    /// passed.
    pub(super) async fn call_with_failover<T>(
        &self,
        kind: CallIdempotency,
        deadline: Duration,
        op: impl AsyncFn(node::Client, Rc<str>, Duration) -> Result<T, WireError>,
    ) -> Result<T, WireError> {
        let until = Instant::now() + deadline;
        let mut redirect: Option<Rc<str>> = None;
        let mut nodes_tried = 0usize;
        let mut last_error: Option<WireError> = None;
        loop {
            let time_left = until.saturating_duration_since(Instant::now());
            let min_attempt = Duration::from_millis(limits::CLIENT_LEAST_ATTEMPT_MS);
            if time_left.is_zero() || (time_left < min_attempt && last_error.is_some()) {
                return Err(last_error.unwrap_or_else(|| WireError::timeout(deadline)));
            }

            let (addr, is_in_turn) = match redirect.take() {
                Some(addr) => (addr, false),
                None => (self.nth(nodes_tried)?, true),
            };
            let timeout = match kind {
                CallIdempotency::Query => time_left.min(self.inner.options.attempt),
                CallIdempotency::Command => time_left,
            };

            let error = match self.attempt(&addr, timeout, &op).await {
                Ok(value) => {
                    // Switch the preferred node only after a failover, or a finished long poll
                    // would switch back to a node that other calls have abandoned.
                    if is_in_turn && nodes_tried > 0 {
                        self.known_nodes().set_preferred_address(&addr);
                    }
                    self.spawn_member_list_refresh();
                    return Ok(value);
                }
                Err(error) => error,
            };

            let may_retry = error.is_transient()
                && !self.pool().is_closed()
                && (kind == CallIdempotency::Query || !error.outcome_unknown())
                && error.code() != Some(ErrorCode::Refused);
            if !may_retry {
                return Err(whole(error, until, deadline));
            }

            // Follow a fault that names another node, but not twice in a row.
            if let Some(fault) = error.fault()
                && !fault.node.is_empty()
                && *fault.node != *addr
                && is_in_turn
            {
                redirect = Some(Rc::from(fault.node.as_str()));
            } else {
                nodes_tried += usize::from(is_in_turn);
                self.pause(nodes_tried, &error, until).await;
            }

            last_error = Some(match (error, last_error) {
                // Keep the earlier error, which is more informative than a timeout.
                (WireError::Timeout { .. }, Some(earlier_error)) => earlier_error,
                // Behind a proxy, members' advertised addresses are always unreachable, so keep the
                // earlier error.
                (WireError::Connect { .. }, Some(earlier_error))
                    if !self.known_nodes().is_bootstrap_address(&addr) =>
                {
                    earlier_error
                }
                (error, _) => whole(error, until, deadline),
            });
        }
    }

    /// Backs off after every known node has been tried without success.
    async fn pause(&self, tried: usize, error: &WireError, until: Instant) {
        if !tried.is_multiple_of(self.known_nodes().addresses().len().max(1)) {
            return;
        }
        let advised = match error {
            WireError::Connect { retry_after_ms, .. } => *retry_after_ms,
            WireError::Fault(fault) => fault.retry_after_ms,
            _ => 0,
        };
        let pause = u64::from(advised).clamp(limits::CLIENT_PAUSE_MS, limits::CLIENT_PAUSE_MAX_MS);
        let left = until.saturating_duration_since(Instant::now());
        let pause = Duration::from_millis(pause).min(left);
        self.runtime().sleep(pause).await;
    }

    fn nth(&self, tried: usize) -> Result<Rc<str>, WireError> {
        self.known_nodes()
            .nth_failover_address(tried)
            .ok_or_else(|| WireError::Connect {
                addr: String::new(),
                message: "no server was named".into(),
                retry_after_ms: 0,
            })
    }

    async fn attempt<T>(
        &self,
        addr: &Rc<str>,
        time: Duration,
        op: impl AsyncFn(node::Client, Rc<str>, Duration) -> Result<T, WireError>,
    ) -> Result<T, WireError> {
        let started = Instant::now();
        let patience = match self.known_nodes().is_bootstrap_address(addr) {
            true => time,
            false => time.min(Duration::from_millis(limits::DISCOVERED_NODE_CONNECT_MS)),
        };
        let node = self.connect(addr, patience).await?;
        let left = time.saturating_sub(started.elapsed());
        let result = op(node, addr.clone(), left.max(Duration::from_millis(1))).await;
        if let Err(error) = &result
            && error.connection_lost()
        {
            self.inner.pool.failed(addr);
        }
        result
    }
}

/// Makes a timeout error report the time of all attempts, not only of the last one.
fn whole(error: WireError, until: Instant, deadline: Duration) -> WireError {
    match error {
        WireError::Timeout { .. } => {
            let left = until.saturating_duration_since(Instant::now());
            WireError::timeout(deadline.saturating_sub(left))
        }
        other => other,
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
