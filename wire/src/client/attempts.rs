//! Decides whether a failed call is tried again, and which error its caller gets in the end.
//!
//! Invariants: a query is retried until the deadline passes; a command is retried only if it
//! certainly had no effect. Time spent connecting counts towards the deadline.

use super::failover::{Route, Target};
use super::probes::WatchedNodes;
use crate::error::{ErrorCode, Subcode, WireError};
use crate::limits;
use crate::runtime::Runtime;
use narad_core::backoff::Doubling;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The pauses of a producer or consumer whose calls keep failing.
pub(super) const BACKOFF: Doubling =
    Doubling::from_ms(2 * limits::CLIENT_PAUSE_MS, limits::CLIENT_PAUSE_MAX_MS);

/// Lengthens a pause after `busy` by chance, so that the refused callers do not return together.
pub(super) fn with_jitter(pause: Duration, error: &WireError) -> Duration {
    match error.code() {
        Some(ErrorCode::Busy) => pause.mul_f64(rand::random_range(1.0..1.5)),
        _ => pause,
    }
}

/// The attempts of one call, at one node after another, until its deadline.
pub(super) struct Attempts<'a> {
    nodes: &'a Rc<WatchedNodes>,
    route: &'a mut Route,
    began: Instant,
    deadline: Duration,
    attempt_max: Duration,
    last_error: Option<WireError>,
    is_redirected: bool,
    has_preferred_failed: bool,
    /// The error after which this call has last logged in again.
    ended_login: Option<WireError>,
}

impl<'a> Attempts<'a> {
    /// A call that cannot be repeated gets its whole `deadline`, instead of `attempt_max`.
    pub(super) fn new(
        nodes: &'a Rc<WatchedNodes>,
        route: &'a mut Route,
        deadline: Duration,
        attempt_max: Duration,
    ) -> Self {
        Self {
            attempt_max: if route.kind.is_sent_once() {
                deadline
            } else {
                attempt_max
            },
            nodes,
            route,
            began: Instant::now(),
            deadline,
            last_error: None,
            is_redirected: false,
            has_preferred_failed: false,
            ended_login: None,
        }
    }

    fn time_left(&self) -> Duration {
        self.deadline.saturating_sub(self.began.elapsed())
    }

    /// The node and the timeout for the next attempt, or the call's error.
    pub(super) async fn next(&mut self) -> Result<(Target, Duration), WireError> {
        loop {
            let time_left = self.time_left();
            let min_attempt = Duration::from_millis(limits::CLIENT_LEAST_ATTEMPT_MS);
            if time_left.is_zero() || (time_left < min_attempt && self.last_error.is_some()) {
                return Err(self
                    .last_error
                    .take()
                    .unwrap_or(WireError::timeout(self.deadline)));
            }

            match self
                .nodes
                .connect(self.route, time_left.min(self.attempt_max))
                .await
            {
                Ok(target) => {
                    let timeout = self.time_left().min(self.attempt_max);
                    return Ok((target, timeout.max(Duration::from_millis(1))));
                }
                Err(error) => self.fail(None, error).await?,
            }
        }
    }

    /// Later calls begin at `addr` only if the preferred node has failed this one. Otherwise a
    /// finished long poll would lead back to a node that other calls have left.
    pub(super) fn succeed(&self, addr: &str) {
        if self.has_preferred_failed && !self.is_redirected {
            self.nodes.roster.borrow_mut().set_preferred_address(addr);
        }
    }

    /// Ends an attempt that was sent to `addr`, or nowhere. Returns the error if it is final.
    pub(super) async fn fail(
        &mut self,
        addr: Option<Rc<str>>,
        mut error: WireError,
    ) -> Result<(), WireError> {
        // A timeout reports the time of all attempts.
        if matches!(error, WireError::Timeout { .. }) {
            error = WireError::timeout(self.deadline - self.time_left());
        }

        // A playbook may set the password once for each of its hosts, so this can repeat.
        if self.nodes.may_pass_after_login(&error) {
            self.last_error = Some(error.clone());
            self.ended_login = Some(error);
            self.route.first = addr;
            return Ok(());
        }
        // The first error says why the secret is wrong now.
        if error.subcode() == Some(Subcode::WrongSecret)
            && let Some(ended_login) = self.ended_login.take()
        {
            return Err(ended_login);
        }

        let is_in_doubt = self.route.kind.is_sent_once() && error.outcome_unknown();
        let is_final = !error.is_transient() || error.code() == Some(ErrorCode::Refused);
        // An overloaded node holds a call for most of its time. Another attempt in the rest could
        // turn a certain refusal into an unknown outcome.
        let is_too_late = error.subcode() == Some(Subcode::DiskOverloaded)
            && self.time_left() < self.deadline / 2;
        if is_final || is_in_doubt || is_too_late || self.nodes.pool.is_closed() {
            return Err(error);
        }

        // Follow a fault that names another node, but not twice in a row.
        let named = error.fault().map_or("", |fault| fault.node.as_str());
        self.is_redirected =
            !self.is_redirected && !named.is_empty() && addr.as_deref() != Some(named);
        self.has_preferred_failed |= addr == self.nodes.preferred();
        self.route.tried.extend(addr);
        if self.is_redirected {
            self.route.first = Some(Rc::from(named));
        }
        if self.nodes.candidates(self.route).is_empty() {
            self.pause(&error).await;
        }

        // Behind a proxy, the members' own addresses are always unreachable.
        let says_little = match &error {
            WireError::Timeout { .. } => true,
            WireError::Connect { addr, .. } => {
                !self.nodes.roster.borrow().is_bootstrap_address(addr)
            }
            _ => false,
        };
        if !says_little || self.last_error.is_none() {
            self.last_error = Some(error);
        }
        Ok(())
    }

    /// Backs off after every node has been tried without success.
    async fn pause(&self, error: &WireError) {
        let advised_ms = match error {
            WireError::Connect { retry_after_ms, .. } => *retry_after_ms,
            WireError::Fault(fault) => fault.retry_after_ms,
            _ => 0,
        };

        let pause_ms =
            u64::from(advised_ms).clamp(limits::CLIENT_PAUSE_MS, limits::CLIENT_PAUSE_MAX_MS);
        let pause = with_jitter(Duration::from_millis(pause_ms), error).min(self.time_left());
        self.nodes.pool.runtime().sleep(pause).await;
    }
}
