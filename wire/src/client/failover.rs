//! Chooses the node for each attempt of a call, and gives an attempt up when its node falls sick.
//!
//! What was never sent goes to another node at once. What was sent is given up early only if it is
//! safe to repeat. So a false alarm costs a detour, and never a duplicate.

use super::probes::WatchedNodes;
use crate::error::{Subcode, WireError};
use crate::limits;
use crate::runtime::Runtime;
use futures::future::{Either, FutureExt, LocalBoxFuture, pending, select};
use futures::stream::{FuturesUnordered, StreamExt};
use narad_core::suspicion::Suspicion;
use narad_schema::client_capnp::node;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// What a call does, which decides where it may go and whether it may be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallKind {
    Query,
    Command,
    /// `is_repeatable`: dedup ids would keep a late original from being stored too.
    Produce {
        is_repeatable: bool,
    },
    Poll {
        wait_ms: u32,
    },
    /// An ack, a nack or an extension.
    Settle,
}

impl CallKind {
    /// Whether an unknown outcome ends the call, and is left to its caller.
    pub(super) fn is_sent_once(self) -> bool {
        matches!(self, Self::Command | Self::Produce { .. })
    }

    fn may_be_abandoned(self) -> bool {
        !matches!(
            self,
            Self::Command
                | Self::Produce {
                    is_repeatable: false
                }
        )
    }

    /// An operator's calls stay at a node that answers, and acks free a full disk.
    fn is_hindered_by(self, cause: Suspicion) -> bool {
        match self {
            Self::Query | Self::Command => cause >= Suspicion::Unreachable,
            Self::Settle => cause >= Suspicion::DiskStalled,
            Self::Produce { .. } | Self::Poll { .. } => true,
        }
    }
}

/// One call's way through the nodes.
pub(super) struct Route {
    pub(super) kind: CallKind,
    /// The node for the next attempt, such as an owner. Otherwise that is the preferred node.
    pub(super) first: Option<Rc<str>>,
    /// The nodes that have been tried in this round.
    pub(super) tried: Vec<Rc<str>>,
}

impl Route {
    pub(super) fn new(kind: CallKind, first: Option<Rc<str>>) -> Self {
        Self {
            kind,
            first,
            tried: Vec::new(),
        }
    }
}

/// A connected node, and its address.
pub(super) type Target = (node::Client, Rc<str>);

/// The error of a call that was not sent, since `addr` could not be used.
pub(super) fn not_sent(addr: &str, message: &str) -> WireError {
    WireError::Connect {
        addr: addr.to_owned(),
        message: message.into(),
        retry_after_ms: 0,
    }
}

impl WatchedNodes {
    fn hindrance(&self, addr: &str, kind: CallKind) -> Option<Suspicion> {
        self.cause(addr).filter(|cause| kind.is_hindered_by(*cause))
    }

    /// Whether such a call would hang or fail at `addr`, while another node could take it. A node
    /// that refuses at once is only tried last.
    pub(super) fn avoids(&self, addr: &str, kind: CallKind) -> bool {
        self.hindrance(addr, kind) >= Some(Suspicion::DiskStalled) && self.has_stand_in(addr)
    }

    /// The node at `addr`, if it is connected and nothing speaks against it.
    fn ready_node(self: &Rc<Self>, addr: &Rc<str>, kind: CallKind) -> Option<node::Client> {
        let conn = self.pool.open_connection(addr)?;
        self.note_greeting(addr, &conn);

        let is_well = self.hindrance(addr, kind).is_none() && !self.is_overdue(addr);
        (is_well && conn.takes_calls()).then(|| conn.node_rpc_client().clone())
    }

    /// Whether a call could go to `addr` without any wait. If not, it is prepared for later calls.
    pub(super) fn is_ready(self: &Rc<Self>, addr: &Rc<str>, kind: CallKind) -> bool {
        if self
            .pool
            .open_connection(addr)
            .is_some_and(|conn| !conn.takes_calls())
        {
            // The login goes on when this future is dropped.
            self.pool.get_or_connect(addr).now_or_never();
        }

        let is_ready = self.ready_node(addr, kind).is_some();
        if !is_ready {
            self.probe(addr);
        }
        is_ready
    }

    pub(super) fn preferred(&self) -> Option<Rc<str>> {
        self.roster.borrow().nth_failover_address(0)
    }

    /// The nodes that are left in this round, the best first.
    pub(super) fn candidates(self: &Rc<Self>, route: &Route) -> Vec<Rc<str>> {
        let roster = self.roster.borrow();
        let mut candidates = Vec::from_iter(route.first.clone());
        for places in 0..roster.addresses().len() {
            let addr = roster.nth_failover_address(places);
            if addr != route.first {
                candidates.extend(addr.filter(|addr| !route.tried.contains(addr)));
            }
        }
        drop(roster);

        let mut ranks: [Vec<Rc<str>>; 4] = Default::default();
        for addr in candidates {
            let hindrance = self.hindrance(&addr, route.kind);
            if hindrance.is_some() {
                self.probe(&addr);
            }

            let is_dead =
                self.roster.borrow().is_dead(&addr) && route.first.as_ref() != Some(&addr);
            let rank = match hindrance {
                _ if self.avoids(&addr, route.kind) => continue,
                None if !is_dead => 0,
                Some(Suspicion::NotServing | Suspicion::DiskFull) => 1,
                _ if self.is_expected_to_answer(&addr) => 2,
                _ => 3,
            };
            ranks[rank].push(addr);
        }
        ranks.concat()
    }

    /// Connects to the best node for a call's next attempt, within `time`.
    pub(super) async fn connect(
        self: &Rc<Self>,
        route: &mut Route,
        time: Duration,
    ) -> Result<Target, WireError> {
        let addr = route.first.clone().or_else(|| self.preferred());
        let addr = addr.ok_or_else(|| not_sent("", "no server was named"))?;

        let target = match self.ready_node(&addr, route.kind) {
            Some(node) if route.tried.is_empty() => Ok((node, addr)),
            _ => {
                self.connect_within(&addr, time, Box::pin(self.choose_accepting(route)))
                    .await
            }
        };
        route.first = None;
        target.inspect_err(|error| self.note_failed_connect(error))
    }

    /// Connects to the node at `addr`, unless that is avoided or falls silent meanwhile.
    pub(super) async fn connect_to(
        self: &Rc<Self>,
        addr: &Rc<str>,
        kind: CallKind,
    ) -> Result<node::Client, WireError> {
        if let Some(node) = self.ready_node(addr, kind) {
            return Ok(node);
        }
        if let Some(cause) = self.cause(addr)
            && self.avoids(addr, kind)
        {
            self.probe(addr);
            return Err(not_sent(addr, cause.reason()));
        }

        let mut connecting = Box::pin(self.pool.get_or_connect(addr));
        let conn = self
            .watch(addr, CallKind::Query, connecting.as_mut())
            .await?;
        self.note_greeting(addr, &conn);
        Ok(conn.node_rpc_client().clone())
    }

    /// After a timeout, a dial or a login goes on for the next caller.
    pub(super) async fn connect_within<T>(
        &self,
        addr: &str,
        time: Duration,
        connecting: LocalBoxFuture<'_, Result<T, WireError>>,
    ) -> Result<T, WireError> {
        match select(connecting, self.pool.runtime().sleep(time)).await {
            Either::Left((outcome, _)) => outcome,
            Either::Right(_) => Err(not_sent(
                addr,
                &format!("no answer within {} ms", time.as_millis()),
            )),
        }
    }

    /// As [`Self::choose`], but passes the nodes that may have missed a change of the password.
    /// Their refusal stands if no other node can be asked.
    async fn choose_accepting(self: &Rc<Self>, route: &mut Route) -> Result<Target, WireError> {
        let refusal = match self.choose(route).await {
            Err(error) if error.subcode() == Some(Subcode::Unconfirmed) => error,
            outcome => return outcome,
        };

        route.first = None;
        while !self.candidates(route).is_empty() {
            match self.choose(route).await {
                Ok((node, addr)) => {
                    self.roster.borrow_mut().set_preferred_address(&addr);
                    return Ok((node, addr));
                }
                Err(error)
                    if error.is_transient() || error.subcode() == Some(Subcode::Unconfirmed) => {}
                Err(error) => return Err(error),
            }
        }
        Err(refusal)
    }

    async fn choose(self: &Rc<Self>, route: &mut Route) -> Result<Target, WireError> {
        loop {
            let mut candidates = self.candidates(route);
            if candidates.is_empty() {
                route.tried.clear();
                candidates = self.candidates(route);
            }
            let was_tried = self
                .preferred()
                .is_some_and(|addr| route.tried.contains(&addr));
            let mut well = candidates.clone();
            well.retain(|addr| self.hindrance(addr, route.kind).is_none());

            let mut addr = self.first_to_answer(&candidates, &mut route.tried).await?;
            if self.is_cut_off(&addr) && route.first.as_ref() != Some(&addr) {
                addr = self.one_with_peers(&well).await.unwrap_or(addr);
            }

            // Once it is sent, a produce is bound to its node. So it waits for an overdue probe.
            if route.kind.is_sent_once() {
                self.until(&|| !self.is_overdue(&addr)).await;
            }
            if well.contains(&addr) && self.hindrance(&addr, route.kind).is_some() {
                continue;
            }

            let login = self.connect_to(&addr, route.kind).await;
            let node = match login {
                Err(WireError::Timeout { .. }) => continue,
                login => login.inspect_err(|_| route.tried.push(addr.clone()))?,
            };

            // A call's own detour, to an owner or after a refusal, moves no other call.
            if !was_tried && route.first.as_ref() != Some(&addr) {
                self.roster.borrow_mut().set_preferred_address(&addr);
            }
            return Ok((node, addr));
        }
    }

    /// A replacement for a cut-off node, which would keep records in its ingress WAL and refuse
    /// changes. It is one of the given addresses, so that an operator can still ask a single node.
    async fn one_with_peers(self: &Rc<Self>, candidates: &[Rc<str>]) -> Option<Rc<str>> {
        let is_worth_asking = |addr: &&Rc<str>| {
            self.roster.borrow().is_bootstrap_address(addr) && !self.is_cut_off(addr)
        };
        let others = candidates.iter().filter(is_worth_asking);

        for addr in others.take(limits::STAND_IN_PROBES) {
            if self.answers_now(addr).await && !self.is_cut_off(addr) {
                return Some(addr.clone());
            }
        }
        None
    }

    /// Dials one address after another, without waiting long for any. It takes the first node that
    /// answers, because the kernel of a paused one still accepts connections.
    async fn first_to_answer(
        self: &Rc<Self>,
        candidates: &[Rc<str>],
        failed: &mut Vec<Rc<str>>,
    ) -> Result<Rc<str>, WireError> {
        let mut waiting = candidates.iter();
        let mut dials = FuturesUnordered::new();
        let mut last_error = None;

        loop {
            let next = waiting.next();
            dials.extend(next.map(|addr| self.dial(addr)));
            let head_start = async {
                let Some(addr) = next else {
                    return pending().await;
                };
                self.pool.runtime().sleep(self.dial_wait(addr)).await;
                self.probe(addr);
            };

            match select(dials.next(), pin!(head_start)).await {
                Either::Left((Some((addr, Ok(()))), _)) => return Ok(addr),
                Either::Left((Some((addr, Err(error))), _)) => {
                    if last_error.is_none() || self.roster.borrow().is_bootstrap_address(&addr) {
                        last_error = Some(error);
                    }
                    failed.push(addr);
                }
                Either::Left((None, _)) => break,
                Either::Right(_) => {}
            }
        }
        Err(last_error.unwrap_or_else(|| not_sent("", "no known node answers")))
    }

    async fn dial(self: &Rc<Self>, addr: &Rc<str>) -> (Rc<str>, Result<(), WireError>) {
        let greeting = Box::pin(async {
            let conn = self.pool.greet(addr).await;
            let conn = conn.inspect_err(|error| self.note_error(addr, error))?;
            self.note_greeting(addr, &conn);
            Ok(())
        });

        let is_given = self.roster.borrow().is_bootstrap_address(addr);
        let patience = Duration::from_millis(limits::DISCOVERED_NODE_CONNECT_MS);
        let outcome = match is_given {
            true => greeting.await,
            false => self.connect_within(addr, patience, greeting).await,
        };
        (addr.clone(), outcome)
    }

    /// Runs one attempt at `addr`. If it is given up, the error is a timeout.
    pub(super) async fn watch<T>(
        self: &Rc<Self>,
        addr: &Rc<str>,
        kind: CallKind,
        attempt: Pin<&mut (dyn Future<Output = Result<T, WireError>> + '_)>,
    ) -> Result<T, WireError> {
        let began = Instant::now();
        let outcome = match select(attempt, pin!(self.until_abandoned(addr, kind))).await {
            Either::Left((outcome, _)) => outcome,
            Either::Right((error, _)) => Err(error),
        };
        if let Err(error) = &outcome {
            self.note_error(addr, error);
            if self.may_pass_after_login(error) {
                self.pool.renew_login(addr, began);
            }
        }
        outcome
    }

    /// Whether a new login may cure this error. Setting a password ends its logins even if the new
    /// one is the same, as when a playbook runs again.
    pub(super) fn may_pass_after_login(&self, error: &WireError) -> bool {
        error.subcode() == Some(Subcode::LoginEnded) && self.pool.has_login()
    }

    /// Has a node probed for as long as a call to it is late.
    async fn until_abandoned(self: &Rc<Self>, addr: &Rc<str>, kind: CallKind) -> WireError {
        let wait_ms = match kind {
            CallKind::Poll { wait_ms } => u64::from(wait_ms).min(limits::PROBE_INTERVAL_MS),
            _ => 0,
        };
        // A lone node's calls need no timer. During a long poll, the client may learn of others.
        if !self.has_choice() && wait_ms < limits::PROBE_INTERVAL_MS {
            return pending().await;
        }

        let began = Instant::now();
        let patience = Duration::from_millis(wait_ms + limits::PROBE_AFTER_MS);
        let mut late_at = began + patience;
        let mut now = began;

        while !(kind.may_be_abandoned() && self.avoids(addr, kind)) {
            let changed = self.changed.notified();
            if now >= late_at {
                self.probe(addr);
                late_at = now + patience;
            }

            self.wake_by(late_at, now);
            changed.await;
            now = Instant::now();
        }
        WireError::timeout(now - began)
    }
}
