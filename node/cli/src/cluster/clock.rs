//! `narad cluster confirm-clock`: lets retention resume on a node whose clock has jumped.

use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::terminal::output::BufferedStdout;
use serde_json::json;
use std::time::{Duration, UNIX_EPOCH};

/// Runs `narad cluster confirm-clock`, by which an operator confirms that the wall clock is right
/// after a jump.
pub(super) async fn run_confirm_clock_command(
    session: &CliSession,
    node: &str,
    out: &mut BufferedStdout,
) -> CliResult {
    /// The last second of the year 9999, beyond which no date is written.
    const LAST_MS: u64 = 253_402_300_799_000;

    let members = session.members().await?.members;
    let not_a_member = || {
        CliError::new(
            "notMember",
            format!("there is no member {node}"),
            "see narad cluster members for the ids",
        )
    };
    let member = members
        .iter()
        .find(|member| member.id == node)
        .ok_or_else(not_a_member)?;

    let time_ms = session
        .confirm_clock(session.address_of(member).await?)
        .await?;

    if session.json {
        return out.write_json_line(&json!({"node": node, "time_ms": time_ms}));
    }
    let time =
        humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(time_ms.min(LAST_MS)));
    out.write_line(format_args!(
        "{node} believes its clock, which says {time}; retention goes by it"
    ))
}
