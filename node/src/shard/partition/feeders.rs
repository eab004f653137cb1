//! A partition's handles on the tasks that copy its records to child topics. `deliver::children` starts and stops
//! them.

use futures::future::AbortHandle;
use narad_core::ids::{AttachEpoch, Offset, WallMs};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::Notify;

/// The state that a feeder shares with its partition.
#[derive(Default)]
pub(in crate::shard) struct Progress {
    /// When the record at the cursor is due, once it has been read.
    pub(in crate::shard) due: Cell<Option<WallMs>>,
    /// With a delay: the end of the records that are due, as last found.
    pub(in crate::shard) due_below: Cell<Option<Offset>>,
    pub(in crate::shard) dropped: Cell<u64>,
    /// Notified when retention has deleted segments.
    pub(in crate::shard) retained: Notify,
}

/// The feeders of one partition.
pub(in crate::shard) type Feeders = RefCell<BTreeMap<AttachEpoch, FeederHandle>>;

/// Stops its feeder on drop.
pub(in crate::shard) struct FeederHandle {
    pub(in crate::shard) progress: Rc<Progress>,
    pub(in crate::shard) stop: AbortHandle,
}

impl Drop for FeederHandle {
    fn drop(&mut self) {
        self.stop.abort();
    }
}
