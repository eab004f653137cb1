//! Access keys, with which calls to SQS are signed.

use super::{Api, Session};
use narad_base::security::secrets;
use narad_core::access::{AccessChange, Grant, Operation, Principal, Secret};
use narad_wire::client::AccessKey;
use narad_wire::error::WireFault;
use narad_wire::view::UserView;
use std::collections::BTreeSet;
use std::rc::Rc;

/// The user of an access key.
pub(crate) struct AccessKeyUser {
    /// The user's session. Use it only for calls whose signatures were verified with `secret`.
    pub(crate) session: Rc<Session>,
    pub(crate) secret: Secret,
}

impl Api {
    /// Gives a user a new key in place of any other secret. With `grants`, the user is added.
    pub(crate) async fn set_access_key(
        &self,
        name: &str,
        grants: Option<BTreeSet<Grant>>,
    ) -> Result<(UserView, AccessKey), WireFault> {
        let (key, stored) = secrets::new_access_key();
        let (operation, change) = match (grants, Some(stored)) {
            (Some(grants), hash) => (Operation::ManageUsers, AccessChange::Add { hash, grants }),
            (None, hash) => (Operation::Account, AccessChange::Secret { hash }),
        };
        let _permit = self.enter(operation, name).await?;
        self.propose_user_change(name, change).await?;
        Ok((self.local_user_view(name)?, key))
    }

    /// Finds the user of a key, and charges the connection to that user. A signature covers the
    /// body, so the key's id, which has 85 random bits, is the only credential available before the
    /// body is read. With `ask_leader`, a key that was just made through another node is found too.
    pub(crate) async fn find_access_key_user(
        &self,
        id: &str,
        ask_leader: bool,
    ) -> Result<Option<AccessKeyUser>, WireFault> {
        let _permit = self.enter(Operation::Greet, "").await?;

        let find_user = || {
            self.ctx()
                .applied_metadata()
                .access
                .users
                .iter()
                .find_map(|(name, user)| {
                    let hash = user.hash.as_ref()?;
                    let secret = Secret(secrets::secret_of_access_key(hash, id)?.into());
                    let principal = Principal::User {
                        name: name.clone(),
                        secret: Some(user.secret_changed),
                    };
                    Some((principal, secret))
                })
        };

        if ask_leader && find_user().is_none() {
            self.catch_up().await?;
        }

        let Some((principal, secret)) = find_user() else {
            return Ok(None);
        };
        let session = Rc::new(self.new_session_for(principal)?);
        Ok(Some(AccessKeyUser { session, secret }))
    }
}
