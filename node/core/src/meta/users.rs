//! Users and grants, as the metadata stores them. `crate::access` has their rules.

use super::chunks::ChunkedMap;
use crate::features::Feature;
use crate::ids::{RaftIndex, TopicId, TopicName};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use core::fmt;
use serde::{Deserialize, Serialize};

/// The most names of deleted users that are kept. Beyond that, every name is treated as possibly
/// deleted.
const RETIRED_MAX: usize = 10_000;

/// Text that debug output does not show.
#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<secret>")
    }
}

/// What a grant allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Allows producing records.
    Produce,
    /// Allows reading records and settling leases.
    Consume,
    /// Allows creating topics.
    Create,
    /// Allows everything on the matching topics. On `*`, also allows managing users and the
    /// cluster.
    Admin,
    /// Allows replaying and listing records, and changes nothing. [`Self::Consume`] includes it.
    Read,
}

impl Action {
    /// Every action that a grant can allow.
    pub const ALL: [Self; 5] = [
        Self::Produce,
        Self::Read,
        Self::Consume,
        Self::Create,
        Self::Admin,
    ];

    /// The action's name.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Produce => "produce",
            Self::Consume => "consume",
            Self::Create => "create",
            Self::Admin => "admin",
            Self::Read => "read",
        }
    }

    /// Whether a grant of this action also allows `other`.
    fn includes(self, other: Self) -> bool {
        self == other || self == Self::Admin || (self, other) == (Self::Consume, Self::Read)
    }
}

/// An action on some topics, written `produce:orders.*`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// The action that the grant allows.
    pub action: Action,
    /// The topics that the grant covers: one name, or a prefix followed by `*`.
    pub pattern: String,
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.action.as_str(), self.pattern)
    }
}

impl Grant {
    /// The feature that storing this grant needs, if any.
    pub fn feature(&self) -> Option<Feature> {
        (self.action == Action::Read).then_some(Feature::ReadGrants)
    }
}

impl core::str::FromStr for Grant {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = if text == "admin" { "admin:*" } else { text };
        let (action, pattern) = text
            .split_once(':')
            .ok_or("a grant is ACTION:PATTERN, as in produce:orders.*")?;
        let action = Action::ALL
            .into_iter()
            .find(|known| known.as_str() == action)
            .ok_or("the actions are produce, read, consume, create and admin")?;
        if pattern != "*" && TopicName::parse(pattern.strip_suffix('*').unwrap_or(pattern)).is_err()
        {
            return Err("a pattern is a topic's name, or a prefix and *".into());
        }
        Ok(Self {
            action,
            pattern: pattern.into(),
        })
    }
}

/// A user account, with its credentials, grants and quota.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct User {
    /// Hash of the password or token; `None` if only a certificate logs in.
    pub hash: Option<Secret>,
    /// The log index at which the secret was set. Earlier logins are no longer valid.
    pub secret_changed: RaftIndex,
    /// What the user may do.
    pub grants: BTreeSet<Grant>,
    /// When the user was added.
    pub created_ms: u64,
    /// When the user was last changed.
    pub updated_ms: u64,
    /// How many partitions the topics that the user creates may have together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_partitions: Option<u32>,
}

impl User {
    /// The user after an [`AccessChange::Grants`].
    pub(crate) fn with_grants_changed(
        &self,
        revoke: Option<&BTreeSet<Grant>>,
        grant: &BTreeSet<Grant>,
    ) -> Self {
        let kept = &self.grants - revoke.unwrap_or(&self.grants);
        Self {
            grants: &kept | grant,
            ..self.clone()
        }
    }

    /// Whether a grant covers the action on a topic. Only the pattern `*` covers the name `*`.
    pub fn has_permission(&self, action: Action, name: &str) -> bool {
        self.grants
            .iter()
            .filter(|grant| grant.action.includes(action))
            .any(|grant| {
                grant
                    .pattern
                    .strip_suffix('*')
                    .map_or(grant.pattern == name, |prefix| name.starts_with(prefix))
            })
    }
}

/// Who made a topic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TopicCreationInfo {
    /// The user who created the topic; empty if there was none, or the user is deleted.
    pub user: String,
    /// The creation time, in ms since the Unix epoch.
    pub at_ms: u64,
}

/// The part of the metadata that access is decided on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccessControlState {
    /// Users by name.
    pub users: BTreeMap<String, Arc<User>>,
    /// The creator of each topic, by topic id.
    pub creations: ChunkedMap<TopicId, TopicCreationInfo>,
    /// Names of deleted users, whose certificates may still be in use.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub retired: BTreeSet<String>,
}

impl AccessControlState {
    /// Whether there is no access data. It is then not serialized, since older releases refuse
    /// unknown fields.
    pub fn is_empty(&self) -> bool {
        self.users.is_empty() && self.creations.is_empty() && self.retired.is_empty()
    }

    /// Whether a certificate of this name may be that of a deleted user.
    pub(crate) fn may_be_deleted_user(&self, name: &str) -> bool {
        self.retired.len() >= RETIRED_MAX || self.retired.contains(name)
    }
}

/// A change that concerns one user.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case", deny_unknown_fields)]
pub enum AccessChange {
    /// Adds the user.
    Add {
        /// The hash of the new user's password or token; see [`User::hash`].
        hash: Option<Secret>,
        /// The new user's initial grants.
        grants: BTreeSet<Grant>,
    },
    /// Replaces the password or token.
    Secret {
        /// The hash of the new password or token; see [`User::hash`].
        hash: Option<Secret>,
    },
    /// Changes the user's grants: first revokes some, then adds others.
    Grants {
        /// The grants to revoke, which the user must have; `None` revokes all.
        revoke: Option<BTreeSet<Grant>>,
        /// Grants to add.
        grant: BTreeSet<Grant>,
    },
    /// Sets or lifts the user's quota.
    Quota {
        /// The user's new partition quota; see [`User::quota_partitions`].
        partitions: Option<u32>,
    },
    /// Deletes the user, as releases before 0.5.0 do.
    Delete,
    /// Deletes the user, and keeps the name in [`AccessControlState::retired`].
    Retire,
    /// Notes that the user has created a topic.
    Created {
        /// The id of the created topic.
        topic: TopicId,
    },
}
