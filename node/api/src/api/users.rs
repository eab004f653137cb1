//! Users and their grants.

use super::Api;
use super::lasting_access::explain_refusal;
use narad_base::clock::wall_ms;
use narad_base::faults::{self, refusal};
use narad_base::security::{audit, secrets};
use narad_core::access::{AccessChange, Grant, Operation, Secret, User};
use narad_core::meta::{Command, Refusal};
use narad_wire::client::NewSecret;
use narad_wire::error::WireFault;
use narad_wire::view::UserView;
use std::collections::BTreeSet;

/// Parses grants from their text form.
pub(crate) fn parse_grants(
    texts: impl IntoIterator<Item = impl AsRef<str>>,
) -> Result<BTreeSet<Grant>, WireFault> {
    texts
        .into_iter()
        .map(|text| {
            text.as_ref()
                .parse()
                .map_err(|why: String| faults::invalid(why, "correct the grant"))
        })
        .collect()
}

fn view(name: &str, user: &User) -> UserView {
    UserView {
        name: name.into(),
        login: secrets::login_method_name(user.hash.as_ref()).into(),
        grants: user.grants.iter().map(Grant::to_string).collect(),
        created_ms: user.created_ms,
        updated_ms: user.updated_ms,
        quota_partitions: user.quota_partitions.unwrap_or(0),
    }
}

impl Api {
    pub(crate) async fn list_users(&self) -> Result<Vec<UserView>, WireFault> {
        let _permit = self.enter(Operation::ManageUsers, "").await?;
        self.catch_up().await?;

        let access = self.ctx().applied_metadata().access.clone();
        let item_counts = access.users.values().map(|user| 1 + user.grants.len());
        self.reserve_list_items(item_counts.sum()).await;
        Ok(access
            .users
            .iter()
            .map(|(name, user)| view(name, user))
            .collect())
    }

    pub(crate) async fn describe_user(&self, name: &str) -> Result<UserView, WireFault> {
        let _permit = self.enter(Operation::Account, name).await?;
        self.catch_up().await?;
        self.local_user_view(name)
    }

    /// Creates a user. Returns the user, and a token if one was requested.
    pub(crate) async fn add_user(
        &self,
        name: &str,
        grants: BTreeSet<Grant>,
        secret: NewSecret,
    ) -> Result<(UserView, Secret), WireFault> {
        let _permit = self.enter(Operation::ManageUsers, name).await?;
        let (token, hash) = self.protect(name, secret).await?;
        self.propose_user_change(name, AccessChange::Add { hash, grants })
            .await?;
        Ok((self.local_user_view(name)?, token))
    }

    /// Adds and revokes a user's grants. `None` for `revoke` revokes all.
    pub(crate) async fn change_grants(
        &self,
        name: &str,
        revoke: Option<BTreeSet<Grant>>,
        grant: BTreeSet<Grant>,
    ) -> Result<UserView, WireFault> {
        let _permit = self.enter(Operation::ManageUsers, name).await?;
        self.propose_user_change(name, AccessChange::Grants { revoke, grant })
            .await?;
        self.local_user_view(name)
    }

    /// Replaces a user's secret. Returns a token if one was requested.
    pub(crate) async fn set_user_secret(
        &self,
        name: &str,
        secret: NewSecret,
    ) -> Result<Secret, WireFault> {
        let _permit = self.enter(Operation::Account, name).await?;
        let (token, hash) = self.protect(name, secret).await?;
        self.propose_user_change(name, AccessChange::Secret { hash })
            .await?;
        Ok(token)
    }

    /// Sets a user's partition quota; 0 removes it.
    pub(crate) async fn set_user_partition_quota(
        &self,
        name: &str,
        partitions: u32,
    ) -> Result<UserView, WireFault> {
        let _permit = self.enter(Operation::ManageUsers, name).await?;
        let partitions = (partitions > 0).then_some(partitions);
        self.propose_user_change(name, AccessChange::Quota { partitions })
            .await?;
        self.local_user_view(name)
    }

    /// Wraps a command that creates partitions so that they count against the caller's quota.
    /// Without one, the quota of a grown topic's creator counts, unless an administrator asks.
    pub(super) fn with_partition_quota(&self, command: Command) -> Command {
        if let Command::WithQueue { queue, change } = command {
            let change = Box::new(self.with_partition_quota(*change));
            return Command::WithQueue { queue, change };
        }

        let state = self.ctx().applied_metadata();
        let has_quota = |name: &&str| {
            state
                .access
                .users
                .get(*name)
                .is_some_and(|user| user.quota_partitions.is_some())
        };
        let creator = || match &command {
            Command::GrowTopic { topic, .. }
                if self.caller.is_denied(self.ctx(), Operation::Order, "") =>
            {
                state
                    .access
                    .creations
                    .get(topic)
                    .map(|creation| creation.user.as_str())
            }
            _ => None,
        };

        let user = self
            .caller
            .who
            .user()
            .filter(has_quota)
            .or_else(|| creator().filter(has_quota));

        match (&command, user) {
            (
                Command::CreateTopic { .. }
                | Command::CreateChild { .. }
                | Command::GrowTopic { .. },
                Some(user),
            ) => Command::WithinQuota {
                user: user.into(),
                at_ms: wall_ms().0,
                change: Box::new(command),
            },
            _ => command,
        }
    }

    pub(crate) async fn delete_user(&self, name: &str) -> Result<(), WireFault> {
        let _permit = self.enter(Operation::ManageUsers, name).await?;
        self.propose_user_change(name, AccessChange::Retire).await
    }

    pub(super) fn local_user_view(&self, name: &str) -> Result<UserView, WireFault> {
        self.ctx()
            .applied_metadata()
            .access
            .users
            .get(name)
            .map(|user| view(name, user))
            .ok_or_else(|| refusal::refusal_to_wire_fault(&Refusal::UnknownUser))
    }

    /// Returns the new token, if any, and the hash to store.
    async fn protect(
        &self,
        name: &str,
        secret: NewSecret,
    ) -> Result<(Secret, Option<Secret>), WireFault> {
        Ok(match secret {
            NewSecret::None => Default::default(),
            NewSecret::Token => {
                let (token, hash) = secrets::new_token(name);
                (token, Some(hash))
            }
            NewSecret::Password(password) => (
                Secret::default(),
                Some(self.ctx().security.passwords.hash(password).await?),
            ),
        })
    }

    /// Proposes a change of `user`, unless the name is unfit for the Raft log, or access would
    /// outlive its revocation.
    pub(super) async fn propose_user_change(
        &self,
        user: &str,
        change: AccessChange,
    ) -> Result<(), WireFault> {
        // The user may just have been added through another node.
        self.ctx().raft_read_barrier().await?;

        // An unknown user name may be a secret in the wrong place, so it reaches neither Raft nor
        // the audit log.
        match change {
            AccessChange::Created { .. } => {}
            AccessChange::Add { .. } => {
                narad_core::ids::NodeId::parse(user).map_err(|error| {
                    faults::invalid(format!("a user's name {error}"), "choose another name")
                })?;
            }
            _ => {
                self.local_user_view(user)?;
            }
        }

        let state = self.ctx().applied_metadata();
        let verdict = state.check_user_change(user, &change);
        let command = Command::ChangeAccess {
            user: user.into(),
            change,
            at_ms: wall_ms().0,
        };

        if let Err(refusal) = verdict {
            let caller = &self.caller;
            let details = audit::describe_command(&command, &state);
            audit::log_event("change", &caller.who, caller.from, details, "refused");
            return Err(explain_refusal(user, &refusal));
        }
        self.change(command).await.map(drop)
    }
}
