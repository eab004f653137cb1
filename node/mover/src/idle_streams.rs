//! A pool of idle bulk connections, reused between the moves of small partitions.
//!
//! Invariants: no move waits for a stream, so one that stalls holds up no other. A stream is here
//! only between two copies, and not for long, since it takes a thread of its source.

use crate::limits::{IDLE_STREAM_TIMEOUT_MS, IDLE_STREAMS_PER_SOURCE};
use narad_wire::bulk::BulkStream;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// Idle bulk connections, keyed by the source's address.
#[derive(Default)]
pub(super) struct BulkConnectionPool(Rc<RefCell<BTreeMap<String, Vec<BulkStream>>>>);

impl BulkConnectionPool {
    pub(super) fn take(&self, addr: &str) -> Option<BulkStream> {
        self.0.borrow_mut().get_mut(addr)?.pop()
    }

    pub(super) fn put(&self, addr: String, streams: &mut Vec<BulkStream>) {
        if self.0.borrow().is_empty() {
            let all = self.0.clone();
            narad_base::task::spawn("closing idle bulk streams", async move {
                glommio::timer::sleep(Duration::from_millis(IDLE_STREAM_TIMEOUT_MS)).await;
                all.take();
            });
        }
        let mut all = self.0.borrow_mut();
        let idle = all.entry(addr).or_default();
        idle.append(streams);
        idle.truncate(IDLE_STREAMS_PER_SOURCE);
    }
}
