//! Dials an address again beside its open connection, since it may lead to another node by now.
//!
//! A load balancer takes a frozen node out, but leaves its connections open, and that node's kernel
//! keeps them alive. Without a new dial, every later call would time out there.

use super::{Inner, State};
use crate::limits;
use crate::pool::connection::{PooledConnection, establish};
use crate::runtime::Runtime;
use futures::FutureExt;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

impl Inner {
    pub(super) fn look_for_another_process(
        self: &Rc<Self>,
        addr: &str,
        conn: &Rc<PooledConnection>,
    ) {
        if conn.dialled.get().elapsed() < self.dialler.options.backoff_max {
            return;
        }
        conn.dialled.set(Instant::now());

        let inner = self.clone();
        let addr = addr.to_owned();
        let known = conn.clone();
        let task = async move {
            let Ok(found) = establish(&inner.dialler, &addr).await else {
                return;
            };
            if found.remote_node_info() != known.remote_node_info()
                && let Some(slot) = inner.slots.borrow_mut().get_mut(&addr)
                && matches!(&slot.state, State::Live(live) if Rc::ptr_eq(live, &known))
            {
                slot.state = State::Live(found);
            }
        };
        self.dialler.runtime.spawn(task.boxed_local());
    }

    pub(super) fn replace_if_silent(self: &Rc<Self>, addr: &str, conn: &Rc<PooledConnection>) {
        if conn.is_in_doubt.replace(true) {
            return;
        }

        let inner = self.clone();
        let addr = addr.to_owned();
        // The task must not keep a connection open that the pool has given up.
        let doubted = Rc::downgrade(conn);
        let task = async move {
            let successor = inner.dial_if_silent(&addr, &doubted).await;
            let Some(doubted) = doubted.upgrade() else {
                return;
            };
            doubted.is_in_doubt.set(false);

            if let Some(successor) = successor
                && let Some(slot) = inner.slots.borrow_mut().get_mut(&addr)
                && matches!(&slot.state, State::Live(live) if Rc::ptr_eq(live, &doubted))
            {
                tracing::debug!(addr, "a silent connection is replaced");
                slot.state = State::Live(successor);
                slot.replaced.insert(0, doubted);
                slot.replaced.truncate(limits::REPLACED_CONNECTIONS_MAX);
            }
        };
        self.dialler.runtime.spawn(task.boxed_local());
    }

    /// A new connection, if that is answered before any byte comes on the doubted one.
    async fn dial_if_silent(
        &self,
        addr: &str,
        doubted: &Weak<PooledConnection>,
    ) -> Option<Rc<PooledConnection>> {
        let signs_of_life = || Some(doubted.upgrade()?.link.signs_of_life());
        let signs_before = signs_of_life();
        let is_silent = || signs_of_life() == signs_before && !self.is_closed.get();

        // A node that only waits for its disk answers this, and keeps its connection.
        let _ping = doubted.upgrade()?.link.node().info_request().send();
        let head_start = Duration::from_millis(limits::NEXT_DIAL_MS);
        self.dialler.runtime.sleep(head_start).await;
        if !is_silent() {
            return None;
        }

        let successor = establish(&self.dialler, addr).await.ok()?;
        is_silent().then_some(successor)
    }
}
