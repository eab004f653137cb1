//! The client itself: which node is asked, and when the next one is.
//!
//! What this file keeps true: a question goes from node to node until one answers or the deadline
//! passes; a change goes on to the next node only when it certainly had no effect. The wait for a
//! connection counts in the deadline.

use crate::credentials::Credentials;
use crate::error::{ErrorCode, WireError};
use crate::limits;
use crate::pool::{NodePool, PoolOptions, Roster};
use crate::runtime::{DefaultRuntime, Runtime};
use futures::future::{Either, select};
use narad_schema::client_capnp::node;
use std::cell::{Cell, RefCell, RefMut};
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// How a [`Client`] works.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// `host:port` of nodes to begin with; one living one is enough.
    pub servers: Vec<String>,
    /// For every call, all attempts together.
    pub deadline: Duration,
    /// For one attempt of a question at one node: a stalled node costs no more.
    pub attempt: Duration,
    /// Times of the connections.
    pub pool: PoolOptions,
}

impl ClientOptions {
    /// The defaults, beginning with these servers.
    #[must_use]
    pub fn new(servers: Vec<String>) -> Self {
        Self {
            servers,
            deadline: Duration::from_millis(limits::CLIENT_DEADLINE_MS),
            attempt: Duration::from_millis(limits::CLIENT_ATTEMPT_MS),
            pool: PoolOptions::default(),
        }
    }
}

pub(super) struct Inner<R: Runtime> {
    pool: NodePool<R>,
    options: ClientOptions,
    roster: Rc<RefCell<Roster>>,
    /// Whether a task keeps the roster fresh.
    pub(super) is_watching: Cell<bool>,
    /// Settles that are being repeated in the background.
    repeating: Cell<usize>,
}

/// A client of a cluster. Clones share connections. Not `Send`: one an executor.
pub struct Client<R: Runtime = DefaultRuntime> {
    pub(super) inner: Rc<Inner<R>>,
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
    #[must_use]
    pub fn new(servers: Vec<String>) -> Self {
        Self::with(DefaultRuntime {}, ClientOptions::new(servers))
    }
}

/// Whether a call changes something, and so what may be tried again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Question,
    Change,
}

impl<R: Runtime> Client<R> {
    /// A client on any executor.
    #[must_use]
    pub fn with(runtime: R, options: ClientOptions) -> Self {
        Self::secure(runtime, options, Credentials::default())
    }

    /// A client that uses TLS or a login; see [`Credentials::from_env`].
    #[must_use]
    pub fn secure(runtime: R, options: ClientOptions, credentials: Credentials) -> Self {
        let roster = Rc::new(RefCell::new(Roster::new(&options.servers)));
        Self {
            inner: Rc::new(Inner {
                pool: NodePool::of_cluster(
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

    /// Tells the nodes that their answers have arrived, and ends the connections. Call it before the executor ends:
    /// a node takes back the leases of an answer that is not confirmed. Silent nodes cost one second in all.
    ///
    /// It closes every clone, and closing again does no harm. Later calls fail with [`ErrorCode::Invalid`]. Calls in
    /// flight are not waited for: they may fail with an unknown outcome, and what they lease is given back. So flush
    /// producers, close consumers and stop workers first.
    pub async fn close(&self) {
        self.inner.pool.close().await;
    }

    /// The executor.
    #[must_use]
    pub fn runtime(&self) -> &R {
        self.inner.pool.runtime()
    }

    /// The options.
    #[must_use]
    pub fn options(&self) -> &ClientOptions {
        &self.inner.options
    }

    /// The connections, for single calls at a chosen node ([`calls`](super::calls)).
    #[must_use]
    pub fn pool(&self) -> &NodePool<R> {
        &self.inner.pool
    }

    /// Addresses that are asked, those given at the start first.
    #[must_use]
    pub fn servers(&self) -> Vec<Rc<str>> {
        self.roster().servers().to_vec()
    }

    /// Has the next call begin at another node.
    pub(super) fn turn_to_next(&self) {
        let mut roster = self.roster();
        if let Some(next) = roster.nth(1) {
            roster.turn_to(&next);
        }
    }

    pub(super) fn repeating(&self) -> &Cell<usize> {
        &self.inner.repeating
    }

    pub(super) fn roster(&self) -> RefMut<'_, Roster> {
        self.inner.roster.borrow_mut()
    }

    /// The node at `addr`, if it is connected within `time`. The attempt goes on after that, for the next caller.
    ///
    /// # Errors
    /// [`WireError::Connect`], or the refusal of the login.
    pub async fn connect(&self, addr: &str, time: Duration) -> Result<node::Client, WireError> {
        // No timer is made for a connection that is there.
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

    /// Asks one node after the other. `op` gets the node, its address and the time that it has.
    pub(super) async fn question<T>(
        &self,
        op: impl AsyncFn(node::Client, Rc<str>, Duration) -> Result<T, WireError>,
    ) -> Result<T, WireError> {
        self.run(Kind::Question, self.inner.options.deadline, op)
            .await
    }

    /// Orders a change at one node; goes on to another only while it certainly had no effect.
    pub(super) async fn change<T>(
        &self,
        op: impl AsyncFn(node::Client, Rc<str>, Duration) -> Result<T, WireError>,
    ) -> Result<T, WireError> {
        self.run(Kind::Change, self.inner.options.deadline, op)
            .await
    }

    pub(super) async fn run<T>(
        &self,
        kind: Kind,
        deadline: Duration,
        op: impl AsyncFn(node::Client, Rc<str>, Duration) -> Result<T, WireError>,
    ) -> Result<T, WireError> {
        let until = Instant::now() + deadline;
        let mut elsewhere: Option<Rc<str>> = None;
        let mut tried = 0usize;
        let mut last: Option<WireError> = None;
        loop {
            let left = until.saturating_duration_since(Instant::now());
            let least = Duration::from_millis(limits::CLIENT_LEAST_ATTEMPT_MS);
            if left.is_zero() || (left < least && last.is_some()) {
                return Err(last.unwrap_or_else(|| WireError::timeout(deadline)));
            }
            let (addr, is_in_turn) = match elsewhere.take() {
                Some(addr) => (addr, false),
                None => (self.nth(tried)?, true),
            };
            let time = match kind {
                Kind::Question => left.min(self.inner.options.attempt),
                Kind::Change => left,
            };
            let error = match self.attempt(&addr, time, &op).await {
                Ok(value) => {
                    // A long poll that ends well must not lead back to a node that others have left meanwhile.
                    if is_in_turn && tried > 0 {
                        self.roster().turn_to(&addr);
                    }
                    self.watch_members();
                    return Ok(value);
                }
                Err(error) => error,
            };
            let again = error.is_transient()
                && !self.pool().is_closed()
                && (kind == Kind::Question || !error.outcome_unknown())
                && error.code() != Some(ErrorCode::Refused);
            if !again {
                return Err(whole(error, until, deadline));
            }
            if let Some(fault) = error.fault()
                && !fault.node.is_empty()
                && *fault.node != *addr
                && is_in_turn
            {
                elsewhere = Some(Rc::from(fault.node.as_str()));
            } else {
                tried += usize::from(is_in_turn);
                self.pause(tried, &error, until).await;
            }
            last = Some(match (error, last) {
                // Silence says less than what was answered before.
                (WireError::Timeout { .. }, Some(told)) => told,
                // Behind a proxy no member's own address leads anywhere, and that is not what is wrong.
                (WireError::Connect { .. }, Some(told)) if !self.roster().is_given(&addr) => told,
                (error, _) => whole(error, until, deadline),
            });
        }
    }

    /// After a whole round without an answer, a pause before the next.
    async fn pause(&self, tried: usize, error: &WireError, until: Instant) {
        if !tried.is_multiple_of(self.roster().servers().len().max(1)) {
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
        self.roster().nth(tried).ok_or_else(|| WireError::Connect {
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
        let patience = match self.roster().is_given(addr) {
            true => time,
            false => time.min(Duration::from_millis(limits::CLIENT_REACH_MS)),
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

/// A time-out as the caller sees it: the whole time that was spent, not the last attempt's share.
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
