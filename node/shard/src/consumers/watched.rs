//! Serves another node's watch of this node's topics.
//!
//! Invariants: each subject waits on its topic's board as a forwarded poll does, in a task of its
//! own, so that its poll right passes on at once, whether or not a call is waiting.

use crate::Shard;
use futures::FutureExt;
use narad_base::faults;
use narad_core::waiters::Waiter;
use narad_core::watch::{CallId, Subject, WATCH_SUBJECTS_MAX, WatchRefusal, Watched};
use narad_wire::error::WireFault;
use narad_wire::runtime::tasks;
use std::cell::RefCell;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::time::Duration;
use tokio::sync::Notify;

/// The watch of one connection. Dropping it cancels its tasks.
#[derive(Default)]
pub struct PeerWatch {
    subjects: RefCell<Watched<tasks::Task<()>>>,
    changed: Notify,
}

impl PeerWatch {
    /// Adds subjects, and waits until some may have records, a later call comes, or `wait` is over.
    pub async fn call(
        self: &Rc<Self>,
        shard: &Rc<Shard>,
        call: CallId,
        subjects: Vec<Subject>,
        wait: Duration,
    ) -> Result<Vec<Subject>, WireFault> {
        let admission = self.subjects.borrow_mut().begin_call(call, subjects.len());
        admission.map_err(refusal_to_fault)?;
        self.changed.notify_waiters();

        for subject in subjects {
            // The task may run at once, so the watch is not borrowed yet.
            let wait_for_records = wake_when_ready(Rc::downgrade(self), shard.clone(), subject);
            let task = tasks::spawn(wait_for_records);
            self.subjects.borrow_mut().park(subject, task);
        }

        let mut timeout = pin!(glommio::timer::sleep(wait).fuse());
        loop {
            if let Some(ready_subjects) = self.subjects.borrow_mut().answer(call) {
                return Ok(ready_subjects);
            }
            futures::select_biased! {
                () = pin!(self.changed.notified().fuse()) => {}
                () = timeout => return Ok(Vec::new()),
            }
        }
    }
}

async fn wake_when_ready(watch: Weak<PeerWatch>, shard: Rc<Shard>, subject: Subject) {
    let (topic, partition) = subject;
    let waiter = Waiter {
        is_local_only: true,
        partition,
        shard: shard.index,
    };
    let signals = shard.topic_signals(topic);
    drop(signals.board.wait_for_poll_right(waiter).await);

    if let Some(watch) = watch.upgrade() {
        watch.subjects.borrow_mut().wake(subject);
        watch.changed.notify_waiters();
    }
}

fn refusal_to_fault(refusal: WatchRefusal) -> WireFault {
    let message = match refusal {
        WatchRefusal::OutOfOrder => "this call does not follow the watch's latest".to_owned(),
        WatchRefusal::TooLarge => format!("a watch holds at most {WATCH_SUBJECTS_MAX} subjects"),
    };
    faults::invalid(message, "begin a new watch")
}
