//! `narad ping`: asks a node for its id and version.

use crate::connect::CliSession;
use crate::error::CliResult;
use crate::terminal::output::print_result;

pub(super) async fn run_ping_command(session: &CliSession) -> CliResult {
    let node = session.info().await?;
    print_result(
        session.json,
        &node,
        format_args!("{} answers, version {}", node.id, node.version),
    )
}
