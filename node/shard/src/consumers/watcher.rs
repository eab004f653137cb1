//! Makes the calls of this node's watch at another owner.
//!
//! Invariants: an owner that cannot be reached keeps its consumers waiting, since a poll would not
//! reach it either. An owner that refuses the watch is polled.

use crate::limits::{PEER_CALL_TIMEOUT_MS, WATCH_CALL_MS, WATCH_REFUSED_PAUSE_MS, WATCH_RETRY_MS};
use crate::{Shard, peers, sleep_ms};
use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use narad_base::task;
use narad_base::watches::{SubjectWaker, WatchRunner};
use narad_core::ids::NodeId;
use narad_core::meta::Member;
use narad_core::watch::{CallId, Subject, Watcher};
use narad_wire::error::{ErrorCode, WireError};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

/// Has `owner` tell this node when the subject has records. The shard that begins a watch runs it.
pub(super) fn watch(shard: &Rc<Shard>, owner: &NodeId, subject: Subject) {
    if let Some(runner) = shard.ctx.watches.add(owner, subject, rand::random()) {
        task::spawn("a watch at another node", run(shard.clone(), runner));
    }
}

fn has_consumers(waker: &SubjectWaker) -> bool {
    waker.receiver_count() > 0
}

async fn run(shard: Rc<Shard>, runner: WatchRunner) {
    loop {
        let Some(owner) = shard
            .applied_metadata()
            .living_member(&runner.owner)
            .cloned()
        else {
            return;
        };

        let Err(error) = call_while_consumers_wait(&shard, &owner, &runner).await else {
            return;
        };
        tracing::debug!(node = %owner.id, %error, "a watch at another node has ended");

        let is_refusal = match &error {
            WireError::Fault(fault) => fault.code != ErrorCode::ShuttingDown,
            error => matches!(error, WireError::Protocol { .. }),
        };
        if is_refusal {
            runner.leave_to_polls();
            return sleep_ms(WATCH_REFUSED_PAUSE_MS).await;
        }

        runner.with(|watcher| watcher.restart(rand::random(), has_consumers));
        sleep_ms(WATCH_RETRY_MS).await;
    }
}

/// Keeps a call waiting at the owner, until one comes back empty while no consumer waits.
async fn call_while_consumers_wait(
    shard: &Shard,
    owner: &Member,
    runner: &WatchRunner,
) -> Result<(), WireError> {
    // The owner keeps the watch with this capability, so every call uses the same one.
    let peer = peers::peer_of(&shard.pool, owner).await?;
    let call_owner = |id, subjects, wait_ms: u32| {
        let timeout = Duration::from_millis(u64::from(wait_ms) + PEER_CALL_TIMEOUT_MS);
        peers::watch(&shard.pool, owner, &peer, id, subjects, wait_ms, timeout)
    };

    let mut calls = FuturesUnordered::new();
    loop {
        // Subjects that were added need a new call, which ends the one that waits at the owner.
        if let Some((id, subjects)) = runner.with(Watcher::next_call) {
            calls.push(call_owner(id, subjects, WATCH_CALL_MS));
        }

        let ready_subjects = futures::select_biased! {
            response = calls.select_next_some() => response?,
            () = pin!(runner.added.notified().fuse()) => continue,
        };
        runner.with(|watcher| watcher.answered(&ready_subjects));

        let was_idle = ready_subjects.is_empty() && calls.is_empty();
        if was_idle && !runner.with(|watcher| watcher.wakers().any(has_consumers)) {
            break;
        }
    }

    // An empty watch replaces this one, so that the owner looks after its subjects no longer.
    // Consumers that come meanwhile poll.
    runner.leave_to_polls();
    let empty_watch = CallId {
        watch: rand::random(),
        sequence: 0,
    };
    let _ = call_owner(empty_watch, Vec::new(), 0).await;
    Ok(())
}
