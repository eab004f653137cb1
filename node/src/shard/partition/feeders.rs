//! A partition's handles on the tasks that copy its records to child topics. `deliver::children` starts and stops
//! them.

use futures::future::AbortHandle;
use narad_core::ids::{AttachEpoch, Offset, WallMs};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::Notify;

/// The progress of a task that copies records to a child topic, shared with the parent partition.
#[derive(Default)]
pub(in crate::shard) struct ChildFeederProgress {
    /// When the next record to copy to the child topic is due, once it has been read.
    pub(in crate::shard) due: Cell<Option<WallMs>>,
    /// For a delayed child topic: the last known end offset of the records whose delay has passed.
    pub(in crate::shard) due_below: Cell<Option<Offset>>,
    pub(in crate::shard) dropped: Cell<u64>,
    /// Notified when retention has deleted segments.
    pub(in crate::shard) retained: Notify,
}

/// The tasks that copy one partition's records to child topics.
pub(in crate::shard) type ChildFeederTasks = RefCell<BTreeMap<AttachEpoch, ChildFeederHandle>>;

/// A handle on a task that copies records to a child topic. Dropping it stops the task.
pub(in crate::shard) struct ChildFeederHandle {
    pub(in crate::shard) progress: Rc<ChildFeederProgress>,
    pub(in crate::shard) stop: AbortHandle,
}

impl Drop for ChildFeederHandle {
    fn drop(&mut self) {
        self.stop.abort();
    }
}
