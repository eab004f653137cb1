//! Finds the changes of a user after which access would outlive its revocation.
//!
//! A certificate, a schedule and a redrive know their user only by name, so they would pass to a
//! later user of that name. And children and dead-letter settings belong to no user, so they go on
//! copying a topic's records to places that a revoked user may still read.
//!
//! A node asks before it proposes a change. Applying one must not ask, because older logs hold such
//! changes as accepted.

use crate::ids::TopicName;
use crate::meta::users::{AccessChange, Action, User};
use crate::meta::{MetaState, Topic, TopicKind};
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;

/// Why a change of a user is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LastingAccess {
    /// The certificate of a deleted user of this name would log in again.
    OldCertificate,
    /// No more names of deleted users are kept, so a later user could revive this one's
    /// certificate.
    ForgottenCertificate,
    /// These schedules of a deleted user would run again. Each is a topic and a name.
    OldSchedules(Vec<(TopicName, String)>),
    /// A deleted user's redrive of this topic would go on.
    OldRedrive(TopicName),
    /// The user would still get records of revoked topics in these ways.
    Copies(Vec<ReadableCopy>),
}

/// A topic that a user may consume, and that gets records of a revoked one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadableCopy {
    /// The topic that the user may no longer consume.
    pub revoked: TopicName,
    /// The topic that passes the records on: the revoked one, or one on the way from it.
    pub from: TopicName,
    /// How it passes them on.
    pub route: CopyRoute,
    /// The topic that the user may still consume.
    pub to: TopicName,
}

/// How records get from one topic into another without any call of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyRoute {
    /// The other topic is a child.
    Child,
    /// The other topic is the dead-letter topic.
    DeadLetters,
    /// The other topic is the destination of a running SQS move task.
    MoveTask,
}

impl MetaState {
    /// Checks that a change of the user `name` revives nothing, and that what it revokes ends.
    ///
    /// # Errors
    /// [`LastingAccess`].
    pub fn check_user_change(
        &self,
        name: &str,
        change: &AccessChange,
    ) -> Result<(), LastingAccess> {
        // Once the list is full, `may_be_deleted_user` matches every name. Asking that would refuse
        // all new users with certificates for ever, so the deletions that it misses are refused.
        let is_retired = self.access.retired.contains(name);
        let is_list_full = !is_retired && self.access.may_be_deleted_user(name);

        match (change, self.access.users.get(name)) {
            (AccessChange::Add { hash: None, .. }, None) if is_retired => {
                Err(LastingAccess::OldCertificate)
            }
            (AccessChange::Add { .. }, None) => self.check_no_work_left_by(name),
            (AccessChange::Secret { hash: None }, Some(user))
                if is_retired && user.hash.is_some() =>
            {
                Err(LastingAccess::OldCertificate)
            }
            (AccessChange::Retire, Some(user)) if is_list_full && user.hash.is_none() => {
                Err(LastingAccess::ForgottenCertificate)
            }
            (AccessChange::Grants { revoke, grant }, Some(before)) => {
                let after = before.with_grants_changed(revoke.as_ref(), grant);
                self.check_reading_ends(name, before, &after)
            }
            _ => Ok(()),
        }
    }

    fn check_no_work_left_by(&self, name: &str) -> Result<(), LastingAccess> {
        let mut schedules = Vec::new();
        for schedule in self.schedules.values() {
            if schedule.definition.author.as_deref() == Some(name) {
                let topic = &self.topics[&schedule.topic];
                schedules.push((topic.name.clone(), schedule.name.clone()));
            }
        }
        if !schedules.is_empty() {
            return Err(LastingAccess::OldSchedules(schedules));
        }

        for topic in self.topics_of_kind(TopicKind::HasActiveRedrive) {
            let redrive = topic.queue.as_ref().and_then(|it| it.active_redrive());
            if redrive.is_some_and(|redrive| redrive.user.as_deref() == Some(name)) {
                return Err(LastingAccess::OldRedrive(topic.name.clone()));
            }
        }
        Ok(())
    }

    /// Follows the records of each revoked topic, also through topics that the user cannot read.
    fn check_reading_ends(
        &self,
        name: &str,
        before: &User,
        after: &User,
    ) -> Result<(), LastingAccess> {
        let revoked_topics = self.topics_lost(before, after);
        let mut to_visit = Vec::from_iter(revoked_topics.iter().map(|topic| (*topic, *topic)));
        // Dead-letter settings may form a circle.
        let mut seen = revoked_topics;

        let mut copies = Vec::new();
        while let Some((revoked, from)) = to_visit.pop() {
            let Some(topic) = self.topic_by_name(from) else {
                continue;
            };
            for (route, to) in self.routes_out_of(topic, name) {
                if after.has_permission(Action::Read, to.as_str()) {
                    copies.push(ReadableCopy {
                        revoked: revoked.clone(),
                        from: from.clone(),
                        route,
                        to: to.clone(),
                    });
                } else if seen.insert(to) {
                    to_visit.push((revoked, to));
                }
            }
        }

        match copies.is_empty() {
            true => Ok(()),
            false => Err(LastingAccess::Copies(copies)),
        }
    }

    /// The topics that a user could read before a change, and cannot after it.
    fn topics_lost(&self, before: &User, after: &User) -> BTreeSet<&TopicName> {
        let is_lost = |topic: &&TopicName| {
            before.has_permission(Action::Read, topic.as_str())
                && !after.has_permission(Action::Read, topic.as_str())
        };

        let mut lost = BTreeSet::new();
        for grant in before.grants.difference(&after.grants) {
            let prefix = grant.pattern.trim_end_matches('*');
            let names = self.names.iter_from(prefix).map(|(topic, _)| topic);
            let matching = names.take_while(|topic| topic.as_str().starts_with(prefix));
            lost.extend(matching.filter(is_lost));
        }
        lost
    }

    /// Where a topic's records go, even after `user` has lost the right to consume it.
    fn routes_out_of<'a>(
        &'a self,
        topic: &'a Topic,
        user: &str,
    ) -> Vec<(CopyRoute, &'a TopicName)> {
        let mut routes = Vec::new();
        for child in &topic.children {
            routes.push((CopyRoute::Child, &self.topics[&child.topic].name));
        }

        // A missing dead-letter topic counts too, since it gets the records once it is created.
        if let Some(dead_letter) = &topic.settings.dead_letter {
            routes.push((CopyRoute::DeadLetters, dead_letter));
        }

        // The user's own redrive needs the revoked grant for each batch, and so ends by itself. One
        // without a destination only returns records to the topics that they came from.
        if let Some(redrive) = topic.queue.as_ref().and_then(|it| it.active_redrive())
            && redrive.user.as_deref() != Some(user)
            && let Some(destination) = &redrive.to
        {
            routes.push((CopyRoute::MoveTask, destination));
        }
        routes
    }
}
