//! Executors on CPUs.
//!
//! What this file keeps true: every executor is made with the same measured settings; helper
//! threads of a pinned executor are not pinned with it.
//!
//! No queue has `Latency::Matters`: every wake of such a queue writes an eventfd, asleep or not. That an executor
//! does not sleep while it has work is the matter of `node/hooks/src/parking.rs`.

use super::cpus;
use super::memlock::Budget;
use glommio::{
    CpuSet, ExecutorJoinHandle, GlommioError, LocalExecutorBuilder, Placement, PoolPlacement,
};
use std::future::Future;
use std::time::Duration;

/// How long tasks may run before the executor looks at its timers. Whatever completes in the ring for what is urgent
/// ends their turn sooner.
const PREEMPT: Duration = Duration::from_millis(100);
/// Threads for calls that block (rename, remove, truncate), an executor: three, so that neither the removal of a large copy nor
/// the writes of one that leaves the disk to others hold up a rename.
const BLOCKING_THREADS: usize = 3;

/// What an executor is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// Somebody waits for its answers: where its thread shares a processor, it gets it soon.
    Calls,
    /// Gigabytes: it has registered memory for them.
    Copies,
}

/// Starts an executor on a thread of its own, on `cpu` or unpinned.
///
/// # Errors
/// What glommio said; a ring that cannot be made shows when the executor is joined.
pub fn start<F, T>(
    name: &str,
    cpu: Option<usize>,
    work: Work,
    memory: Budget,
    run: impl FnOnce() -> F + Send + 'static,
) -> Result<ExecutorJoinHandle<T>, GlommioError<()>>
where
    F: Future<Output = T> + 'static,
    T: Send + 'static,
{
    let allowed = cpus::allowed();
    let placement = cpu.map_or(Placement::Unbound, Placement::Fixed);
    let helpers = match cpu {
        None => PoolPlacement::Unbound(BLOCKING_THREADS),
        // They would inherit the executor's CPU.
        Some(_) => PoolPlacement::Fenced(
            BLOCKING_THREADS,
            CpuSet::online()?.filter(|at| allowed.contains(&at.cpu)),
        ),
    };
    LocalExecutorBuilder::new(placement)
        .name(name)
        .io_memory(match work {
            Work::Calls => memory.calls_bytes(),
            Work::Copies => memory.copies_bytes(),
        })
        .preempt_timer(PREEMPT)
        .blocking_thread_pool_placement(helpers)
        .spawn(move || {
            if let Err(error) = narad_storage::uring::confine_workers(&allowed) {
                tracing::debug!(%error, "the kernel's workers may run on any CPU");
            }
            if work == Work::Calls {
                narad_wire::runtime::short_slices();
            }
            run()
        })
}
