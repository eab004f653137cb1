//! The longest time in which a client gets no new job from a partition that is being written.
//!
//! A worker would have to fetch every job. That would take W away from the source's link, and so
//! change the B that is being measured. This reader fetches only one of the newest.

use crate::error::{RigError, call};
use narad_core::ids::{Offset, PartitionIndex};
use narad_wire::client::Client;
use narad_wire::client::calls::ReplayRequest;
use std::cell::Cell;
use std::time::{Duration, Instant};

/// Between two reads: short beside the writer's batches.
const READ_EVERY: Duration = Duration::from_millis(1);
/// A writer that has used up its space sends no further job.
const LAST_JOB_WITHIN: Duration = Duration::from_secs(2);

/// Reads until the first new job after `ended` is set.
pub(super) async fn longest_pause(
    client: &Client,
    topic: &str,
    ended: &Cell<Option<Instant>>,
) -> Result<Duration, RigError> {
    let mut longest = Duration::ZERO;
    let mut end = read_from(client, topic, Offset(0)).await?;
    let mut last_job = Instant::now();

    loop {
        glommio::timer::sleep(READ_EVERY).await;
        let new_end = read_from(client, topic, end).await?;
        let has_new_job = new_end > end;
        if has_new_job {
            end = new_end;
            longest = longest.max(last_job.elapsed());
            last_job = Instant::now();
        }

        let is_over = |ended: Instant| has_new_job || ended.elapsed() >= LAST_JOB_WITHIN;
        if ended.get().is_some_and(is_over) {
            return Ok(longest);
        }
    }
}

/// Reads one record, if there is one, and returns where the log ends.
async fn read_from(client: &Client, topic: &str, from: Offset) -> Result<Offset, RigError> {
    let ask = ReplayRequest::open_ended(PartitionIndex(0), from, 1, 4 << 10);
    let batch = call("reading new jobs", client.replay_once(topic, ask).await)?;
    Ok(batch.hwm)
}
