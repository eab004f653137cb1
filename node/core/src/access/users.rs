//! Applies changes of users and grants to the metadata.

use crate::ids::{NodeId, RaftIndex};
use crate::meta::users::{AccessChange, TopicCreationInfo, User};
use crate::meta::{MetaState, Refusal};
use alloc::{format, string::String, sync::Arc};

/// The maximum number of users. With [`GRANTS_MAX`] they stay a small part of a snapshot.
const USERS_MAX: usize = 1_000;
/// The maximum number of grants of a user: every call scans them.
const GRANTS_MAX: usize = 64;

fn bad(detail: String) -> Refusal {
    Refusal::BadSettings { detail }
}

impl MetaState {
    pub(crate) fn apply_user_change(
        &mut self,
        index: RaftIndex,
        name: &str,
        change: &AccessChange,
        at_ms: u64,
    ) -> Result<(), Refusal> {
        // The error is kept for later, since not every change needs the user to exist.
        let existing_user = self
            .access
            .users
            .get(name)
            .map(|user| User {
                updated_ms: at_ms,
                ..User::clone(user)
            })
            .ok_or(Refusal::UnknownUser);
        let user = match change {
            AccessChange::Add { .. } if existing_user.is_ok() => return Err(Refusal::UserExists),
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
                ..existing_user?
            },
            AccessChange::Grants { revoke, grant } => {
                let user = existing_user?;
                let revoked = revoke.as_ref().unwrap_or(&user.grants);
                // Revoking a mistyped grant must fail, or the operator would think that access was
                // removed.
                if let Some(missing_grant) = revoked.difference(&user.grants).next() {
                    return Err(bad(format!("{name} has no grant {missing_grant}")));
                }
                user.with_grants_changed(revoke.as_ref(), grant)
            }
            AccessChange::Quota { partitions } => User {
                quota_partitions: *partitions,
                ..existing_user?
            },
            AccessChange::Delete | AccessChange::Retire => {
                existing_user?;
                let access = Arc::make_mut(&mut self.access);
                access.users.remove(name);
                if *change == AccessChange::Retire && !access.may_be_deleted_user(name) {
                    access.retired.insert(name.into());
                }
                // A later user of the same name inherits nothing.
                for (topic, creation) in access.creations.clone().iter() {
                    if creation.user == name {
                        let without_creator = TopicCreationInfo {
                            user: String::new(),
                            at_ms: creation.at_ms,
                        };
                        access.creations.insert(*topic, without_creator);
                    }
                }
                return Ok(());
            }
            AccessChange::Created { topic } => {
                self.topics.get(topic).ok_or(Refusal::UnknownTopic)?;

                self.update_index();
                let deleted_topics = self.stale_creations();
                let creations = &mut Arc::make_mut(&mut self.access).creations;
                for deleted_topic in &deleted_topics {
                    creations.remove(deleted_topic);
                }

                if !creations.contains_key(topic) {
                    // The topic of an unknown user is recorded without a creator.
                    let user = existing_user.map_or("", |_| name).into();
                    creations.insert(*topic, TopicCreationInfo { user, at_ms });
                }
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
