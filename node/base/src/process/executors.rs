//! Starts glommio executors, optionally pinned to CPUs.
//!
//! Invariants: every executor is made with the same measured settings; helper threads of a pinned
//! executor are not pinned with it.
//!
//! No queue has `Latency::Matters`: every wake of such a queue writes an eventfd, asleep or not.
//! That an executor does not sleep while it has work is the matter of `node/hooks/src/parking.rs`.

use super::cpus;
use super::memlock::MemlockBudget;
use futures::future::LocalBoxFuture;
use glommio::{
    CpuSet, ExecutorJoinHandle, GlommioError, LocalExecutorBuilder, Placement, PoolPlacement,
};
use std::time::Duration;

/// How long tasks may run before the executor looks at its timers. A completion in the latency ring
/// preempts them sooner.
const PREEMPT: Duration = Duration::from_millis(100);
/// Threads per executor for blocking calls (rename, remove, truncate). With three, neither deleting
/// a large copy nor a throttled copy's writes delay a rename.
const BLOCKING_THREADS: usize = 3;

/// Whether an executor thread serves requests or copies partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExecutorWorkload {
    /// Serves latency-sensitive requests. On a shared CPU, its thread is scheduled promptly.
    Calls,
    /// Copies partitions in bulk.
    Copies,
}

/// Makes what an executor runs, on its thread. That ends with the text of its error, if it fails.
///
/// It is boxed so that the executor's loop is compiled here, for speed, whoever starts it.
pub type ExecutorMain = Box<dyn FnOnce() -> LocalBoxFuture<'static, Option<String>> + Send>;

/// Starts an executor on a thread of its own, on `cpu` or unpinned.
///
/// # Errors
/// glommio's error; a ring that cannot be made shows when the executor is joined.
pub fn spawn_executor_thread(
    name: &str,
    cpu: Option<usize>,
    work: ExecutorWorkload,
    memory: MemlockBudget,
    run: ExecutorMain,
) -> Result<ExecutorJoinHandle<Option<String>>, GlommioError<()>> {
    let allowed_cpus = cpus::allowed_by_affinity();
    let placement = cpu.map_or(Placement::Unbound, Placement::Fixed);
    let helper_placement = match cpu {
        None => PoolPlacement::Unbound(BLOCKING_THREADS),
        // The blocking threads would otherwise inherit the executor's CPU affinity.
        Some(_) => PoolPlacement::Fenced(
            BLOCKING_THREADS,
            CpuSet::online()?.filter(|location| allowed_cpus.contains(&location.cpu)),
        ),
    };

    LocalExecutorBuilder::new(placement)
        .name(name)
        .io_memory(memory.executor_buffer_bytes())
        .preempt_timer(PREEMPT)
        .blocking_thread_pool_placement(helper_placement)
        .spawn(move || {
            if let Err(error) = narad_storage::uring::confine_workers(&allowed_cpus) {
                tracing::debug!(%error, "the kernel's workers may run on any CPU");
            }
            if work == ExecutorWorkload::Calls {
                narad_wire::runtime::request_short_time_slices();
            }
            run()
        })
}
