//! Finds out why a draining node is missing from the member list.
//!
//! The node counts as decommissioned only when a read behind a Raft barrier says so. Its absence
//! proves nothing: the answering node may be stale, or an operator may have forgotten the node,
//! whose disk then still holds the only copy of its records.

use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::terminal::output::BufferedStdout;
use narad_text::units;
use narad_wire::error::{Subcode, WireError};
use narad_wire::view::{MoveView, MovesView};
use serde_json::json;
use std::collections::BTreeMap;

/// For each partition, the latest move that found corrupt data on the draining node's disk.
#[derive(Default)]
pub(super) struct DamageFoundByMoves(BTreeMap<(String, u32), MoveView>);

impl DamageFoundByMoves {
    pub(super) fn add_moves_off_node(&mut self, node: &str, view: &MovesView) {
        for move_view in view.finished.iter().chain(&view.moves) {
            if move_view.source == node && !move_view.damage.is_empty() {
                self.0.insert(
                    (move_view.topic.clone(), move_view.partition),
                    move_view.clone(),
                );
            }
        }
    }

    /// Fetches recent partition moves and adds those that found damage. Errors are ignored, since
    /// the node has left anyway.
    pub(super) async fn with_latest_moves(mut self, session: &CliSession, node: &str) -> Self {
        if let Ok(view) = session.moves().await {
            self.add_moves_off_node(node, &view);
        }
        self
    }

    fn tell(&self, out: &mut BufferedStdout) -> CliResult {
        self.0
            .values()
            .filter_map(crate::cluster::moves::format::describe_source_damage)
            .try_for_each(|line| out.write_line(line))
    }
}

/// Prints that the node was removed, and any damage found on its disk.
pub(super) fn print_node_removed(
    session: &CliSession,
    node: &str,
    took_ms: u64,
    damaged: &DamageFoundByMoves,
    out: &mut BufferedStdout,
) -> CliResult {
    session.warn_node_key_still_valid(node);
    if session.json {
        let damaged: Vec<&MoveView> = damaged.0.values().collect();
        return out.write_json_line(
            &json!({"node": node, "removed": true, "elapsed_ms": took_ms, "damaged": damaged}),
        );
    }
    out.write_line(format_args!(
        "{node} is out of the cluster after {}",
        units::format_millis(took_ms)
    ))?;
    damaged.tell(out)
}

/// Prints that the node had already been removed, which counts as success.
pub(super) async fn print_already_removed(
    session: &CliSession,
    node: &str,
    out: &mut BufferedStdout,
) -> CliResult {
    let damaged = DamageFoundByMoves::default()
        .with_latest_moves(session, node)
        .await;
    if session.json {
        return print_node_removed(session, node, 0, &damaged, out);
    }
    out.write_line(describe_already_removed(node))?;
    damaged.tell(out)
}

pub(super) fn describe_already_removed(node: &str) -> String {
    format!("{node} is out of the cluster already")
}

/// Whether the error is about a node that was removed or forgotten.
pub(super) fn is_former_member(error: &WireError) -> bool {
    matches!(
        error.subcode(),
        Some(Subcode::MemberRemoved | Subcode::MemberForgotten)
    )
}

/// Interprets a "not a member" error. Succeeds only if the node was decommissioned; in any other
/// case its disk must not be wiped.
pub(super) fn check_decommissioned(node: &str, error: WireError) -> CliResult {
    match error.subcode() {
        Some(Subcode::MemberRemoved) => Ok(()),
        Some(Subcode::MemberForgotten) => Err(CliError::new(
            "forgotten",
            format!("{node} has not left cleanly: somebody gave it up while it was dead"),
            "keep its disk until what only it holds is handed over: start the node once more, or narad salvage",
        )),
        _ => Err(error.into()),
    }
}

/// For a node missing from the member list, checks after a Raft barrier whether it has left. False:
/// it is still a member.
pub(super) async fn confirm_node_removed(
    session: &CliSession,
    node: &str,
) -> Result<bool, CliError> {
    match session.decommission(node, false, true).await {
        Ok(_) => Ok(false),
        Err(error) => check_decommissioned(node, error).map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_that_left_in_order_is_out() {
        use narad_wire::error::{ErrorCode, WireFault};
        let fault =
            |code, detail: &str| WireError::from(WireFault::new(code, "said").detail(detail));
        let end = |code, detail| check_decommissioned("n5", fault(code, detail));
        assert!(end(ErrorCode::NotMember, "member_removed").is_ok());
        let forgotten = end(ErrorCode::NotMember, "member_forgotten").unwrap_err();
        assert!(forgotten.hint.contains("keep its disk"), "{forgotten}");
        assert!(end(ErrorCode::NotMember, "").is_err(), "never heard of");
        assert!(end(ErrorCode::Unavailable, "").is_err(), "cannot tell");
    }
}
