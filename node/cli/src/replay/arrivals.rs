//! Waits for confirmed records that are still in ingress WALs, so that a replay after a produce has
//! them.

use super::printer::Printer;
use crate::connect::CliSession;
use narad_core::plural::count_with_noun;
use narad_text::units;
use std::time::{Duration, Instant};

const LOOK_EVERY: Duration = Duration::from_millis(20);
/// Beside producers, or while an owner is away, the WALs never become empty. So the wait ends once
/// their count has reached no new low for this long.
const PATIENCE: Duration = Duration::from_secs(2);

pub(super) async fn wait(session: &CliSession, topic: &str, printer: &Printer) {
    let mut fewest = u64::MAX;
    let mut deadline = Instant::now() + PATIENCE;

    // The replay's own calls report a topic that cannot be reached.
    while let Ok(view) = session.describe_topic(topic).await
        && view.undispatched > 0
    {
        if view.undispatched < fewest {
            fewest = view.undispatched;
            deadline = Instant::now() + PATIENCE;
        } else if Instant::now() >= deadline {
            let count = units::format_count(view.undispatched);
            let records = count_with_noun(count, "confirmed record", "confirmed records");
            let notice = format!("left out: {records} in an ingress WAL, and in no partition yet");
            return printer.progress.print_notice(&notice);
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
