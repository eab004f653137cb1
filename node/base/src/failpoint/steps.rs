//! Lets a test observe, pause or fail each step of a move, on the source and the target.
//!
//! Before each step a debug build connects to the Unix socket that `NARAD_STEP_SOCKET` names,
//! writes one line (`STEP TOPIC PARTITION`, and on the target `SOURCE MOVE`) and waits. The end of
//! the connection lets the step go on; any byte makes it fail.
//!
//! Invariants: an injected failure is always one that could also occur in production.

use futures::{AsyncReadExt, AsyncWriteExt};
use narad_core::ids::{MoveId, NodeId, PartitionKey};
use narad_core::meta::Command;
use narad_core::moves::target::{InboundMoveEffect, InboundMoveInput, ProposeOutcome};
use narad_core::reclaim::ReclaimStep;
use std::ffi::OsString;
use std::sync::LazyLock;

/// The error message of an injected failure.
pub const INJECTED_FAILURE_MESSAGE: &str = "a test made this step fail";

async fn fails(step: &str, key: PartitionKey, of: Option<(&NodeId, MoveId)>) -> bool {
    static SOCKET: LazyLock<Option<OsString>> =
        LazyLock::new(|| std::env::var_os("NARAD_STEP_SOCKET"));
    if !cfg!(debug_assertions) {
        return false;
    }
    super::at(Some(step));
    let Some(path) = &*SOCKET else { return false };
    let Ok(mut test) = glommio::net::UnixStream::connect(path).await else {
        return false;
    };
    let of = of
        .map(|(source, id)| format!(" {source} {}", id.0))
        .unwrap_or_default();
    let line = format!("{step} {} {}{of}\n", key.topic.0, key.partition.0);
    test.write_all(line.as_bytes()).await.is_ok() && test.read_exact(&mut [0]).await.is_ok()
}

/// The injected failure for a step of a move's target. Requests are still sent, but their responses
/// are dropped.
enum Failure {
    Local,
    Call,
    Proposal,
    Barrier,
    Close,
}

fn name(effect: &InboundMoveEffect) -> Option<(&'static str, Failure)> {
    Some(match effect {
        InboundMoveEffect::CheckLocal => ("check_local", Failure::Local),
        InboundMoveEffect::OpenStaging => ("open_staging", Failure::Local),
        InboundMoveEffect::OpenSource => ("open_source", Failure::Call),
        InboundMoveEffect::CheckPrefixes { .. } => ("check_prefixes", Failure::Call),
        InboundMoveEffect::SetAside { .. }
        | InboundMoveEffect::RescueStaging(_)
        | InboundMoveEffect::ResetStaging { .. }
        | InboundMoveEffect::TrimStaging { .. } => ("discard", Failure::Local),
        InboundMoveEffect::CopyRanges { renew: None, .. } => ("pass", Failure::Local),
        InboundMoveEffect::RefreshSource | InboundMoveEffect::SteerSource(_) => {
            ("refresh", Failure::Call)
        }
        InboundMoveEffect::PrepareInstall { .. } => ("prepare", Failure::Local),
        InboundMoveEffect::Propose(Command::BeginHandoff { .. }) => ("begin", Failure::Proposal),
        InboundMoveEffect::FreezeSource { .. } => ("freeze", Failure::Call),
        InboundMoveEffect::CopyRanges { renew: Some(_), .. } => ("drain", Failure::Local),
        InboundMoveEffect::FinishStaging { .. } => ("finish", Failure::Local),
        InboundMoveEffect::Install { .. } => ("install", Failure::Local),
        InboundMoveEffect::Propose(Command::CompleteMove { .. }) => ("flip", Failure::Proposal),
        InboundMoveEffect::Propose(Command::ForcePromote { .. }) => ("force", Failure::Proposal),
        InboundMoveEffect::Propose(_) => ("cancel", Failure::Proposal),
        InboundMoveEffect::QueryBarrier => ("barrier", Failure::Barrier),
        InboundMoveEffect::RollBack { .. } => ("roll_back", Failure::Local),
        InboundMoveEffect::Serve { .. } => ("serve", Failure::Local),
        InboundMoveEffect::CloseSource => ("close", Failure::Close),
        InboundMoveEffect::Wait { .. }
        | InboundMoveEffect::Interrupt
        | InboundMoveEffect::Log(_)
        | InboundMoveEffect::Done { .. } => return None,
    })
}

/// Runs one step of a move's target through `perform`, letting a test pause or fail it.
pub async fn run_with_move_failpoint<F: Future<Output = InboundMoveInput>>(
    key: PartitionKey,
    of: (&NodeId, MoveId),
    effect: InboundMoveEffect,
    perform: impl FnOnce(InboundMoveEffect) -> F,
) -> InboundMoveInput {
    let failure = match name(&effect) {
        Some((step, failure)) if fails(step, key, Some(of)).await => Some(failure),
        _ => None,
    };
    let injected_answer = match failure {
        None => None,
        Some(Failure::Local) => {
            return InboundMoveInput::Failed {
                why: INJECTED_FAILURE_MESSAGE.into(),
            };
        }
        Some(Failure::Close) => return InboundMoveInput::SourceClosed,
        Some(Failure::Call) => Some(InboundMoveInput::SourceUnreachable {
            why: INJECTED_FAILURE_MESSAGE.into(),
        }),
        Some(Failure::Proposal) => Some(InboundMoveInput::Proposed(ProposeOutcome::Unknown)),
        Some(Failure::Barrier) => Some(InboundMoveInput::Barrier(None)),
    };

    // A request is sent even if its answer is to be lost.
    let answer = perform(effect).await;
    injected_answer.unwrap_or(answer)
}

/// Whether a test fails this step of deleting a moved partition's old copy.
pub async fn should_fail_copy_deletion(key: PartitionKey, step: &ReclaimStep) -> bool {
    let step = match step {
        ReclaimStep::Salvage { .. } => "source_salvage",
        ReclaimStep::Confirm => "source_confirm",
        ReclaimStep::AskOwner => "source_ask",
        ReclaimStep::Delete { .. } | ReclaimStep::SetAside => "source_delete",
        ReclaimStep::Stay => return false,
    };
    fails(step, key, None).await
}

/// Whether a test fails this step of a move's source.
pub async fn should_fail_move_source(step: &str, key: PartitionKey) -> bool {
    fails(step, key, None).await
}
