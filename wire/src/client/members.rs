//! Refreshes a client's list of cluster members, so that the client keeps working after its
//! bootstrap nodes are gone.

use super::handle::{Client, answer};
use crate::convert::read_member;
use crate::error::WireError;
use crate::limits;
use crate::runtime::Runtime;
use futures::FutureExt;
use std::rc::Rc;
use std::time::Duration;

impl<R: Runtime> Client<R> {
    /// Starts a task that refreshes the member list periodically, even while the client is idle.
    /// The task ends with the client, or after a permanent error; the next successful call restarts
    /// it.
    pub(super) fn spawn_member_list_refresh(&self) {
        if self.inner.is_watching.replace(true) {
            return;
        }
        let weak = Rc::downgrade(&self.inner);
        let runtime = self.runtime().clone();
        let watching = async move {
            while let Some(inner) = weak.upgrade() {
                let client = Self {
                    inner,
                    own_options: None,
                };
                let asked = client.learn_members().await;
                let pause_ms = match asked {
                    Ok(true) => limits::CLIENT_MEMBERS_MS,
                    _ => limits::CLIENT_MEMBERS_SLOW_MS,
                };
                let is_refused = asked.is_err_and(|error| !error.is_transient());
                drop(client);
                runtime.sleep(Duration::from_millis(pause_ms)).await;
                if is_refused && let Some(inner) = weak.upgrade() {
                    return inner.is_watching.set(false);
                }
            }
        };
        self.runtime().spawn(watching.boxed_local());
    }

    /// Refreshes the member list. Returns whether the node responded from its own metadata; nodes
    /// before 0.10.0 ask the leader.
    async fn learn_members(&self) -> Result<bool, WireError> {
        let ask = async |node: narad_schema::client_capnp::node::Client, _, time| {
            let mut request = node.members_request();
            request.get().set_local(true);
            answer!(self, time, request, |r| {
                let members = r.get_members()?.iter().map(read_member);
                Ok((members.collect::<Result<Vec<_>, _>>()?, r.get_local()))
            })
        };
        let (members, is_local) = self.call_idempotent(ask).await?;

        self.known_nodes().update_members(&members, true);
        self.nodes().review();
        Ok(is_local)
    }
}
