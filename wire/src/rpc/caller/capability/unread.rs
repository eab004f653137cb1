//! Gives back the records of a consume call whose caller has gone without reading its answer.
//!
//! The Finish that cancels a call can cross its Return, and the node cannot tell. So that Finish
//! releases nothing, and the client reads the Return itself.
//!
//! Invariants: the receipt is released only after the records were given back. If the connection
//! ends before that, the node gives them back.

use super::{Capability, Response};
use crate::convert::list_len;
use crate::rpc::caller::questions::OutstandingCall;
use capnp::Result;
use capnp::capability::FromClientHook;
use capnp::private::capability::ResponseHook;
use capnp::traits::HasTypeId;
use capnp_rpc::rpc_capnp::call;
use narad_schema::client_capnp::node;
use std::future::poll_fn;
use std::rc::Rc;

/// The ordinal of `Node.consume` in the schema.
const CONSUME_METHOD: u16 = 2;

/// The topic of a consume call; `None` for any other call.
pub(super) fn consumed_topic(call: call::Reader<'_>) -> Option<&str> {
    if call.get_method_id() != CONSUME_METHOD || call.get_interface_id() != node::Client::TYPE_ID {
        return None;
    }

    let content = call.get_params().ok()?.get_content();
    let params: node::consume_params::Reader<'_> = content.get_as().ok()?;
    params.get_topic().ok()?.to_str().ok()
}

/// A consume call under way.
pub(super) struct Consume {
    pub(super) question: Rc<OutstandingCall>,
    /// The capability that was called, which has the caller's login.
    pub(super) node: Capability,
    pub(super) topic: Rc<str>,
}

/// Cancels a consume call and gives its records back, if it is dropped before [`Self::disarm`].
pub(super) struct UnreadGuard(pub(super) Option<Consume>);

impl UnreadGuard {
    /// The caller has the answer.
    pub(super) fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for UnreadGuard {
    fn drop(&mut self) {
        let Some(consume) = self.0.take() else {
            return;
        };
        let table = consume.question.table.clone();
        if table.borrow().has_ended() {
            return;
        }

        consume.question.finish_without_releasing();
        table.borrow_mut().add_give_back(Box::pin(async move {
            // A call that was cancelled in time ends with an error, and has leased nothing.
            let _ = give_back(consume).await;
        }));
    }
}

async fn give_back(consume: Consume) -> Result<()> {
    let question = consume.question;
    let message = poll_fn(|cx| question.poll_response(cx)).await?;
    let response = Response::new(message, question.clone())?;

    let answer: node::consume_results::Reader<'_> = response.get()?.get_as()?;
    let records = answer.get_records()?;
    if !records.is_empty() {
        let mut nack = node::Client::new(Box::new(consume.node)).nack_request();
        let mut params = nack.get();
        params.set_topic(&*consume.topic);
        params.set_unread(true);

        let mut leases = params.init_leases(list_len(records.len() as usize));
        for (index, delivery) in (0..).zip(records) {
            leases.set_with_caveats(index, delivery.get_lease()?)?;
        }
        nack.send().promise.await?;
    }

    for export in response.exports()? {
        question.release(export);
    }
    Ok(())
}
