//! Shows the progress of draining nodes until all are removed from the cluster.
//!
//! Invariants: the wait succeeds only when the cluster confirms each decommission. A node that is
//! missing from a member list may be unknown there, or forgotten.

use super::departure::{DamageFoundByMoves, confirm_node_removed, print_node_removed};
use super::draining::Drain;
use super::time_left::{DrainForecast, DrainPace};
use crate::cluster::moves::{format::format_bytes_left, wait_interrupted_error};
use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::{BufferedStdout, ProgressDisplay};
use narad_wire::client::{FactKind, MemberView, MembersView, MovesView};
use serde_json::json;
use std::time::{Duration, Instant};

/// Interval between polls of the draining nodes' status.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Interval at which unchanged blockers are printed again.
const TELL_EVERY: Duration = Duration::from_secs(5);
/// Shortest interval between forecasts of the time left, each of which costs the leader a whole
/// plan.
const FORECAST_EVERY: Duration = Duration::from_secs(2);
/// After a slow plan the next forecast waits this many times as long, so that it never keeps the
/// leader busy.
const FORECAST_REST_FACTOR: u32 = 5;

/// What the wait keeps of one node.
struct Leaving<'a> {
    drain: Drain<'a>,
    /// Collected at every poll, because a node keeps only its latest moves in its history.
    damaged: DamageFoundByMoves,
    pace: DrainPace,
    forecast: DrainForecast,
    last_notice: Instant,
}

impl Leaving<'_> {
    fn member<'v>(&self, view: &'v MembersView) -> Option<&'v MemberView> {
        view.members
            .iter()
            .find(|member| member.id == self.drain.node)
    }

    /// Takes a poll, and returns the node's line of the display. Fails if its drain is stuck.
    fn look(
        &mut self,
        member: &MemberView,
        moves: &MovesView,
        progress: &ProgressDisplay,
    ) -> CliResult<String> {
        self.damaged.add_moves_off_node(&member.id, moves);
        if member.owned == 0 {
            self.forecast = DrainForecast::NOTHING_TO_MOVE;
        }

        let text = message(member, moves, self.forecast);
        let holds_changed = self.drain.look(member, moves, Instant::now());
        if matches!(holds_changed, Ok(true)) || self.last_notice.elapsed() >= TELL_EVERY {
            let fields = json!({
                "node": member.id,
                "partitions_left": member.owned,
                "bytes_left": self.forecast.bytes,
                "eta_ms": self.forecast.eta_ms,
            });
            progress.print_notice_with_fields(&text, fields);
            self.last_notice = Instant::now();
        }
        holds_changed.map(|_| text)
    }
}

struct Wait<'a> {
    session: &'a CliSession,
    progress: ProgressDisplay,
    leaving: Vec<Leaving<'a>>,
    began: Instant,
    forecast_due: Instant,
}

/// Waits until the draining nodes have left the cluster, and prints each as it does.
///
/// # Errors
/// That of a call; what blocks a removal; that a drain was cancelled, or the user does not want to
/// wait any more.
pub(super) async fn wait_until_removed(
    session: &CliSession,
    nodes: &[String],
    interrupt: &mut Interrupt,
    out: &mut BufferedStdout,
) -> CliResult {
    let began = Instant::now();
    let leaving = nodes.iter().map(|node| Leaving {
        drain: Drain::of(node),
        damaged: DamageFoundByMoves::default(),
        pace: DrainPace::default(),
        forecast: DrainForecast::default(),
        last_notice: began,
    });
    let mut wait = Wait {
        session,
        progress: ProgressDisplay::new(session.json),
        leaving: leaving.collect(),
        began,
        forecast_due: began,
    };

    loop {
        let view = session.members().await?;
        // Only the leader's view counts, since a node's own may be stale.
        if view.local {
            wait.show_no_leader()?;
        } else {
            wait.print_departures(&view, out).await?;
            if wait.leaving.is_empty() {
                return Ok(());
            }
            wait.show_progress(&view).await?;
        }

        if interrupt.interruptible_sleep(LOOK_EVERY).await {
            return Err(wait_interrupted_error());
        }
    }
}

impl Wait<'_> {
    fn show_no_leader(&mut self) -> CliResult {
        for node in &mut self.leaving {
            node.drain.unconfirmed(Instant::now())?;
        }

        let message = "waiting for a leader to confirm the progress";
        self.progress.set_message_if_terminal(message.into());
        Ok(())
    }

    async fn print_departures(
        &mut self,
        view: &MembersView,
        out: &mut BufferedStdout,
    ) -> CliResult {
        for node in std::mem::take(&mut self.leaving) {
            let id = node.drain.node;
            if node.member(view).is_some() || !confirm_node_removed(self.session, id).await? {
                self.leaving.push(node);
                continue;
            }

            let damaged = node.damaged.with_latest_moves(self.session, id).await;
            let took_ms = u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX);
            self.progress.suspend(|| {
                print_node_removed(self.session, id, took_ms, &damaged, out)?;
                out.flush()
            })?;
        }
        Ok(())
    }

    async fn show_progress(&mut self, view: &MembersView) -> CliResult {
        let moves = self.session.moves().await?;
        self.update_forecasts(view, &moves).await;

        let has_others = self.leaving.len() > 1;
        let mention_others = |mut error: CliError| {
            if has_others {
                error.hint += "; this does not stop the other nodes' drains";
            }
            error
        };

        let mut lines = Vec::new();
        for node in &mut self.leaving {
            if let Some(member) = node.member(view) {
                lines.push(
                    node.look(member, &moves, &self.progress)
                        .map_err(mention_others)?,
                );
            }
        }
        self.progress.set_message_if_terminal(lines.join("\n"));
        Ok(())
    }

    async fn update_forecasts(&mut self, view: &MembersView, moves: &MovesView) {
        let began = Instant::now();
        let members = self.leaving.iter().filter_map(|node| node.member(view));
        let owners = members.filter(|member| member.owned > 0);
        let owners = Vec::from_iter(owners.map(|member| member.id.clone()));
        if owners.is_empty() || began < self.forecast_due {
            return;
        }

        let preview = self.session.decommission_nodes(&owners, false, true);
        let (plan, limit) = futures::join!(preview, self.session.copy_limit_since());
        for node in &mut self.leaving {
            node.forecast = match (node.member(view), &plan, &limit) {
                (Some(member), Ok(plan), Ok((limit, _))) => {
                    node.pace.observe(member, plan, moves, *limit, began)
                }
                // The drain does not depend on its forecast, and the next poll meets any lasting
                // error.
                _ => DrainForecast::default(),
            };
        }
        self.forecast_due = began + FORECAST_EVERY.max(began.elapsed() * FORECAST_REST_FACTOR);
    }
}

fn message(member: &MemberView, moves: &MovesView, left: DrainForecast) -> String {
    let mut text = format!(
        "{}: {} owned, {} moving away",
        member.id, member.owned, member.outbound
    );
    if member.outbound > 0 {
        let own = moves
            .moves
            .iter()
            .filter(|running| running.source == member.id);
        text += &format!(" ({})", format_bytes_left(own, member.outbound as usize));
    }
    if member.owned > 0 {
        text += &format!("; {left}");
    }

    // That it still owns partitions is said above, and is no trouble.
    let mut kinds = member.facts.iter().map(|fact| fact.kind);
    let only_owns = kinds.clone().any(|kind| kind == FactKind::Owned)
        && kinds.all(|kind| matches!(kind, FactKind::Owned | FactKind::Leader));
    if !member.held.is_empty() && !only_owns {
        text.push_str("; not removed yet: ");
        text.push_str(&member.held);
    }
    text
}
