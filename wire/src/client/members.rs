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
                    Ok(()) => limits::CLIENT_MEMBERS_MS,
                    Err(_) => limits::CLIENT_MEMBERS_SLOW_MS,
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

    /// Refreshes the member list.
    async fn learn_members(&self) -> Result<(), WireError> {
        let ask = async |node: narad_schema::client_capnp::node::Client, _, time| {
            let mut request = node.members_request();
            request.get().set_local(true);
            answer!(self, time, request, |r| {
                let members = r.get_members()?.iter().map(read_member);
                members.collect::<Result<Vec<_>, _>>()
            })
        };
        let members = self.call_idempotent(ask).await?;

        self.known_nodes().update_members(&members, true);
        self.nodes().review();
        Ok(())
    }
}
