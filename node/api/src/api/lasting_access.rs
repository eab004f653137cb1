//! Explains why a change of a user is refused, if access would outlive its revocation.

use narad_core::access::{CopyRoute, LastingAccess, ReadableCopy};
use narad_wire::error::{ErrorCode, WireFault};

/// The most schedules or topics that a refusal names. A prefix may cover thousands.
const NAMED_MAX: usize = 10;

pub(super) fn explain_refusal(user: &str, refusal: &LastingAccess) -> WireFault {
    let refused = |message: String| WireFault::new(ErrorCode::Refused, message);

    match refusal {
        LastingAccess::OldCertificate => refused(format!(
            "a user {user} was deleted, whose certificate would log in again"
        ))
        .hint("choose another name, or give this one a password, token or access key"),
        LastingAccess::ForgottenCertificate => refused(format!(
            "the list of deleted users is full, so a later user {user} could revive this one's \
             certificate"
        ))
        .hint(format!(
            "end the certificate with narad user passwd {user} --token, and keep the user without \
             grants, so that the name stays taken"
        )),
        LastingAccess::OldSchedules(schedules) => {
            let names = list(schedules, |(topic, name)| format!("{topic}/{name}"));
            refused(format!(
                "a user {user} was deleted, whose schedules would run again: {names}"
            ))
            .hint("delete them or set them as another user first, or choose another name")
        }
        LastingAccess::OldRedrive(topic) => refused(format!(
            "a user {user} was deleted, whose redrive of {topic} would go on"
        ))
        .hint("wait until that redrive has ended, or choose another name"),
        LastingAccess::Copies(copies) => {
            let ways = list(copies, describe_copy);
            let remedies = list(copies, describe_remedy);
            refused(format!("{user} would go on reading {ways}")).hint(format!(
                "nothing was changed; in the same change, revoke the grants to consume there too, \
                 and grant them again if you mean that; or first end the copying: {remedies}"
            ))
        }
    }
}

fn list<T>(items: &[T], describe: impl Fn(&T) -> String) -> String {
    let mut texts = Vec::from_iter(items.iter().take(NAMED_MAX).map(describe));
    if items.len() > NAMED_MAX {
        texts.push(format!("and {} more", items.len() - NAMED_MAX));
    }
    texts.join(", ")
}

fn describe_copy(copy: &ReadableCopy) -> String {
    let role = match copy.route {
        CopyRoute::Child => "a child",
        CopyRoute::DeadLetters => "the dead-letter topic",
        CopyRoute::MoveTask => "the destination of a move task",
    };
    format!(
        "{} through {} ({role} of {})",
        copy.revoked, copy.to, copy.from
    )
}

fn describe_remedy(copy: &ReadableCopy) -> String {
    match copy.route {
        CopyRoute::Child => format!("narad topic detach {}", copy.to),
        CopyRoute::DeadLetters => format!("narad topic alter {} --dead-letter OTHER", copy.from),
        CopyRoute::MoveTask => format!("CancelMessageMoveTask for {}", copy.from),
    }
}
