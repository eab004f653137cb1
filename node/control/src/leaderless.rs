//! Tells the operator of a node without a leader what that node sees of each voter.
//!
//! Invariants: no voter is asked while a leader answers heartbeats; asking changes nothing.

use crate::{ControlCore, other_leader};
use narad_base::clock::mono_ms;
use narad_core::ids::NodeId;
use narad_core::quorum::majority_of;
use narad_wire::error::{ErrorCode, WireError};
use narad_wire::runtime::cold;
use std::rc::Rc;
use std::time::Duration;

/// The pause between two reports: an outage of an hour stays readable.
const REPORT_EVERY: Duration = Duration::from_secs(60);

/// Reports the voters whenever no leader has renewed this node's lease for `dead_after_ms`.
pub(super) fn spawn_leaderless_report(core: Rc<ControlCore>) {
    cold::spawn(async move {
        let timings = &core.ctx.config.timings;
        let started = mono_ms();
        loop {
            glommio::timer::sleep(Duration::from_millis(timings.heartbeat_ms)).await;

            let lease_end = core.ctx.lease.valid_until();
            let since_start_ms = mono_ms().since(started);
            let since_renewal_ms = mono_ms().plus_ms(timings.move_lease_ms).since(lease_end);
            let leaderless_ms = since_start_ms.min(since_renewal_ms);
            if leaderless_ms >= timings.dead_after_ms {
                core.report_voters(leaderless_ms).await;
                glommio::timer::sleep(REPORT_EVERY).await;
            }
        }
    })
    .detach();
}

impl ControlCore {
    async fn report_voters(&self, leaderless_ms: u64) {
        let voters = self.raft.membership().voters;
        let asked = voters.iter().map(async |(id, peer)| {
            let addr = self.addr_of(id, &peer.addr);
            let answer = self.ask_voter(&NodeId(id.clone()), &addr).await;
            answer.map(|seen| format!("{id} at {addr} {seen}"))
        });

        // A node that never was a member, or that a living leader refuses, says so as it registers.
        let seen: Option<Vec<String>> = cold::join_all(asked).await.into_iter().collect();
        let Some(seen) = seen.filter(|seen| !seen.is_empty()) else {
            return;
        };

        tracing::warn!(
            "no leader for {} s, so changes to the cluster fail; {} of the {} voters must run and \
             reach each other: {}. If too many are gone for good, see \"A lost quorum\" in the \
             handbook",
            leaderless_ms / 1_000,
            majority_of(voters.len()),
            voters.len(),
            seen.join("; ")
        );
    }

    /// What is seen of a voter, as the rest of a sentence. `None` if a majority confirms that it
    /// leads.
    async fn ask_voter(&self, id: &NodeId, addr: &str) -> Option<String> {
        if id == self.id() {
            return self
                .raft
                .confirm_leadership()
                .await
                .err()
                .map(|_| "is this node".into());
        }

        let asked =
            async { other_leader::confirm_leader(&self.control_pool.peer(id, addr).await?).await };
        Some(match asked.await.err()? {
            WireError::Fault(fault) if fault.code == ErrorCode::NotLeader => {
                "runs, and does not lead".into()
            }
            WireError::Fault(fault) => format!("answers: {}", fault.message),
            WireError::Connect { message, .. } => format!("is not reached: {message}"),
            error => format!("does not answer: {error}"),
        })
    }
}
