//! The refusal of a produce at a topic's quota, with what frees space under that topic's settings.

use narad_core::meta::Topic;
use narad_text::units::{format_millis, format_size};
use narad_wire::error::{ErrorCode, Subcode, WireFault};

/// The refusal for a topic that has reached its quota; `None` if it has none.
pub fn topic_at_quota(topic: &Topic) -> Option<WireFault> {
    let name = &topic.name;
    let settings = &topic.settings;
    let quota = format_size(settings.quota_bytes?);

    // The hint lists what must happen before a record stops counting against the quota.
    let mut conditions = Vec::new();
    if !topic.only_feeds_children() {
        conditions.push(match (settings.feed_only, settings.paused) {
            (true, _) => "a child is attached".to_owned(),
            (false, true) => "the topic is resumed and consumers finish it".to_owned(),
            (false, false) => "consumers finish it".to_owned(),
        });
    }
    if !topic.children.is_empty() {
        conditions.push("every child has it".into());
    }
    if !settings.dedup_until_done {
        let window = format_millis(settings.dedup_window_ms);
        conditions.push(format!(
            "its dedup id, if it has one, has left the --dedup-window of {window}"
        ));
    }

    let deletion = match settings.delete_acked {
        true => "it is then deleted within about a minute",
        false => "narad topic trim then deletes it",
    };
    let hint = format!(
        "a record counts until {}; {deletion}. An administrator can set a larger --quota-bytes",
        conditions.join(", and ")
    );
    let message = format!("topic {name} has reached its quota of {quota}");
    Some(
        WireFault::new(ErrorCode::Refused, message)
            .hint(hint)
            .detail(Subcode::QuotaBytes),
    )
}
