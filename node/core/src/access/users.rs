//! Users and grants in the metadata.

use crate::ids::{NodeId, RaftIndex, TopicId, TopicName};
use crate::meta::{MetaState, Refusal};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::{format, string::String, sync::Arc};
use core::fmt;
use serde::{Deserialize, Serialize};

/// Most users. With [`GRANTS_MAX`] they stay a small part of a snapshot.
const USERS_MAX: usize = 1_000;
/// Most names of deleted users that are kept. Beyond that, every name counts as one.
const RETIRED_MAX: usize = 10_000;
/// Most grants of a user: every call scans them.
const GRANTS_MAX: usize = 64;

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
    /// Store records.
    Produce,
    /// Read records and settle leases.
    Consume,
    /// Create topics.
    Create,
    /// Everything on the matching topics. On `*` also users and the cluster.
    Admin,
}

impl Action {
    /// All of them.
    pub const ALL: [Self; 4] = [Self::Produce, Self::Consume, Self::Create, Self::Admin];

    /// Its name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Produce => "produce",
            Self::Consume => "consume",
            Self::Create => "create",
            Self::Admin => "admin",
        }
    }
}

/// An action on some topics, written `produce:orders.*`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// What is allowed.
    pub action: Action,
    /// A topic's name, or a prefix and `*`.
    pub pattern: String,
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.action.as_str(), self.pattern)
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
            .ok_or("the actions are produce, consume, create and admin")?;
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

/// One user.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct User {
    /// Hash of the password or token; `None` if only a certificate logs in.
    pub hash: Option<Secret>,
    /// When that was set. Older logins have ended.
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
    /// Whether a grant covers the action on a topic. Only the pattern `*` covers the name `*`.
    #[must_use]
    pub fn may(&self, action: Action, name: &str) -> bool {
        self.grants
            .iter()
            .filter(|grant| grant.action == action || grant.action == Action::Admin)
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
pub struct Creation {
    /// The user; empty if there was none, or the user is deleted.
    pub user: String,
    /// When.
    pub at_ms: u64,
}

/// The part of the metadata that access is decided on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Access {
    /// Users by name.
    pub users: BTreeMap<String, Arc<User>>,
    /// Creators by topic incarnation.
    pub creations: BTreeMap<TopicId, Creation>,
    /// Names of deleted users, whose certificates are still about.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub retired: BTreeSet<String>,
}

impl Access {
    /// An empty one is not stored, since older releases refuse unknown fields.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.users.is_empty() && self.creations.is_empty() && self.retired.is_empty()
    }

    /// Whether a certificate of this name may be that of a deleted user.
    pub(super) fn is_retired(&self, name: &str) -> bool {
        self.retired.len() >= RETIRED_MAX || self.retired.contains(name)
    }
}

/// A change that concerns one user.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case", deny_unknown_fields)]
pub enum AccessChange {
    /// Adds the user.
    Add {
        /// See [`User::hash`].
        hash: Option<Secret>,
        /// The first grants.
        grants: BTreeSet<Grant>,
    },
    /// Replaces the password or token.
    Secret {
        /// See [`User::hash`].
        hash: Option<Secret>,
    },
    /// Revokes, then grants.
    Grants {
        /// Grants that the user has; `None` revokes all.
        revoke: Option<BTreeSet<Grant>>,
        /// Grants to add.
        grant: BTreeSet<Grant>,
    },
    /// Sets or lifts the user's quota.
    Quota {
        /// See [`User::quota_partitions`].
        partitions: Option<u32>,
    },
    /// Deletes the user, as releases before 0.5.0 do.
    Delete,
    /// Deletes the user, and keeps the name in [`Access::retired`].
    Retire,
    /// Notes that the user has created a topic.
    Created {
        /// Its incarnation.
        topic: TopicId,
    },
}

fn bad(detail: String) -> Refusal {
    Refusal::BadSettings { detail }
}

impl MetaState {
    pub(crate) fn change_access(
        &mut self,
        index: RaftIndex,
        name: &str,
        change: &AccessChange,
        at_ms: u64,
    ) -> Result<(), Refusal> {
        let known = self
            .access
            .users
            .get(name)
            .map(|user| User {
                updated_ms: at_ms,
                ..User::clone(user)
            })
            .ok_or(Refusal::UnknownUser);
        let user = match change {
            AccessChange::Add { .. } if known.is_ok() => return Err(Refusal::UserExists),
            AccessChange::Add { .. } if self.access.users.len() >= USERS_MAX => {
                return Err(bad(format!("a cluster has at most {USERS_MAX} users")));
            }
            AccessChange::Add { hash, grants } => {
                NodeId::parse(name).map_err(|error| bad(format!("a user's name {error}")))?;
                User {
                    hash: hash.clone(),
                    secret_changed: index,
                    grants: grants.clone(),
                    created_ms: at_ms,
                    updated_ms: at_ms,
                    quota_partitions: None,
                }
            }
            AccessChange::Secret { hash } => User {
                hash: hash.clone(),
                secret_changed: index,
                ..known?
            },
            AccessChange::Grants { revoke, grant } => {
                let user = known?;
                let revoke = revoke.as_ref().unwrap_or(&user.grants);
                // A revocation with a typing error must not look done.
                if let Some(lacking) = revoke.difference(&user.grants).next() {
                    return Err(bad(format!("{name} has no grant {lacking}")));
                }
                User {
                    grants: &(&user.grants - revoke) | grant,
                    ..user
                }
            }
            AccessChange::Quota { partitions } => User {
                quota_partitions: *partitions,
                ..known?
            },
            AccessChange::Delete | AccessChange::Retire => {
                known?;
                let access = Arc::make_mut(&mut self.access);
                access.users.remove(name);
                if *change == AccessChange::Retire && !access.is_retired(name) {
                    access.retired.insert(name.into());
                }
                // A later user of the same name inherits nothing.
                access
                    .creations
                    .values_mut()
                    .filter(|creation| creation.user == name)
                    .for_each(|creation| creation.user.clear());
                return Ok(());
            }
            AccessChange::Created { topic } => {
                self.topics.get(topic).ok_or(Refusal::UnknownTopic)?;
                let creations = &mut Arc::make_mut(&mut self.access).creations;
                creations.retain(|id, _| self.topics.contains_key(id));
                creations.entry(*topic).or_insert(Creation {
                    user: known.map_or("", |_| name).into(),
                    at_ms,
                });
                return Ok(());
            }
        };
        if user.grants.len() > GRANTS_MAX {
            return Err(bad(format!(
                "a user has at most {GRANTS_MAX} grants; use prefixes"
            )));
        }
        Arc::make_mut(&mut self.access)
            .users
            .insert(name.into(), Arc::new(user));
        Ok(())
    }
}
