//! Probes the nodes whose calls are late or fail, and keeps a client's [`Suspects`].
//!
//! A late call proves little: the node may be waiting for a disk or for another owner. So the
//! client asks for `info`, which waits for nothing. Only that answer, or its absence, is judged.
//!
//! Invariants: an address has one probe at a time; a client with one address sends none; silence is
//! counted in short sleeps, so a client that stood still does not blame a node.

use super::model::Stored;
use super::suspects::{Health, Suspects};
use crate::error::{ErrorCode, Subcode, WireError, WireFault};
use crate::limits::{
    CLIENT_ATTEMPT_MS, FAILED_OWNER_COOLDOWN_MS, LATE_CHECK_MIN_MS, NEXT_DIAL_MS, PROBE_AFTER_MS,
    PROBE_INTERVAL_MS, STAND_IN_PROBES,
};
use crate::pool::{KnownNodes, NodePool, PooledConnection, ProbeAnswer};
use crate::rpc::call_on;
use crate::runtime::{AnyRuntime, Runtime};
use futures::future::{Either, FutureExt, select};
use narad_core::suspicion::{PEER_LOOK_MS, Suspicion};
use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// A client's nodes, with their connections and their health.
pub(super) struct WatchedNodes {
    pub(super) pool: NodePool<AnyRuntime>,
    pub(super) roster: Rc<RefCell<KnownNodes>>,
    suspects: RefCell<Suspects>,
    /// Wakes all waiters after each verdict and each answered probe, and at the alarm.
    pub(super) changed: Notify,
    alarm: Cell<Option<Instant>>,
    /// The last failure to connect, while no node can be reached.
    outage: RefCell<Option<WireError>>,
}

fn is_within(time: Option<Instant>, age_ms: u64) -> bool {
    time.is_some_and(|time| time.elapsed() < Duration::from_millis(age_ms))
}

impl WatchedNodes {
    pub(super) fn new(pool: NodePool<AnyRuntime>, roster: Rc<RefCell<KnownNodes>>) -> Rc<Self> {
        Rc::new(Self {
            pool,
            roster,
            suspects: RefCell::default(),
            changed: Notify::new(),
            alarm: Cell::new(None),
            outage: RefCell::default(),
        })
    }

    /// Has the waiters woken at about `time`, or earlier. Nearly all calls end before they are
    /// late, so they share one alarm instead of each allocating and cancelling a timer.
    pub(super) fn wake_by(self: &Rc<Self>, time: Instant, now: Instant) {
        let time = time.max(now + Duration::from_millis(LATE_CHECK_MIN_MS));
        if self.alarm.get().is_some_and(|alarm| alarm <= time) {
            return;
        }
        self.alarm.set(Some(time));

        let nodes = Rc::downgrade(self);
        let ring = self.pool.runtime().sleep(time - now).map(move |()| {
            if let Some(nodes) = nodes.upgrade()
                && nodes.alarm.get() == Some(time)
            {
                nodes.alarm.set(None);
                nodes.changed.notify_waiters();
            }
        });
        self.pool.runtime().spawn(ring.boxed_local());
    }

    pub(super) async fn until(&self, is_so: &dyn Fn() -> bool) {
        while !is_so() {
            self.changed.notified().await;
        }
    }

    fn addresses(&self) -> Vec<Rc<str>> {
        self.roster.borrow().addresses().to_vec()
    }

    fn health_is(&self, addr: &str, is_so: fn(&Health) -> bool) -> bool {
        self.suspects.borrow().get(addr).is_some_and(is_so)
    }

    pub(super) fn has_choice(&self) -> bool {
        self.roster.borrow().addresses().len() > 1
    }

    /// Why the node at `addr` is a suspect.
    pub(super) fn cause(&self, addr: &str) -> Option<Suspicion> {
        self.suspects.borrow().get(addr)?.cause()
    }

    pub(super) fn is_overdue(&self, addr: &str) -> bool {
        self.health_is(addr, Health::is_overdue)
    }

    /// Whether the node has just said that it is cut off from its peers.
    pub(super) fn is_cut_off(&self, addr: &str) -> bool {
        self.health_is(addr, |health| {
            health.is_cut_off && is_within(health.answered, PROBE_INTERVAL_MS)
        })
    }

    pub(super) fn has_stand_in(&self, addr: &str) -> bool {
        self.suspects.borrow().has_stand_in(addr)
    }

    /// Whether the address was given or has ever answered. Any other may be hidden behind a proxy,
    /// so its failures say nothing about its node.
    pub(super) fn is_expected_to_answer(&self, addr: &str) -> bool {
        self.health_is(addr, |health| health.answered.is_some())
            || self.roster.borrow().is_bootstrap_address(addr)
    }

    /// Whether a record that is bound to this owner is likely to wait.
    pub(super) fn seems_sick(&self, addr: &str) -> bool {
        let is_dial_late = self.pool.dial_age(addr) >= Duration::from_millis(NEXT_DIAL_MS);

        match self.cause(addr) {
            Some(_) => self.is_expected_to_answer(addr),
            None => self.is_overdue(addr) || is_dial_late,
        }
    }

    /// How much longer a call waits for the dial of `addr` before it tries the next address too.
    pub(super) fn dial_wait(&self, addr: &str) -> Duration {
        let wait_ms = NEXT_DIAL_MS + 4 * self.suspects.borrow().round_trip_ms();
        Duration::from_millis(wait_ms).saturating_sub(self.pool.dial_age(addr))
    }

    /// The id of the node at `addr`, or else the address.
    pub(super) fn name(&self, addr: &str) -> String {
        self.roster
            .borrow()
            .node_at(addr)
            .unwrap_or(addr)
            .to_owned()
    }

    /// The suspects that are expected to answer.
    pub(super) fn suspects(&self) -> Vec<(Rc<str>, Suspicion)> {
        let mut suspects = Vec::new();
        for addr in self.addresses() {
            if let Some(cause) = self.cause(&addr)
                && self.is_expected_to_answer(&addr)
            {
                suspects.push((addr, cause));
            }
        }
        suspects
    }

    /// Suspects a node under all its addresses. Each is cleared by a probe of its own, since the
    /// fault may lie on the way to one of them.
    pub(super) fn suspect(self: &Rc<Self>, addr: &Rc<str>, cause: Suspicion) {
        let now = Instant::now();
        let previous = self.cause(addr);
        if previous == Some(cause) {
            return;
        }
        self.suspects.borrow_mut().entry(addr).suspect(cause, now);

        if previous.is_none() && self.health_is(addr, |health| health.answered.is_some()) {
            let name = self.name(addr);
            for alias in self.addresses() {
                if self.cause(&alias).is_none() && self.name(&alias) == name {
                    self.suspects.borrow_mut().entry(&alias).suspect(cause, now);
                }
            }
        }

        tracing::debug!(%addr, cause = cause.label(), "a node is suspected");
        self.look_for_stand_in(addr);
        self.changed.notify_waiters();
    }

    fn note_answer(self: &Rc<Self>, addr: &Rc<str>, answer: ProbeAnswer) {
        self.suspects
            .borrow_mut()
            .entry(addr)
            .note_answer(answer, Instant::now());
        if self.outage.take().is_some() {
            tracing::info!(%addr, "a node can be reached again");
        }
        if let Some(cause) = answer.trouble {
            self.suspect(addr, cause);
        }
        self.changed.notify_waiters();
    }

    /// The first answer on a new connection counts as that of a probe.
    pub(super) fn note_greeting(self: &Rc<Self>, addr: &Rc<str>, conn: &PooledConnection) {
        if let Some(answer) = conn.greeting.take() {
            self.note_answer(addr, answer);
        }
    }

    /// Why no node can be reached, while that is so.
    pub(super) fn outage(&self) -> Option<WireError> {
        self.outage.borrow().clone()
    }

    /// Warns once if a failure to connect has left no node, since calls then wait in silence.
    pub(super) fn note_failed_connect(&self, error: &WireError) {
        let is_reachable = |addr: &Rc<str>| {
            self.pool.open_connection(addr).is_some()
                && self.cause(addr) < Some(Suspicion::Unreachable)
        };
        let is_outage = matches!(error, WireError::Connect { .. })
            && !self.addresses().iter().any(is_reachable);

        if is_outage && self.outage.replace(Some(error.clone())).is_none() {
            tracing::warn!(%error, "failed to reach any node; calls retry until their time is over");
        }
    }

    /// Takes note of a failed call or dial. A refusal may come from another owner, so it only has
    /// the node probed.
    pub(super) fn note_error(self: &Rc<Self>, addr: &Rc<str>, error: &WireError) {
        match error {
            WireError::Connect { .. } => self.suspect(addr, Suspicion::Unreachable),
            WireError::Disconnected { .. } => self.pool.failed(addr),
            WireError::Fault(fault) => {
                let is_refusal =
                    matches!(fault.code, ErrorCode::DiskFull | ErrorCode::ShuttingDown);
                if is_refusal || fault.subcode() == Some(Subcode::DiskHangs) {
                    self.probe(addr);
                }
            }
            WireError::Timeout { .. } => self.pool.replace_if_silent(addr),
            WireError::Protocol { .. } => {}
        }
    }

    /// As [`Self::note_error`], for a produce in which single records may be refused.
    pub(super) fn note_results(
        self: &Rc<Self>,
        addr: &Rc<str>,
        results: &[Result<Stored, WireFault>],
    ) {
        if let Some(Err(fault)) = results.iter().find(|result| result.is_err()) {
            self.note_error(addr, &fault.clone().into());
        }
    }

    /// Forgets former members, and finds out which suspects are well again.
    pub(super) fn review(self: &Rc<Self>) {
        self.suspects
            .borrow_mut()
            .retain(self.roster.borrow().addresses());
        for (addr, _) in self.suspects() {
            self.probe(&addr);
        }
    }

    /// Whether the node has answered a probe lately, or does so at once.
    pub(super) async fn answers_now(self: &Rc<Self>, addr: &Rc<str>) -> bool {
        let is_fresh =
            || self.health_is(addr, |health| is_within(health.answered, PROBE_INTERVAL_MS));
        let is_decided = || is_fresh() || self.cause(addr).is_some() || self.is_overdue(addr);

        if !is_fresh() {
            self.probe(addr);
            let patience = self.pool.runtime().sleep(self.dial_wait(addr));
            select(pin!(self.until(&is_decided)), patience).await;
        }
        is_fresh() && self.cause(addr).is_none()
    }

    /// Probes a node in the background, unless that was done lately. A suspect also gets a
    /// stand-in.
    pub(super) fn probe(self: &Rc<Self>, addr: &Rc<str>) {
        self.start_probe(addr, PROBE_AFTER_MS);
        if self.cause(addr).is_some() {
            self.look_for_stand_in(addr);
        }
    }

    fn look_for_stand_in(self: &Rc<Self>, suspect: &Rc<str>) {
        if self.has_stand_in(suspect) {
            return;
        }

        // A node that fails here becomes a suspect too, which starts the probes of the next ones.
        let mut others = self.addresses();
        others.retain(|addr| addr != suspect);
        if others.iter().any(|addr| self.cause(addr).is_none()) {
            others.retain(|addr| self.cause(addr).is_none());
            others.truncate(STAND_IN_PROBES);
        }

        for addr in others {
            self.start_probe(&addr, 0);
        }
    }

    /// `pause_ms` is the least time since the last probe. A suspect has a longer one.
    fn start_probe(self: &Rc<Self>, addr: &Rc<str>, pause_ms: u64) {
        let pause_ms = match self.cause(addr) {
            None => pause_ms,
            Some(_) if self.is_expected_to_answer(addr) => PROBE_INTERVAL_MS,
            Some(_) => FAILED_OWNER_COOLDOWN_MS,
        };
        if !self.has_choice() || self.pool.is_closed() {
            return;
        }

        let mut suspects = self.suspects.borrow_mut();
        let health = suspects.entry(addr);
        if health.is_probing || is_within(health.probed, pause_ms) {
            return;
        }
        health.is_probing = true;
        health.probed = Some(Instant::now());
        health.silence.begin_probe();
        drop(suspects);

        let task = run_probe(Rc::downgrade(self), self.pool.clone(), addr.clone());
        self.pool.runtime().spawn(task.map(drop).boxed_local());
    }

    /// An open probe has waited for another [`PEER_LOOK_MS`].
    fn look(self: &Rc<Self>, addr: &Rc<str>, has_shown_life: bool) {
        let mut suspects = self.suspects.borrow_mut();
        let silence = &mut suspects.entry(addr).silence;
        match has_shown_life {
            true => silence.note_answer(),
            false => silence.look(),
        }
        let is_silent = silence.suspicion() == Some(Suspicion::Silent);
        drop(suspects);

        if is_silent {
            self.suspect(addr, Suspicion::Silent);
        } else if has_shown_life {
            self.changed.notify_waiters();
        }
    }

    fn end_probe(self: &Rc<Self>, addr: &Rc<str>, outcome: Result<ProbeAnswer, WireError>) {
        let mut suspects = self.suspects.borrow_mut();
        let health = suspects.entry(addr);
        health.is_probing = false;
        if outcome.is_err() {
            health.end_silence(health.silence.round_trip_ms());
        }
        drop(suspects);

        match outcome {
            Ok(answer) => self.note_answer(addr, answer),
            // The looks have judged the silence. If they saw life, the probe is behind an upload.
            Err(WireError::Timeout { .. }) => {
                if self.cause(addr) == Some(Suspicion::Silent) {
                    self.pool.replace_if_silent(addr);
                }
                self.changed.notify_waiters();
            }
            Err(_) => self.suspect(addr, Suspicion::Unreachable),
        }
    }
}

/// Ends early, with `None`, if the client is dropped.
async fn run_probe(
    nodes: Weak<WatchedNodes>,
    pool: NodePool<AnyRuntime>,
    addr: Rc<str>,
) -> Option<()> {
    let signs_of_life = || Some(pool.open_connection(&addr)?.link.signs_of_life());
    let mut answer = pin!(ask(&pool, &addr));

    loop {
        let signs_before = signs_of_life();
        let look = pool.runtime().sleep(Duration::from_millis(PEER_LOOK_MS));
        let event = select(answer.as_mut(), look).await;

        let nodes = nodes.upgrade()?;
        match event {
            Either::Left((outcome, _)) => {
                nodes.end_probe(&addr, outcome);
                return Some(());
            }
            Either::Right(_) => nodes.look(&addr, signs_of_life() != signs_before),
        }
    }
}

async fn ask(pool: &NodePool<AnyRuntime>, addr: &str) -> Result<ProbeAnswer, WireError> {
    let was_open = pool.open_connection(addr).is_some();
    let conn = pool.greet(addr).await?;
    if let Some(greeting) = conn.greeting.take()
        && !was_open
    {
        return Ok(greeting);
    }

    let asked = Instant::now();
    let request = conn.link.node().info_request().send();
    // The probe must not keep a connection open that the pool has given up.
    drop(conn);

    let deadline = Duration::from_millis(CLIENT_ATTEMPT_MS);
    call_on(pool.runtime(), deadline, request, |results| {
        Ok(ProbeAnswer::read(results, asked))
    })
    .await
}
