//! Which topics are named by the routes that need no login: `/metrics` and `/readyz`.

use super::call::HttpCall;
use super::limits::OPTIONAL_LOGIN_TIMEOUT;
use crate::api::privacy::is_topic_visible;
use glommio::timer::timeout;
use narad_base::context::NodeContext;
use narad_core::access::{Operation, Principal};

/// The caller of a route that answers everybody.
pub(super) struct Viewer<'a> {
    ctx: &'a NodeContext,
    /// `None` if the caller may not list topics.
    who: Option<Principal>,
}

impl<'a> Viewer<'a> {
    /// A login that fails counts as none, because monitoring must go on while a node starts, is
    /// overloaded or has no leader. A wrong secret is still audited and counted.
    pub(super) async fn of(call: &HttpCall<'a>) -> Self {
        let ctx = &*call.connection.ctx;

        let mut caller = call.connection.caller.clone();
        if call.head.headers.contains_key(hyper::header::AUTHORIZATION) {
            let login = async { Ok(call.caller_api_session().await) };
            if let Ok(Ok(session)) = timeout(OPTIONAL_LOGIN_TIMEOUT, login).await {
                caller = session.caller.clone();
            }
        }

        // The first check fails in clear text if the node requires TLS.
        let may_list_topics = caller.is_granted(ctx, Operation::Greet, "")
            && !caller.is_denied(ctx, Operation::Look, "");
        Self {
            ctx,
            who: may_list_topics.then_some(caller.who),
        }
    }

    pub(super) const fn may_list_topics(&self) -> bool {
        self.who.is_some()
    }

    /// Whether the caller may know of a topic of this name. `*` stands for all topics.
    pub(super) fn may_see_topic(&self, topic: &str) -> bool {
        let who = self.who.as_ref();
        who.is_some_and(|who| is_topic_visible(self.ctx, who, topic))
    }
}
