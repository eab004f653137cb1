//! Validates the times that producers give their records.
//!
//! Invariants: an accepted record has a plausible time. A time in the wrong unit would mislead a
//! replay by time, and also retention on an owner of release 0.1.0.

use crate::limits::TIME_AHEAD_MAX_MS;
use narad_base::faults;
use narad_core::ids::WallMs;
use narad_core::meta::TopicSettings;
use narad_wire::error::WireFault;

/// Whether a record with this time is accepted at `now`.
pub(crate) fn is_valid_record_time(time: WallMs, settings: &TopicSettings, now: WallMs) -> bool {
    let oldest = settings
        .retention_ms
        .map_or(0, |ms| now.0.saturating_sub(ms));
    (oldest..=now.0.saturating_add(TIME_AHEAD_MAX_MS)).contains(&time.0)
}

/// The error for a record whose time is not valid.
pub(crate) fn invalid_timestamp_error(
    time: WallMs,
    settings: &TopicSettings,
    now: WallMs,
) -> WireFault {
    let problem = match (settings.retention_ms, time < now) {
        (Some(kept_ms), true) => format!(
            "is {} ms ago, and the topic keeps records for {kept_ms} ms",
            now.0 - time.0
        ),
        _ => format!(
            "is {} ms ahead of this node's clock; the limit is {TIME_AHEAD_MAX_MS}",
            time.0.saturating_sub(now.0)
        ),
    };
    faults::invalid(
        format!("the time of a record, timeMs {}, {problem}", time.0),
        "count ms since 1970 in UTC, or send 0: the node's clock decides then",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_wire::error::ErrorCode;

    const NOW: WallMs = WallMs(1_700_000_000_000);

    fn settings(retention_ms: Option<u64>) -> TopicSettings {
        TopicSettings {
            retention_ms,
            ..TopicSettings::default()
        }
    }

    #[test]
    fn a_time_in_another_unit_is_refused() {
        let kept = settings(Some(7 * 86_400_000));
        let forever = settings(None);
        let in_s = WallMs(NOW.0 / 1_000);
        let in_us = WallMs(NOW.0 * 1_000);
        for settings in [&kept, &forever] {
            assert!(is_valid_record_time(NOW, settings, NOW));
            assert!(!is_valid_record_time(in_us, settings, NOW));
            let fault = invalid_timestamp_error(in_us, settings, NOW);
            assert_eq!(fault.code, ErrorCode::Invalid);
            assert!(fault.message.contains("ahead"), "{fault}");
        }
        assert!(!is_valid_record_time(in_s, &kept, NOW));
        let fault = invalid_timestamp_error(in_s, &kept, NOW);
        assert!(fault.message.contains("keeps records for"), "{fault}");
        // Without retention an old time does no harm.
        assert!(is_valid_record_time(in_s, &forever, NOW));
    }

    #[test]
    fn the_bounds_themselves_fit() {
        let kept = settings(Some(1_000));
        for (ms, fit) in [(1_000, true), (1_001, false)] {
            assert_eq!(is_valid_record_time(WallMs(NOW.0 - ms), &kept, NOW), fit);
        }
        for (ms, fit) in [(TIME_AHEAD_MAX_MS, true), (TIME_AHEAD_MAX_MS + 1, false)] {
            assert_eq!(is_valid_record_time(WallMs(NOW.0 + ms), &kept, NOW), fit);
        }
    }
}
