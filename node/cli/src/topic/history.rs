//! Asks for `--accept-loss` before a lower retention deletes acked records.
//!
//! A node guards only unfinished jobs. But a topic keeps its acked records for replay, and a person
//! who mistypes a retention would delete that history at once.

use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use narad_core::job_loss::{RiskyChange, may_lose_jobs};
use narad_core::meta::Setting;
use narad_core::plural::count_with_noun;
use narad_core::retention::Retention;
use narad_text::units::format_count;
use narad_wire::client::Settings;
use narad_wire::convert::settings_from_view;

/// Fails if the change would delete only acked records. If it loses jobs too, the node says so.
pub(super) async fn refuse_to_delete_history(
    session: &CliSession,
    name: &str,
    settings: &Settings,
    change: &[Setting],
) -> CliResult {
    let settings = settings_from_view(settings)?;
    if !may_lose_jobs(&settings, change) {
        return Ok(());
    }

    let old = settings_from_view(&session.locate(name).await?.topic.settings)?;
    let risk = RiskyChange::of(&old, &settings, change);
    let retention = risk.map(RiskyChange::retention).unwrap_or_default();
    if old.delete_acked || retention == Retention::default() {
        return Ok(());
    }

    let topic = session.preview_retention(name, retention).await?;
    let previews = topic.partitions.iter().filter_map(|one| one.expiring);
    let loses_jobs = previews.clone().any(|expiring| expiring.unread > 0);
    let record_count = previews.fold(0_u64, |sum, one| sum.saturating_add(one.records));
    if loses_jobs || record_count == 0 {
        return Ok(());
    }

    let records = count_with_noun(format_count(record_count), "acked record", "acked records");
    Err(CliError::new(
        "wouldDelete",
        format!("this retention deletes {records}, which can be replayed until then"),
        "nothing was changed; --accept-loss does it",
    ))
}
