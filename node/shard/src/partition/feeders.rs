//! A partition's handles on the tasks that copy its records to child topics. `deliver::children`
//! starts and stops them.

use futures::future::AbortHandle;
use narad_core::ids::{AttachEpoch, Offset, WallMs};
use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::Notify;

/// The progress of a task that copies records to a child topic, shared with the parent partition.
#[derive(Default)]
pub(crate) struct ChildFeederProgress {
    /// When the next record to copy to the child topic is due, once it has been read.
    pub(crate) due: Cell<Option<WallMs>>,
    /// For a delayed child topic: the last known end offset of the records whose delay has passed.
    pub(crate) due_below: Cell<Option<Offset>>,
    pub(crate) dropped: Cell<u64>,
    /// Notified when retention has deleted segments.
    pub(crate) retained: Notify,
}

/// The tasks that copy one partition's records to child topics.
#[derive(Default)]
pub(crate) struct ChildFeeders {
    running: RefCell<BTreeMap<AttachEpoch, ChildFeederHandle>>,
    detour_count: Cell<u64>,
}

impl ChildFeeders {
    /// Grows whenever a send to another partition than the records' own begins or ends.
    pub(crate) fn detour_count(&self) -> u64 {
        self.detour_count.get()
    }

    pub(crate) fn count_detour(&self, is_detour: bool) {
        self.detour_count
            .update(|count| count + u64::from(is_detour));
    }

    pub(crate) fn running(&self) -> Ref<'_, BTreeMap<AttachEpoch, ChildFeederHandle>> {
        self.running.borrow()
    }

    pub(crate) fn add(&self, epoch: AttachEpoch, handle: ChildFeederHandle) {
        self.running.borrow_mut().insert(epoch, handle);
    }

    /// Removes all handles. The tasks of those that are not added again stop.
    pub(crate) fn take(&self) -> BTreeMap<AttachEpoch, ChildFeederHandle> {
        self.running.take()
    }
}

/// A handle on a task that copies records to a child topic. Dropping it stops the task.
pub(crate) struct ChildFeederHandle {
    pub(crate) progress: Rc<ChildFeederProgress>,
    pub(crate) stop: AbortHandle,
}

impl Drop for ChildFeederHandle {
    fn drop(&mut self) {
        self.stop.abort();
    }
}
