//! Detached tasks for work that must finish even if its caller is cancelled.
//!
//! Invariants: the work runs to completion even if the caller is dropped. In a node, the panic hook
//! aborts the process. Without that hook, a panic is logged and ends only its task, and the caller
//! sees the result channel close.

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use narad_wire::runtime::tasks;
use std::future::Future;
use std::panic::AssertUnwindSafe;

/// Runs `work` in a detached task, which cancelling the caller does not interrupt.
pub fn spawn(what: &'static str, work: impl Future<Output = ()> + 'static) {
    spawn_boxed(what, Box::pin(work));
}

/// Not generic, so that all kinds of work share the machine code of their task.
#[inline(never)]
fn spawn_boxed(what: &'static str, work: LocalBoxFuture<'static, ()>) {
    spawn_unboxed(what, work);
}

/// As [`spawn`], for the path of a record: it saves an allocation, and is compiled for each caller.
pub fn spawn_unboxed(what: &'static str, work: impl Future<Output = ()> + 'static) {
    tasks::spawn(AssertUnwindSafe(work).catch_unwind().map(move |ended| {
        if let Err(panic) = ended {
            log_panic(what, &*panic);
        }
    }))
    .detach();
}

fn log_panic(what: &str, panic: &(dyn std::any::Any + Send)) {
    tracing::error!(what, reason = %text(panic), "a task panicked and failed; this is a bug");
}

/// Runs `work` in a detached task and waits for it; `None` when it panicked.
pub async fn spawn_detached_and_wait<T: 'static>(
    what: &'static str,
    work: impl Future<Output = T> + 'static,
) -> Option<T> {
    let (answer, done) = tokio::sync::oneshot::channel();
    spawn(what, async move {
        let _ = answer.send(work.await);
    });
    done.await.ok()
}

/// Runs `work` to completion like [`spawn_detached_and_wait`], but cheaper: `work` moves to a
/// detached task only if its caller is cancelled.
pub fn finish_even_if_cancelled<T: 'static>(
    what: &'static str,
    work: impl Future<Output = T> + 'static,
) -> impl Future<Output = T> {
    struct Rest<T: 'static>(&'static str, Option<LocalBoxFuture<'static, T>>);
    impl<T> Drop for Rest<T> {
        fn drop(&mut self) {
            if let Some(work) = self.1.take().filter(|_| !std::thread::panicking()) {
                spawn(self.0, work.map(drop));
            }
        }
    }
    // Boxed here, so that the caller's future does not have the size of the work.
    let work = work.boxed_local();
    async move {
        let mut rest = Rest(what, None);
        let done = rest.1.insert(work).await;
        rest.1 = None;
        done
    }
}

fn text(panic: &(dyn std::any::Any + Send)) -> String {
    if let Some(text) = panic.downcast_ref::<&str>() {
        return (*text).to_owned();
    }
    panic
        .downcast_ref::<String>()
        .cloned()
        .unwrap_or_else(|| "no message".into())
}
