//! Lets a test observe, pause or fail each step of a move, on the source and the target.
//!
//! Before each step a debug build connects to the Unix socket that `NARAD_STEP_SOCKET` names, writes one line
//! (`STEP TOPIC PARTITION`, and on the target `SOURCE MOVE`) and waits. The end of the connection lets the step go on; any byte
//! makes it fail.
//!
//! Invariants: an injected failure is always one that could also occur in production.

use futures::{AsyncReadExt, AsyncWriteExt};
use narad_core::ids::{MoveId, NodeId, PartitionKey};
use narad_core::meta::Command;
use narad_core::moves::target::{ProposeOutcome, TargetEffect, TargetInput};
use narad_core::reclaim::ReclaimStep;
use std::ffi::OsString;
use std::sync::LazyLock;

/// The error message of an injected failure.
pub(crate) const INJECTED_FAILURE: &str = "a test made this step fail";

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

/// The injected failure for a step of a move's target. Requests are still sent, but their responses are dropped.
enum Failure {
    Local,
    Call,
    Proposal,
    Barrier,
    Close,
}

fn name(effect: &TargetEffect) -> Option<(&'static str, Failure)> {
    Some(match effect {
        TargetEffect::CheckLocal => ("check_local", Failure::Local),
        TargetEffect::OpenStaging => ("open_staging", Failure::Local),
        TargetEffect::OpenSource => ("open_source", Failure::Call),
        TargetEffect::CheckPrefixes { .. } => ("check_prefixes", Failure::Call),
        TargetEffect::SetAside { .. }
        | TargetEffect::ResetStaging { .. }
        | TargetEffect::TrimStaging { .. } => ("discard", Failure::Local),
        TargetEffect::CopyRanges { renew: None, .. } => ("pass", Failure::Local),
        TargetEffect::RefreshSource | TargetEffect::SteerSource(_) => ("refresh", Failure::Call),
        TargetEffect::PrepareInstall { .. } => ("prepare", Failure::Local),
        TargetEffect::Propose(Command::BeginHandoff { .. }) => ("begin", Failure::Proposal),
        TargetEffect::FreezeSource { .. } => ("freeze", Failure::Call),
        TargetEffect::CopyRanges { renew: Some(_), .. } => ("drain", Failure::Local),
        TargetEffect::FinishStaging { .. } => ("finish", Failure::Local),
        TargetEffect::Install { .. } => ("install", Failure::Local),
        TargetEffect::Propose(Command::CompleteMove { .. }) => ("flip", Failure::Proposal),
        TargetEffect::Propose(Command::ForcePromote { .. }) => ("force", Failure::Proposal),
        TargetEffect::Propose(_) => ("cancel", Failure::Proposal),
        TargetEffect::QueryBarrier => ("barrier", Failure::Barrier),
        TargetEffect::RollBack { .. } => ("roll_back", Failure::Local),
        TargetEffect::Serve { .. } => ("serve", Failure::Local),
        TargetEffect::CloseSource => ("close", Failure::Close),
        TargetEffect::Wait { .. }
        | TargetEffect::Interrupt
        | TargetEffect::Log(_)
        | TargetEffect::Done { .. } => return None,
    })
}

/// Runs one step of a move's target through `perform`, letting a test pause or fail it.
pub(crate) async fn run_target_step<F: Future<Output = TargetInput>>(
    key: PartitionKey,
    of: (&NodeId, MoveId),
    effect: TargetEffect,
    perform: impl FnOnce(TargetEffect) -> F,
) -> TargetInput {
    let lost = match name(&effect) {
        Some((step, failure)) if fails(step, key, Some(of)).await => Some(match failure {
            Failure::Local => {
                return TargetInput::Failed {
                    why: INJECTED_FAILURE.into(),
                };
            }
            Failure::Close => return TargetInput::SourceClosed,
            Failure::Call => TargetInput::SourceUnreachable {
                why: INJECTED_FAILURE.into(),
            },
            Failure::Proposal => TargetInput::Proposed(ProposeOutcome::Unknown),
            Failure::Barrier => TargetInput::Barrier(None),
        }),
        _ => None,
    };
    let answer = perform(effect).await;
    lost.unwrap_or(answer)
}

/// Whether a test fails this step of deleting a moved partition's old copy.
pub(crate) async fn retiring_fails(key: PartitionKey, step: &ReclaimStep) -> bool {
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
pub(crate) async fn source_fails(step: &str, key: PartitionKey) -> bool {
    fails(step, key, None).await
}
