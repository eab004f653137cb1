//! Schedules on the wire.

use super::record::{read_record, write_record};
use crate::error::WireError;
use crate::view::ScheduleView;
use narad_schema::client_capnp::schedule;

/// Reads a [`ScheduleView`].
///
/// # Errors
/// [`WireError::Protocol`] when the bytes are not valid.
pub fn read_schedule(reader: schedule::Reader<'_>) -> Result<ScheduleView, WireError> {
    let mut view = crate::read_fields!(reader, ScheduleView; name, cron, zone, every_ms, max_late_ms, paused, user, next_runs_ms[],
        pending_run_ms, last_run_ms, runs, skipped, problem, topic);

    if reader.has_job() {
        view.job = Some(read_record(reader.get_job()?)?);
    }
    Ok(view)
}

/// Writes a [`ScheduleView`].
pub fn write_schedule(mut builder: schedule::Builder<'_>, view: &ScheduleView) {
    crate::write_fields!(builder.reborrow(), view; name, cron, zone, every_ms, max_late_ms, paused, user, next_runs_ms[],
        pending_run_ms, last_run_ms, runs, skipped, problem, topic);

    if let Some(job) = &view.job {
        write_record(builder.init_job(), job.as_ref());
    }
}
