//! What the commands that write records share: `produce`, `import` and `topic redrive`.

use narad_core::ids::WallMs;
use narad_core::record::Record;
use narad_text::wall_clock::wall_ms;
use narad_wire::view::TopicView;

/// A node refuses record times beyond the retention. This allows for transit time and clock skew.
const MARGIN_MS: u64 = 60_000;

/// Keeps a copied record's timestamp, or raises it to the oldest that the topic's retention
/// accepts.
pub(crate) fn clamp_time_to_retention(mut record: Record, topic: &TopicView) -> Record {
    if topic.settings.retention_ms > 0 && record.time > WallMs(0) {
        record.time = record.time.max(WallMs(
            wall_ms()
                .0
                .saturating_sub(topic.settings.retention_ms.saturating_sub(MARGIN_MS)),
        ));
    }
    record
}

/// Parses `NAME=VALUE`.
pub(crate) fn parse_header(text: &str) -> Result<(String, String), String> {
    let (name, value) =
        narad_text::user_input::header(text.as_bytes()).ok_or("write NAME=VALUE")?;
    Ok((
        String::from_utf8_lossy(name).into(),
        String::from_utf8_lossy(value).into(),
    ))
}
