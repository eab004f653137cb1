//! Login: verifies a password or token and creates a session.

use super::{Api, Session};
use futures::future::Either;
use narad_base::caller::denial_error;
use narad_base::security::{audit, secrets};
use narad_core::access::{Operation, Principal, Secret, User};
use narad_wire::error::{Subcode, WireFault};
use std::rc::{Rc, Weak};
use std::time::Duration;

/// The most failed logins allowed on one connection.
const ATTEMPTS_MAX: u32 = 3;
/// Sessions that one connection may hold, as a gateway for several users does.
const SESSIONS_MAX: usize = 64;
/// How often a waiting long poll rechecks its consumer's permission.
const RECHECK: Duration = Duration::from_secs(1);

/// The same for an unknown user, so that a refusal does not tell which names exist.
fn wrong_secret_error(is_token: bool, is_confirmed: bool) -> WireFault {
    let message = match is_token {
        true => "wrong token",
        false => "wrong password or user",
    };

    match is_confirmed {
        true => denial_error(
            Subcode::WrongSecret,
            message,
            "an administrator can set a new one: narad user passwd NAME",
        ),
        false => denial_error(
            Subcode::Unconfirmed,
            message,
            "this node cannot reach the leader; if the login is new or has changed, try another node",
        ),
    }
}

impl Session {
    /// The connection's one session for this login, so that a client which never releases a session
    /// may log in again and again.
    pub(crate) fn into_shared_session(self) -> Rc<Self> {
        let all = self.sessions.clone();
        let mut all = all.borrow_mut();
        all.retain(|session| session.strong_count() > 0);
        let known = all
            .iter()
            .filter_map(Weak::upgrade)
            .find(|session| session.caller.who == self.caller.who);
        known.unwrap_or_else(|| {
            let session = Rc::new(self);
            all.push(Rc::downgrade(&session));
            session
        })
    }

    /// A session on the same connection, which is charged to its user from now on.
    pub(super) fn new_session_for(&self, who: Principal) -> Result<Self, WireFault> {
        let session = self.resume_session(who);
        self.shard().memory.charge_connection_to_caller(
            self.ctx(),
            &self.memory_slot,
            &session.caller,
        )?;
        Ok(session)
    }
}

impl Api {
    /// A session of this user on the same connection. A token names its user by itself.
    pub(crate) async fn login(&self, name: &str, secret: &str) -> Result<Session, WireFault> {
        let name = secrets::token_user(secret).unwrap_or(name);
        self.new_session_for(self.prove(name, secret).await?)
    }

    /// Refuses anything but this user's password.
    pub(crate) async fn check_password(&self, name: &str, password: &str) -> Result<(), WireFault> {
        let is_token = secrets::token_user(password).is_some();
        self.prove(name, if is_token { "" } else { password })
            .await
            .map(drop)
    }

    /// Verifies a password or token, and audits a failure.
    async fn prove(&self, name: &str, secret: &str) -> Result<Principal, WireFault> {
        let _permit = self.enter(Operation::Greet, "").await?;
        let proved = self.try_secret(name, secret).await;
        match proved.as_ref().err().and_then(WireFault::subcode) {
            // Alerts on guessing must count the guesses at a node without a leader too.
            Some(Subcode::WrongSecret | Subcode::Unconfirmed) => {
                self.report_failed_login(name, Subcode::WrongSecret)
            }
            Some(Subcode::TooManyLogins) => self.report_failed_login(name, Subcode::TooManyLogins),
            _ => {}
        }
        proved
    }

    /// Audits and counts a login that has failed.
    pub(crate) fn report_failed_login(&self, name: &str, reason: Subcode) {
        // An unknown name may be a password in the wrong field.
        let known = self
            .ctx()
            .applied_metadata()
            .access
            .users
            .contains_key(name);
        let details = serde_json::json!({ "user": known.then_some(name) });
        audit::log_event_unless_flooded(
            "login",
            &self.caller.who,
            self.caller.from,
            details,
            reason.as_str(),
        );
        let denied = &self.ctx().metrics.access.denied;
        denied.get_or_create(&[("reason", reason.as_str())]).inc();
    }

    /// Checks a password or token, within the connection's limits of attempts and sessions.
    async fn try_secret(&self, name: &str, secret: &str) -> Result<Principal, WireFault> {
        // The reference count already includes the new session.
        if self.attempts.get() >= ATTEMPTS_MAX
            || Rc::strong_count(&self.attempts) > SESSIONS_MAX + 1
        {
            return Err(secrets::too_many_logins_error());
        }
        // The attempt counts from now on, so that concurrent guesses are limited too.
        self.attempts.update(|attempts| attempts + 1);

        let find_user = || {
            self.ctx()
                .applied_metadata()
                .access
                .users
                .get(name)
                .cloned()
        };

        let mut user = find_user();
        let mut is_valid = self.verify(name, user.as_deref(), secret).await?;
        let mut is_confirmed = true;
        if !is_valid {
            // The user or its secret may just have been changed through another node.
            is_confirmed = self.catch_up().await?;
            if find_user() != user {
                user = find_user();
                is_valid = self.verify(name, user.as_deref(), secret).await?;
            }
        }

        let Some(user) = user.as_ref().filter(|_| is_valid) else {
            let is_token = name.is_empty() || secrets::token_user(secret).is_some();
            return Err(wrong_secret_error(is_token, is_confirmed));
        };

        // Only failed attempts stay counted.
        self.attempts.update(|attempts| attempts - 1);
        Ok(Principal::User {
            name: name.into(),
            secret: Some(user.secret_changed),
        })
    }

    async fn verify(
        &self,
        name: &str,
        user: Option<&User>,
        secret: &str,
    ) -> Result<bool, WireFault> {
        let hash = user.and_then(|user| user.hash.as_ref());
        if secrets::token_user(secret).is_some() {
            return Ok(hash.is_some_and(|hash| secrets::token_matches(secret, hash)));
        }
        if !secrets::PASSWORD_LENGTH_RANGE.contains(&secret.len()) {
            return Ok(false);
        }
        self.ctx()
            .security
            .passwords
            .matches(
                Secret(secret.into()),
                hash.cloned(),
                (self.caller.from.ip(), name),
            )
            .await
    }

    /// Waits for records for as long as the caller may consume the topic.
    pub(super) async fn poll_while_authorized<T>(
        &self,
        topic: &str,
        wait: impl Future<Output = Result<T, WireFault>>,
    ) -> Result<T, WireFault> {
        if self.caller.who.user().is_none() {
            return wait.await;
        }
        let mut wait = std::pin::pin!(wait);
        loop {
            let pause = std::pin::pin!(glommio::timer::sleep(RECHECK));
            let woken = futures::future::select(&mut wait, pause).await;
            if self.caller.is_denied(self.ctx(), Operation::Consume, topic) {
                self.caller
                    .authorize(self.ctx(), Operation::Consume, topic)?;
            }
            if let Either::Left((answer, _)) = woken {
                return answer;
            }
        }
    }
}
