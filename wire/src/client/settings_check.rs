//! Notices the settings that an older node has left out of a new topic.

use crate::duration::parse_backoff;
use crate::error::{ErrorCode, WireError, WireFault};
use crate::view::{Settings, TopicView};

/// Checks that a new topic has the requested settings, because an older node ignores settings that
/// it does not know.
pub(super) fn check_settings_applied(
    wanted: &Settings,
    created: &TopicView,
) -> Result<(), WireError> {
    let has_backoff =
        |settings: &Settings| matches!(parse_backoff(&settings.retry_backoff), Ok(Some(_)));
    let applied = &created.all_settings;

    if wanted.replace_waiting && !applied.replace_waiting {
        return Err(left_out(
            "without replace_waiting: the node's release does not know that",
            "delete the topic, upgrade every member to 0.20.0, and create it again",
        ));
    }

    let lacks_dedup_window =
        wanted.dedup_window_ms != 0 && wanted.dedup_window_ms != applied.dedup_window_ms;
    if (wanted.ordered && !applied.ordered) || lacks_dedup_window {
        return Err(left_out(
            "not ordered and without its dedup window: the node's release does not know those",
            "delete the topic, upgrade every member, and create it again",
        ));
    }

    let newer_settings = |settings: &Settings| {
        (
            settings.quota_bytes,
            settings.delete_acked,
            settings.feed_only,
            settings.paused,
            settings.dedup_until_done,
        )
    };
    if (has_backoff(wanted) && !has_backoff(applied))
        || newer_settings(wanted) != newer_settings(applied)
    {
        return Err(left_out(
            "without its retry backoff or quota, delete_acked, feed_only, paused or dedup_until_done: the node's release does not know those",
            "upgrade every member, then alter the topic",
        ));
    }

    if wanted.has_max_rate() && !applied.has_max_rate() {
        return Err(left_out(
            "without its max_rate, so nothing limits its deliveries: the node's release does not know that",
            "upgrade every member to 0.16.0, then alter the topic",
        ));
    }

    if (wanted.fair, wanted.key_max_leases) != (applied.fair, applied.key_max_leases) {
        return Err(left_out(
            "without fair or key_max_leases: the node's release does not know those",
            "upgrade every member to 0.20.0, then alter the topic",
        ));
    }
    Ok(())
}

fn left_out(what: &str, hint: &str) -> WireError {
    let message = format!("the topic is created, but {what}");
    WireFault::new(ErrorCode::Unsupported, message)
        .hint(hint)
        .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_that_the_node_has_left_out_is_an_error() {
        let check = |wanted: &str, got: &str| {
            let mut settings = Settings::default();
            let mut created = TopicView::default();
            settings.max_rate = wanted.into();
            created.all_settings.max_rate = got.into();
            check_settings_applied(&settings, &created).err()?.code()
        };
        assert_eq!(check("5/s", ""), Some(ErrorCode::Unsupported));
        assert_eq!([check("5/s", "5/s"), check("off", "")], [None, None]);
    }
}
