//! The connection pool's state for each address: connected, connecting, or backing off after a
//! failure.

mod redial;

use super::KnownNodes;
use super::connection::{Dialler, Outcome, PoolOptions, PooledConnection, establish, message_of};
use crate::credentials::Credentials;
use crate::error::{ErrorCode, WireError, WireFault};
use crate::limits;
use crate::rpc::MessageLoopKind;
use crate::runtime::{AnyRuntime, Runtime, others_first, within};
use crate::view::NodeView;
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{Shared, join_all};
use narad_core::backoff::Doubling;
use narad_schema::client_capnp::node;
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::rc::Rc;
use std::time::{Duration, Instant};

enum State {
    Live(Rc<PooledConnection>),
    Connecting {
        attempt: Shared<oneshot::Receiver<Outcome>>,
        began: Instant,
    },
    Waiting {
        until: Instant,
        message: String,
    },
    Idle,
}

struct Slot {
    state: State,
    /// The number of consecutive failed attempts to connect to this address.
    failures: u32,
    /// The connections that fell silent or lost their login, the latest first. Closing one would
    /// fail its open produces and revoke the leases whose receipts it still carries.
    replaced: Vec<Rc<PooledConnection>>,
}

/// Has no type parameter, so that what it does is compiled once.
struct Inner {
    dialler: Dialler,
    slots: RefCell<HashMap<String, Slot>>,
    hasher: RandomState,
    draws: Cell<u64>,
    is_closed: Cell<bool>,
}

/// A pool of connections by address. There is one per executor, which clones share.
pub struct NodePool<R: Runtime> {
    runtime: Rc<R>,
    inner: Rc<Inner>,
}

impl<R: Runtime> Clone for NodePool<R> {
    fn clone(&self) -> Self {
        Self {
            runtime: self.runtime.clone(),
            inner: self.inner.clone(),
        }
    }
}

/// The backoff after `failures` consecutive failed attempts; `draw` is a random number for the
/// jitter.
fn backoff(options: &PoolOptions, failures: u32, draw: u64) -> Duration {
    let doubling = Doubling {
        first: options.backoff_min,
        longest: options.backoff_max,
    };
    let full = doubling.wait(failures);

    // Jitter between half and all of the backoff, so that nodes that lost the same peer do not
    // reconnect together.
    full / 2 + (full / 2).mul_f64((draw % 1_024) as f64 / 1_024.0)
}

impl<R: Runtime> NodePool<R> {
    /// Creates a connection pool that uses neither TLS nor a login.
    pub fn new(runtime: R, options: PoolOptions) -> Self {
        Self::secure(runtime, options, Credentials::default())
    }

    /// An empty pool whose connections use TLS or a login.
    pub fn secure(runtime: R, options: PoolOptions, credentials: Credentials) -> Self {
        Self::with_membership_check(runtime, options, credentials, None)
    }

    /// As [`Self::secure`], but only uses nodes that `roster` accepts as members of the cluster.
    pub(crate) fn with_membership_check(
        runtime: R,
        options: PoolOptions,
        credentials: Credentials,
        roster: Option<Rc<RefCell<KnownNodes>>>,
    ) -> Self {
        let runtime = Rc::new(runtime);
        let dialler = Dialler {
            runtime: AnyRuntime::new(runtime.clone()),
            options,
            credentials,
            roster,
            message_loop: Cell::new(MessageLoopKind::Own),
        };

        Self {
            runtime,
            inner: Rc::new(Inner {
                dialler,
                slots: RefCell::default(),
                hasher: RandomState::new(),
                draws: Cell::new(0),
                is_closed: Cell::new(false),
            }),
        }
    }

    /// Configures the pool for node-to-node calls, which use capnp-rpc's message loop.
    pub(super) fn for_peer_calls(self) -> Self {
        self.inner
            .dialler
            .message_loop
            .set(MessageLoopKind::Library);
        self
    }

    /// The async runtime on which the pool's connections run.
    pub fn runtime(&self) -> &R {
        &self.runtime
    }

    /// The pool's timeouts and backoff.
    pub fn options(&self) -> &PoolOptions {
        &self.inner.dialler.options
    }

    /// The certificates with which the pool connects, if it uses TLS.
    pub(crate) fn tls(&self) -> Option<&crate::tls::Tls> {
        self.inner.dialler.credentials.tls.as_deref()
    }

    /// The client interface of whichever node is at `addr`. Dropping the future leaves the
    /// connection attempt running for the next caller.
    ///
    /// # Errors
    /// [`WireError::Connect`] when there is no connection.
    pub async fn node(&self, addr: &str) -> Result<node::Client, WireError> {
        Ok(self.get_or_connect(addr).await?.node_rpc_client().clone())
    }

    /// The id, version and limits that the node at `addr` reported when the connection was made.
    ///
    /// # Errors
    /// [`WireError::Connect`] when there is no connection.
    pub async fn info(&self, addr: &str) -> Result<NodeView, WireError> {
        Ok(self.get_or_connect(addr).await?.remote_node_info().clone())
    }

    /// A connection to `addr` that has logged in.
    pub(crate) async fn get_or_connect(&self, addr: &str) -> Outcome {
        let conn = self.inner.greet(addr).await?;
        if !conn.takes_calls() {
            self.inner.log_in(addr, &conn).await?;
        }
        Ok(conn)
    }

    /// A connection to `addr` whose node has answered. It begins no login.
    pub(crate) async fn greet(&self, addr: &str) -> Outcome {
        self.inner.greet(addr).await
    }

    /// The connection to `addr`, if there is one already.
    pub(crate) fn open_connection(&self, addr: &str) -> Option<Rc<PooledConnection>> {
        match &self.inner.slots.borrow().get(addr)?.state {
            State::Live(conn) if !conn.link.is_closed() && !self.is_closed() => Some(conn.clone()),
            _ => None,
        }
    }

    /// For how long `addr` has been dialled; zero if no dial is under way.
    pub(crate) fn dial_age(&self, addr: &str) -> Duration {
        match self.inner.slots.borrow().get(addr).map(|slot| &slot.state) {
            Some(State::Connecting { began, .. }) => began.elapsed(),
            _ => Duration::ZERO,
        }
    }

    /// The same pool, for code that is compiled once for all runtimes.
    pub(crate) fn erased(&self) -> NodePool<AnyRuntime> {
        NodePool {
            runtime: Rc::new(self.inner.dialler.runtime.clone()),
            inner: self.inner.clone(),
        }
    }

    /// Discards a connection that a caller found broken, so that the next caller reconnects. A very
    /// new connection that is still open is kept, because the caller saw its predecessor fail.
    pub fn failed(&self, addr: &str) {
        let young = Duration::from_millis(limits::NEW_CONNECTION_GRACE_MS);
        let removed = {
            let mut slots = self.inner.slots.borrow_mut();
            match slots.get_mut(addr) {
                // The caller may have seen a replaced connection end, which says nothing of this.
                Some(slot) if slot.replaced.iter().any(|conn| conn.link.is_closed()) => None,
                Some(slot) => match &slot.state {
                    State::Live(conn) if conn.link.is_closed() || conn.since.elapsed() >= young => {
                        Some(std::mem::replace(&mut slot.state, State::Idle))
                    }
                    _ => None,
                },
                None => None,
            }
        };
        drop(removed);
    }

    pub(super) fn end_backoff(&self, addr: &str) {
        if let Some(slot) = self.inner.slots.borrow_mut().get_mut(addr)
            && matches!(slot.state, State::Waiting { .. })
        {
            slot.state = State::Idle;
            slot.failures = 0;
        }
    }

    /// Dials `addr` again beside `conn`, whose node a caller did not expect: a host name may lead
    /// to another machine by now. The new connection is used only if another process answers.
    pub(super) fn look_for_another_process(&self, addr: &str, conn: &Rc<PooledConnection>) {
        self.inner.look_for_another_process(addr, conn);
    }

    /// After a timeout: gives later calls a new connection, if only a new one is answered.
    pub(crate) fn replace_if_silent(&self, addr: &str) {
        if let Some(conn) = self.open_connection(addr) {
            self.inner.replace_if_silent(addr, &conn);
        }
    }

    /// Whether the pool's connections log in with a password or a token.
    pub(crate) fn has_login(&self) -> bool {
        self.inner.dialler.credentials.login.is_some()
    }

    /// Gives later calls a new connection, and so a new login, unless there has been one since
    /// `refused_call_began`. The old connection stays open for the answers that it owes.
    pub(crate) fn renew_login(&self, addr: &str, refused_call_began: Instant) {
        let mut slots = self.inner.slots.borrow_mut();
        let Some(slot) = slots.get_mut(addr) else {
            return;
        };

        if let State::Live(conn) = &slot.state
            && conn.since <= refused_call_began
        {
            slot.replaced.insert(0, conn.clone());
            slot.replaced.truncate(limits::REPLACED_CONNECTIONS_MAX);
            slot.state = State::Idle;
        }
    }

    /// Ends every connection to an address that `keep` does not name.
    pub fn retain(&self, keep: impl Fn(&str) -> bool) {
        let mut slots = self.inner.slots.borrow_mut();
        let gone: Vec<String> = slots.keys().filter(|addr| !keep(addr)).cloned().collect();
        let removed: Vec<_> = gone.iter().filter_map(|addr| slots.remove(addr)).collect();
        drop(slots);
        drop(removed);
    }

    /// Addresses with a live connection.
    pub fn live(&self) -> usize {
        self.connections().len()
    }

    fn connections(&self) -> Vec<Rc<PooledConnection>> {
        let slots = self.inner.slots.borrow();
        let live = slots.values().filter_map(|slot| match &slot.state {
            State::Live(conn) if !conn.link.is_closed() => Some(conn.clone()),
            _ => None,
        });
        live.collect()
    }

    /// Pings every connection, and returns a bounded wait for the responses. A node reads in order,
    /// so a response proves that it has seen the client confirm all earlier deliveries (by
    /// releasing their receipts).
    pub(crate) fn confirm_received_responses(&self) -> impl Future<Output = ()> {
        let grace = Duration::from_millis(limits::CLOSE_GRACE_MS);
        let ask = |conn: Rc<PooledConnection>| {
            within(
                self.runtime(),
                grace,
                conn.node_rpc_client().info_request().send().promise,
            )
        };
        join_all(self.connections().into_iter().map(ask)).map(drop)
    }

    /// Shuts the pool down: confirms to the nodes only the responses received so far, closes every
    /// connection, and refuses new ones.
    pub(crate) async fn close(&self) {
        self.inner.is_closed.set(true);
        let confirmed = self.confirm_received_responses();
        self.connections()
            .iter()
            .for_each(|conn| conn.link.stop_sending());
        for slot in self.inner.slots.borrow().values() {
            slot.replaced
                .iter()
                .for_each(|conn| conn.link.stop_sending());
        }
        confirmed.await;
        self.retain(|_| false);

        // The connections write their last messages, before a program that ends now can cut them
        // off.
        others_first().await;
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.inner.is_closed.get()
    }
}

impl Inner {
    fn check_open(&self) -> Result<(), WireError> {
        if self.is_closed.get() {
            let fault = WireFault::new(ErrorCode::Invalid, "the client is closed");
            return Err(fault.hint("make a new client").into());
        }
        Ok(())
    }

    /// The live connection to `addr`, or the outcome of an attempt that concurrent callers share.
    /// Fails at once during the backoff after a failed attempt.
    async fn greet(self: &Rc<Self>, addr: &str) -> Outcome {
        self.check_open()?;
        if addr.is_empty() {
            return Err(WireError::Connect {
                addr: "a member without an address".into(),
                message: "it has not been started since the cluster was restored".into(),
                retry_after_ms: 0,
            });
        }

        let attempt = {
            let mut slots = self.slots.borrow_mut();
            match slots.get(addr).map(|slot| &slot.state) {
                Some(State::Live(conn)) if !conn.is_spent() => return Ok(conn.clone()),
                Some(State::Connecting { attempt, .. }) => attempt.clone(),
                Some(State::Waiting { until, message }) if Instant::now() < *until => {
                    let time_left = until.saturating_duration_since(Instant::now());
                    return Err(WireError::Connect {
                        addr: addr.to_owned(),
                        message: message.clone(),
                        retry_after_ms: u32::try_from(time_left.as_millis()).unwrap_or(u32::MAX)
                            + 1,
                    });
                }
                Some(State::Live(_) | State::Waiting { .. } | State::Idle) | None => {
                    make_room(&mut slots);
                    let slot = slots.entry(addr.to_owned()).or_insert(Slot {
                        state: State::Idle,
                        failures: 0,
                        replaced: Vec::new(),
                    });
                    let (sender, attempt) = oneshot::channel();
                    let attempt = attempt.shared();
                    slot.state = State::Connecting {
                        attempt: attempt.clone(),
                        began: Instant::now(),
                    };
                    drop(slots);
                    self.attempt(addr.to_owned(), sender);
                    attempt
                }
            }
        };

        match attempt.await {
            Ok(outcome) => self.check_open().and(outcome),
            Err(oneshot::Canceled) => Err(WireError::Connect {
                addr: addr.to_owned(),
                message: "the connection pool was taken down".into(),
                retry_after_ms: 0,
            }),
        }
    }

    /// Logs in on a new connection, or discards it. An unconfirmed refusal stays for later callers.
    async fn log_in(&self, addr: &str, conn: &Rc<PooledConnection>) -> Result<(), WireError> {
        let session = conn.session.clone().await;
        self.check_open()?;
        if conn.is_login_unconfirmed() {
            return session.map(drop);
        }

        // Callers share the login, and only the first of them still finds a failed connection here.
        let mut slots = self.slots.borrow_mut();
        let slot = slots
            .get_mut(addr)
            .filter(|slot| matches!(&slot.state, State::Live(live) if Rc::ptr_eq(live, conn)));
        if let Err(error) = session {
            return Err(self.note_failure(addr, slot, error));
        }

        if let Some(slot) = slot {
            slot.failures = 0;
        }
        Ok(())
    }

    /// Begins the backoff after a failed dial or login, and returns the error for the callers.
    fn note_failure(&self, addr: &str, slot: Option<&mut Slot>, error: WireError) -> WireError {
        // No retry helps a refused login or a node that is too old, so these must not be reported
        // as a transient connect error.
        if matches!(
            error.code(),
            Some(ErrorCode::Refused | ErrorCode::Unsupported)
        ) {
            if let Some(slot) = slot {
                slot.state = State::Idle;
            }
            return error;
        }

        let mut wait = Duration::ZERO;
        if let Some(slot) = slot {
            slot.failures = slot.failures.saturating_add(1);
            self.draws.set(self.draws.get() + 1);
            let jitter = self.hasher.hash_one((addr, self.draws.get()));
            wait = backoff(&self.dialler.options, slot.failures, jitter);
            slot.state = State::Waiting {
                until: Instant::now() + wait,
                message: message_of(&error),
            };
        }

        WireError::Connect {
            addr: addr.to_owned(),
            message: message_of(&error),
            retry_after_ms: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
        }
    }

    /// Connects in a separate task, so that no caller's cancellation aborts the shared attempt.
    fn attempt(self: &Rc<Self>, addr: String, sender: oneshot::Sender<Outcome>) {
        let inner = self.clone();
        let task = async move {
            let result = establish(&inner.dialler, &addr).await;
            let outcome = {
                let mut slots = inner.slots.borrow_mut();
                match (result, slots.get_mut(&addr)) {
                    (Ok(conn), slot) => {
                        if let Some(slot) = slot {
                            slot.state = State::Live(conn.clone());
                        }
                        Ok(conn)
                    }
                    (Err(error), slot) => Err(inner.note_failure(&addr, slot, error)),
                }
            };

            let _ = sender.send(outcome);
        };
        self.dialler.runtime.spawn(task.boxed_local());
    }
}

/// Keeps the number of remembered addresses bounded: those without a live connection go first.
fn make_room(slots: &mut HashMap<String, Slot>) {
    if slots.len() < limits::POOL_MAX_ADDRS {
        return;
    }

    slots.retain(|_, slot| match &slot.state {
        State::Live(conn) => !conn.link.is_closed(),
        State::Connecting { .. } => true,
        State::Waiting { .. } | State::Idle => false,
    });

    while slots.len() >= limits::POOL_MAX_ADDRS {
        let oldest = slots
            .iter()
            .filter_map(|(addr, slot)| match &slot.state {
                State::Live(conn) => Some((conn.since, addr.clone())),
                _ => None,
            })
            .min();
        match oldest {
            Some((_, addr)) => {
                slots.remove(&addr);
            }
            None => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_to_a_bound_and_never_below_half() {
        let options = PoolOptions::default();
        for failures in 1..80 {
            for draw in [0, 1, 511, 1_023, u64::MAX] {
                let wait = backoff(&options, failures, draw);
                assert!(wait >= options.backoff_min / 2 && wait <= options.backoff_max);
            }
        }
        assert!(backoff(&options, 10, 0) >= options.backoff_max / 2);
    }
}
