//! Finds the owner of a worker's last records, so that its acks and next poll take no second hop.
//!
//! Invariants: a worker follows only after a node has refused an ack, and never waits for a
//! connection to an owner. Behind a proxy it so stays at the address that it was given.

use super::{Source, Worker};
use crate::error::WireError;
use crate::limits::FAILED_OWNER_COOLDOWN_MS;
use crate::runtime::Runtime;
use futures::FutureExt;
use narad_core::ids::PartitionIndex;
use narad_schema::client_capnp::node;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// An owner to which a connection is open.
pub(super) struct Owner {
    pub(super) node: node::Client,
    pub(super) addr: Rc<str>,
}

impl<R: Runtime> Worker<R> {
    pub(super) fn owner_of(&self, source: &Source<R>, partition: PartitionIndex) -> Option<Owner> {
        if !source.is_followed.get() {
            return None;
        }
        let table = source.locator().cached_routing_table();
        let addr = table.owner_of_partition(partition)?.clone();

        let now = Instant::now();
        self.resting.borrow_mut().retain(|_, until| now < *until);
        if self.resting.borrow().contains_key(&addr) {
            return None;
        }

        // The pool goes on dialling when this future is dropped.
        match self.client.pool().node(&addr).now_or_never()? {
            Ok(node) => Some(Owner { node, addr }),
            Err(error) => {
                self.leave_owner(&addr, &error);
                None
            }
        }
    }

    /// Leaves an owner alone for a while, after a call to it has failed.
    pub(super) fn leave_owner(&self, addr: &Rc<str>, error: &WireError) {
        if error.connection_lost() {
            self.client.pool().failed(addr);
        }

        let until = Instant::now() + Duration::from_millis(FAILED_OWNER_COOLDOWN_MS);
        self.resting.borrow_mut().insert(addr.clone(), until);
    }
}
