//! Threads of the bulk channel leave the core of the executor that starts them.

use crate::bulk_source::{Source, answer_to_garbage};
use crate::common::join;
use glommio::{LocalExecutorBuilder, Placement};
use nix::sched::{CpuSet, sched_getaffinity};
use nix::unistd::Pid;

/// The number of cores that a thread may use, unless it has ended.
fn cores(thread: Pid) -> Option<usize> {
    let set = sched_getaffinity(thread).ok()?;
    Some(
        (0..CpuSet::count())
            .filter(|cpu| set.is_set(*cpu).unwrap())
            .count(),
    )
}

#[test]
fn serving_threads_are_not_pinned_to_the_starters_core() {
    let source = join(std::thread::spawn(|| {
        let executor = LocalExecutorBuilder::new(Placement::Fixed(0)).make();
        executor.unwrap().run(async {
            assert_eq!(cores(Pid::from_raw(0)), Some(1), "the starter is pinned");
            Source::start("affinity", |_| {})
        })
    }));
    // After an answer this source's thread has its name, so it is among those of other tests.
    assert!(!answer_to_garbage(&source.addr).is_empty());
    let threads = std::fs::read_dir("/proc/self/task").unwrap();
    let accepting = threads.filter_map(|thread| {
        let thread = thread.ok()?;
        let name = std::fs::read_to_string(thread.path().join("comm")).ok()?;
        let id = thread.file_name().to_str()?.parse().ok()?;
        cores(Pid::from_raw(id)).filter(|_| name.trim() == "bulk-accept")
    });
    assert_eq!(accepting.min(), cores(Pid::this()));
    source.end();
}
