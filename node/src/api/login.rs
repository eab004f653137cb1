//! From a password or token to a session.

use super::Api;
use crate::security::{audit, secrets};
use futures::future::Either;
use narad_core::access::{Operation, Principal, Secret, User};
use narad_wire::error::{WireFault, denied};
use std::rc::Rc;
use std::time::Duration;

/// Logins of one connection that may fail.
const ATTEMPTS_MAX: u32 = 3;
/// Sessions that one connection may hold, as a gateway for several users does.
const SESSIONS_MAX: usize = 64;
/// How often a parked consumer's grant is checked.
const RECHECK: Duration = Duration::from_secs(1);

impl Api {
    /// A session of this user on the same connection. A token names its user by itself.
    pub(crate) async fn login(&self, name: &str, secret: &str) -> Result<Self, WireFault> {
        let _permit = self.enter(Operation::Greet, "").await?;
        if self.attempts.get() >= ATTEMPTS_MAX || Rc::strong_count(&self.attempts) > SESSIONS_MAX {
            return Err(secrets::too_many_logins());
        }
        self.attempts.update(|attempts| attempts + 1);
        let name = secrets::token_user(secret).unwrap_or(name);
        let find = || self.ctx().state().access.users.get(name).cloned();
        let mut user = find();
        let mut right = self.verify(user.as_deref(), secret).await?;
        if !right {
            self.catch_up().await?;
            if find() != user {
                user = find();
                right = self.verify(user.as_deref(), secret).await?;
            }
        }
        let Some(user) = user.as_ref().filter(|_| right) else {
            // An unknown name may be a password in the wrong field.
            let what = serde_json::json!({ "user": user.map(|_| name) });
            audit::log_bounded(
                "login",
                &self.caller.who,
                self.caller.from,
                what,
                denied::WRONG_SECRET,
            );
            self.ctx()
                .metrics
                .access
                .denied
                .get_or_create(&[("reason", denied::WRONG_SECRET)])
                .inc();
            let message = if name.is_empty() || secrets::token_user(secret).is_some() {
                "wrong token"
            } else {
                "wrong password or user"
            };
            return Err(crate::caller::refusal(
                denied::WRONG_SECRET,
                message,
                "an administrator can set a new one: narad user passwd NAME",
            ));
        };
        self.attempts.update(|attempts| attempts - 1);
        self.line.allow(None);
        let mut session = self.clone();
        session.caller.who = Principal::User {
            name: name.into(),
            secret: Some(user.secret_changed),
        };
        Ok(session)
    }

    async fn verify(&self, user: Option<&User>, secret: &str) -> Result<bool, WireFault> {
        let hash = user.and_then(|user| user.hash.as_ref());
        if secrets::token_user(secret).is_some() {
            return Ok(hash.is_some_and(|hash| secrets::token_matches(secret, hash)));
        }
        if !secrets::PASSWORD_BYTES.contains(&secret.len()) {
            return Ok(false);
        }
        self.ctx()
            .security
            .passwords
            .matches(Secret(secret.into()), hash.cloned(), self.caller.from.ip())
            .await
    }

    /// Waits for records for as long as the caller may consume the topic.
    pub(super) async fn while_allowed<T>(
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
                self.caller.check(self.ctx(), Operation::Consume, topic)?;
            }
            if let Either::Left((answer, _)) = woken {
                return answer;
            }
        }
    }
}
