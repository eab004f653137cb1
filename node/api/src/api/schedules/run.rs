//! Sends one claimed run to its partition, again and again until the owner confirms it.

use narad_base::caller::Caller;
use narad_base::clock::mono_ms;
use narad_core::access::Operation;
use narad_core::backoff::Doubling;
use narad_core::ids::{MonoMs, ScheduleId};
use narad_core::meta::{RunClaim, Schedule};
use narad_shard::{Shard, sleep_ms};
use narad_wire::runtime::{cold, tasks};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use tokio::sync::Notify;

/// A freeze lasts milliseconds, and a refusal may last days.
const RETRY_PAUSES: Doubling = Doubling::from_ms(10, 1_000);
/// A failure that ends sooner, as during a move, is not worth a Raft entry or a warning.
const PROBLEM_AFTER_MS: u64 = 250;
/// The metadata keeps a problem's text.
const PROBLEM_MAX_BYTES: usize = 300;

/// How far a run has come.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) is_stored: Cell<bool>,
    /// When the attempt began whose answer is awaited.
    pub(super) attempt_began: Cell<Option<MonoMs>>,
    pub(super) problem: RefCell<Option<String>>,
}

/// A run that is being sent. Dropping it ends the attempts.
pub(super) struct Run {
    pub(super) claim: RunClaim,
    pub(super) progress: Rc<Progress>,
    _task: tasks::Task<()>,
}

impl Run {
    /// `changed` is notified when the run is stored, and when it has a new problem.
    pub(super) fn start(
        shard: &Rc<Shard>,
        id: ScheduleId,
        claim: RunClaim,
        changed: &Rc<Notify>,
    ) -> Self {
        let progress = Rc::<Progress>::default();
        let sending = send(shard.clone(), id, claim, progress.clone(), changed.clone());

        Self {
            claim,
            progress,
            _task: cold::spawn(sending),
        }
    }
}

async fn send(
    shard: Rc<Shard>,
    id: ScheduleId,
    claim: RunClaim,
    progress: Rc<Progress>,
    changed: Rc<Notify>,
) {
    let began = mono_ms();

    for attempts in 1..=u32::MAX {
        // A user may have mended the job since the last attempt.
        let schedule = shard.ctx.applied_metadata().schedules.get(&id).cloned();
        let Some(schedule) = schedule.filter(|schedule| schedule.claim == Some(claim)) else {
            return;
        };

        progress.attempt_began.set(Some(mono_ms()));
        let outcome = attempt(&shard, id, &schedule, claim).await;
        progress.attempt_began.set(None);

        let Err(mut problem) = outcome else {
            progress.is_stored.set(true);
            return changed.notify_one();
        };
        problem.truncate(problem.floor_char_boundary(PROBLEM_MAX_BYTES));
        if mono_ms().since(began) >= PROBLEM_AFTER_MS
            && progress.problem.replace(Some(problem)).is_none()
        {
            changed.notify_one();
        }
        sleep_ms(RETRY_PAUSES.wait_ms(attempts)).await;
    }
}

/// The error says why the run is not confirmed, for operators.
async fn attempt(
    shard: &Shard,
    id: ScheduleId,
    schedule: &Schedule,
    claim: RunClaim,
) -> Result<(), String> {
    check_author(shard, schedule)?;

    let stored = shard.store_run(id, schedule, claim).await;
    stored.map_err(|fault| fault.message)
}

/// Refuses the runs of a schedule whose author may no longer produce.
pub(super) fn check_author(shard: &Shard, schedule: &Schedule) -> Result<(), String> {
    let ctx = &shard.ctx;
    if let Some(user) = &schedule.definition.author
        && let Some(topic) = ctx.applied_metadata().topics.get(&schedule.topic)
        && Caller::acting_for(ctx, Some(user)).is_denied(
            ctx,
            Operation::Produce,
            topic.name.as_str(),
        )
    {
        let topic = &topic.name;
        return Err(format!(
            "user {user}, who has set the schedule, may not produce to {topic} or was deleted; grant that, or set the schedule as another user"
        ));
    }

    Ok(())
}
