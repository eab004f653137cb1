//! Authorization: decides whether a user or node may perform an operation.
//!
//! A session holds only a [`Principal`]. Its grants are looked up for every call, so a revocation
//! counts at once.

pub mod accounts;
pub mod hosts;
mod lasting;
mod operations;
mod quotas;
#[cfg(test)]
mod tests;
mod users;

pub use crate::meta::users::{
    AccessChange, AccessControlState, Action, Grant, Secret, TopicCreationInfo, User,
};
pub use lasting::{CopyRoute, LastingAccess, ReadableCopy};
pub use operations::{Operation, RequiredPermission};

use crate::ids::{NodeId, RaftIndex};
use crate::meta::{Command, MetaState};
use alloc::string::String;
use core::fmt;

/// The authenticated identity of a caller.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Principal {
    /// An unauthenticated client.
    #[default]
    Nobody,
    /// A cluster node, authenticated by its TLS key.
    Node(NodeId),
    /// A caller that is authenticated as a user.
    User {
        /// The user's name.
        name: String,
        /// The user's [`User::secret_changed`] at login, to detect a later password change; `None`
        /// for a certificate.
        secret: Option<RaftIndex>,
    },
}

impl Principal {
    /// The name, if this is a user.
    pub fn user(&self) -> Option<&str> {
        match self {
            Self::User { name, .. } => Some(name),
            Self::Nobody | Self::Node(_) => None,
        }
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nobody => f.write_str("nobody"),
            Self::Node(id) => write!(f, "node:{id}"),
            Self::User { name, .. } => write!(f, "user:{name}"),
        }
    }
}

/// Why a call is not allowed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessDenial {
    /// The caller has not logged in.
    NoLogin,
    /// The user or node is gone, or the secret of the login was replaced.
    LoginEnded,
    /// Only nodes may do this.
    NoNode,
    /// The user lacks this grant.
    Missing(Grant),
}

impl MetaState {
    /// Checks that the caller may perform an operation. `name` is the topic or user that it is
    /// about, if any.
    ///
    /// # Errors
    /// [`AccessDenial`].
    pub fn authorize(
        &self,
        caller: &Principal,
        operation: Operation,
        name: &str,
    ) -> Result<(), AccessDenial> {
        let requirement = operation.need();
        let (user_name, secret) = match caller {
            _ if requirement == RequiredPermission::Nothing => return Ok(()),
            Principal::Nobody => return Err(AccessDenial::NoLogin),
            Principal::Node(id)
                if self.removed.contains_key(id) && !operation.is_allowed_for_removed_node() =>
            {
                return Err(AccessDenial::LoginEnded);
            }
            Principal::Node(_) => return Ok(()),
            Principal::User { name, secret } => (name, secret),
        };
        let user = self
            .access
            .users
            .get(user_name)
            // A certificate outlives its deleted user, so it is not valid for a later user of that
            // name who has a secret.
            .filter(|user| match secret {
                Some(secret) => *secret == user.secret_changed,
                None => user.hash.is_none() || !self.access.may_be_deleted_user(user_name),
            })
            .ok_or(AccessDenial::LoginEnded)?;
        // Decide at once, or name the grant that the user needs.
        let (action, name) = match requirement {
            RequiredPermission::Nothing | RequiredPermission::Login => return Ok(()),
            RequiredPermission::Node => return Err(AccessDenial::NoNode),
            RequiredPermission::Creator
                if self
                    .topic_creation_info(name)
                    .is_some_and(|creation| creation.user == *user_name)
                    && user.has_permission(Action::Create, name) =>
            {
                return Ok(());
            }
            RequiredPermission::Creator => (Action::Admin, name),
            RequiredPermission::Grant(action) => (action, name),

            // A certificate expires, so its holder must not be able to set a password or token,
            // which never expires.
            RequiredPermission::SameUser if name == user_name && secret.is_some() => return Ok(()),
            RequiredPermission::SameUser | RequiredPermission::Admin => (Action::Admin, "*"),
        };
        if user.has_permission(action, name) {
            return Ok(());
        }
        Err(AccessDenial::Missing(Grant {
            action,
            pattern: name.into(),
        }))
    }

    /// Whether a caller is a node, or a user with any grant on a topic's name.
    pub fn has_any_topic_grant(&self, who: &Principal, topic: &str) -> bool {
        let user = who.user().and_then(|name| self.access.users.get(name));
        matches!(who, Principal::Node(_))
            || user.is_some_and(|user| {
                Action::ALL
                    .iter()
                    .any(|action| user.has_permission(*action, topic))
            })
    }

    /// The creator and creation time of the topic with this name, if they were recorded.
    pub fn topic_creation_info(&self, topic: &str) -> Option<&TopicCreationInfo> {
        self.access.creations.get(self.names.get(topic)?)
    }
}

impl Command {
    /// The only node that may send this command, because the command reports that node's own state.
    pub fn required_sender_node(&self) -> Option<&NodeId> {
        match self {
            Self::Register { id, .. } => Some(id),
            Self::MarkOpened { owner, .. } | Self::MarkReclaimed { owner, .. } => Some(owner),
            Self::BeginHandoff { target, .. }
            | Self::CompleteMove { target, .. }
            | Self::ForcePromote { target, .. } => Some(target),
            _ => None,
        }
    }
}
