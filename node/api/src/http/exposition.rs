//! The two text formats of `/metrics`.
//!
//! Invariants: both have the same samples; a client that does not prefer Prometheus' text format
//! gets OpenMetrics.

use std::collections::BTreeSet;

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Chooses the metrics format for a lower-case `Accept` header, and returns the content type and
/// body.
pub(super) fn negotiate_metrics_format(
    accept: &str,
    open_metrics: String,
) -> (&'static str, String) {
    let plain = weight(accept, ["*/*", "text/*", "text/plain"]);
    let open = weight(
        accept,
        ["*/*", "application/*", "application/openmetrics-text"],
    );
    if plain.0 > 0.0 && plain > open {
        (PROMETHEUS, prometheus(&open_metrics))
    } else {
        (OPEN_METRICS, open_metrics)
    }
}

/// The `q` weight that an `Accept` header gives the most specific of these media ranges, and that
/// specificity.
fn weight(accept: &str, ranges: [&str; 3]) -> (f32, usize) {
    let named = accept.split(',').filter_map(|entry| {
        let mut parts = entry.split(';').map(str::trim);
        let range = parts.next()?;
        let specific = ranges.iter().position(|known| *known == range)?;
        let q = parts.find_map(|part| part.strip_prefix("q=")?.parse::<f32>().ok());
        Some((q.unwrap_or(1.0), specific))
    });
    named
        .max_by(|a, b| a.1.cmp(&b.1).then(a.0.total_cmp(&b.0)))
        .unwrap_or_default()
}

/// Converts OpenMetrics text to Prometheus' format 0.0.4, which describes a counter under the name
/// of its samples, and has neither units nor an end mark.
fn prometheus(open_metrics: &str) -> String {
    let counters: BTreeSet<&str> = open_metrics
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" counter"))
        .collect();
    let lines =
        open_metrics
            .lines()
            .filter_map(|line| match line.splitn(4, ' ').collect::<Vec<_>>()[..] {
                ["#", "UNIT" | "EOF", ..] => None,
                ["#", keyword, name, rest] if counters.contains(name) => {
                    Some(format!("# {keyword} {name}_total {rest}\n"))
                }
                _ => Some(format!("{line}\n")),
            });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_base::metrics::{Audience, Metrics};

    #[test]
    fn the_preferred_format_is_chosen() {
        for (accept, chosen) in [
            ("", OPEN_METRICS),
            ("*/*", OPEN_METRICS),
            ("text/plain;q=0", OPEN_METRICS),
            (
                "application/openmetrics-text;version=1.0.0,text/plain;q=0.5,*/*;q=0.1",
                OPEN_METRICS,
            ),
            ("text/plain, */*", PROMETHEUS),
            (
                "application/openmetrics-text;q=0.2, text/plain; version=0.0.4; q=0.3",
                PROMETHEUS,
            ),
            ("application/openmetrics-text;q=0,*/*", PROMETHEUS),
        ] {
            assert_eq!(
                negotiate_metrics_format(accept, String::new()).0,
                chosen,
                "{accept}"
            );
        }
    }

    #[test]
    fn every_metric_has_a_type_that_the_older_format_knows() {
        let text = prometheus(&Metrics::new().render(Audience::AllTopics, 0));
        assert!(text.contains("# TYPE narad_heartbeats_failed_total counter\n"));
        for line in text
            .lines()
            .filter(|line| line.starts_with('#') && !line.starts_with("# HELP"))
        {
            let known = ["_total counter", " gauge", " histogram"];
            assert!(known.iter().any(|end| line.ends_with(end)), "{line}");
        }
    }
}
