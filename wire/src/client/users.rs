//! Users and their grants. A grant is written as in `produce:orders.*`.

use super::handle::{Client, answer};
use crate::convert::{read_user, text};
use crate::credentials::Secret;
use crate::error::WireError;
use crate::runtime::Runtime;
use crate::view::UserView;

/// How a user logs in from now on. A certificate with the user's name works in every case.
#[derive(Clone, Debug)]
pub enum NewSecret {
    /// The user logs in with this password.
    Password(Secret),
    /// The user logs in with a random token, which the cluster generates and returns only once.
    Token,
    /// The user logs in only with a client certificate.
    None,
}

/// The AWS-style key pair that signs requests to the SQS API.
#[derive(Clone, Debug)]
pub struct AccessKey {
    /// The key's public id, which SQS clients take as `AWS_ACCESS_KEY_ID`.
    pub id: String,
    /// The key's secret, which SQS clients take as `AWS_SECRET_ACCESS_KEY`.
    pub secret: Secret,
}

impl NewSecret {
    fn password(&self) -> &str {
        match self {
            Self::Password(password) => &password.0,
            Self::Token | Self::None => "",
        }
    }
}

impl<R: Runtime> Client<R> {
    /// Lists the cluster's users.
    pub async fn users(&self) -> Result<Vec<UserView>, WireError> {
        self.call_idempotent(async |node, _, time| {
            let request = node.list_users_request();
            answer!(self, time, request, |r| r
                .get_users()?
                .iter()
                .map(read_user)
                .collect())
        })
        .await
    }

    /// Adds a user. The token is empty unless one was asked for.
    ///
    /// # Errors
    /// [`WireError`]; when its outcome is unknown, look with [`Client::users`].
    pub async fn add_user(
        &self,
        name: &str,
        grants: &[String],
        secret: &NewSecret,
    ) -> Result<(UserView, Secret), WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let mut request = node.add_user_request();
            let mut params = request.get();
            params.set_name(name);
            params.set_grants(grants)?;
            params.set_password(secret.password());
            params.set_token(matches!(secret, NewSecret::Token));
            answer!(self, time, request, |r| Ok((
                read_user(r.get_user()?)?,
                Secret(text(r.get_token()?)?)
            )))
        })
        .await
    }

    /// Removes some of a user's permissions and adds others, in one step.
    ///
    /// # Errors
    /// [`WireError`], also for a grant that the user does not have.
    pub async fn change_grants(
        &self,
        name: &str,
        grant: &[String],
        revoke: &[String],
    ) -> Result<UserView, WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let mut request = node.change_grants_request();
            let mut params = request.get();
            params.set_name(name);
            params.set_grant(grant)?;
            params.set_revoke(revoke)?;
            answer!(self, time, request, |r| read_user(r.get_user()?))
        })
        .await
    }

    /// Sets how many partitions the topics that a user creates may have together; 0 lifts the
    /// quota.
    pub async fn set_quota(&self, name: &str, partitions: u32) -> Result<UserView, WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let mut request = node.set_quota_request();
            request.get().set_name(name);
            request.get().set_partitions(partitions);
            answer!(self, time, request, |r| read_user(r.get_user()?))
        })
        .await
    }

    /// Replaces a password or token, which ends the logins made with it. Answers the new token, if
    /// one was asked for.
    pub async fn set_secret(&self, name: &str, secret: &NewSecret) -> Result<Secret, WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let mut request = node.set_secret_request();
            let mut params = request.get();
            params.set_name(name);
            params.set_password(secret.password());
            params.set_token(matches!(secret, NewSecret::Token));
            answer!(self, time, request, |r| text(r.get_token()?).map(Secret))
        })
        .await
    }

    /// Makes an access key, which replaces the user's password, token or key. With `grants`, the
    /// user is added.
    ///
    /// # Errors
    /// [`WireError`]; when its outcome is unknown, make another key.
    pub async fn set_access_key(
        &self,
        name: &str,
        grants: Option<&[String]>,
    ) -> Result<(UserView, AccessKey), WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let mut request = node.set_access_key_request();
            let mut params = request.get();
            params.set_name(name);
            params.set_add(grants.is_some());
            params.set_grants(grants.unwrap_or_default())?;
            answer!(self, time, request, |r| {
                let id = text(r.get_id()?)?;
                let secret = Secret(text(r.get_secret()?)?);
                Ok((read_user(r.get_user()?)?, AccessKey { id, secret }))
            })
        })
        .await
    }

    /// Deletes a user.
    pub async fn delete_user(&self, name: &str) -> Result<(), WireError> {
        self.call_non_idempotent(async |node, _, time| {
            let mut request = node.delete_user_request();
            request.get().set_name(name);
            answer!(self, time, request, |r| Ok(()))
        })
        .await
    }
}
