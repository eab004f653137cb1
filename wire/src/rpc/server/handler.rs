//! One running call: its parameters and results as the generated code takes them, and its waker.

use crate::rpc::lending::Lender;
use crate::rpc::messages::{self, CapabilityTable, MessageBuilder, ReceivedMessage};
use capnp::capability::Promise;
use capnp::private::capability::{ClientHook, ParamsHook, PipelineHook, RequestHook, ResultsHook};
use capnp::traits::ImbueMut;
use capnp::{Error, Result, any_pointer};
use capnp_rpc::rpc_capnp::{call, message, payload, return_};
use futures::FutureExt;
use futures::task::AtomicWaker;
use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker, ready};

/// The ids of a connection's calls whose handlers are ready to be polled. Other threads may wake
/// them too.
#[derive(Default)]
pub(super) struct WokenCalls {
    questions: Mutex<Vec<u32>>,
    pub(super) task: AtomicWaker,
}

impl WokenCalls {
    pub(super) fn call_ids(&self) -> MutexGuard<'_, Vec<u32>> {
        self.questions
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

struct CallWaker {
    question: u32,
    is_listed: AtomicBool,
    woken: Arc<WokenCalls>,
}

impl Wake for CallWaker {
    fn wake(self: Arc<Self>) {
        if !self.is_listed.swap(true, Ordering::AcqRel) {
            self.woken.call_ids().push(self.question);
            self.woken.task.wake();
        }
    }
}

/// A successful RPC response (a Return message), before its capabilities get export ids.
pub(super) struct RpcResponseBuilder {
    pub(super) built: MessageBuilder,
    pub(super) caps: CapabilityTable,
    pub(super) first_words: u32,
    pub(super) lender: Option<Lender>,
}

impl Default for RpcResponseBuilder {
    fn default() -> Self {
        let first_words = messages::initial_capacity_in_words();
        Self {
            built: messages::build_rpc_message(first_words, |root| {
                root.init_return().init_results();
            }),
            caps: Vec::new(),
            first_words,
            lender: Lender::take_offered(),
        }
    }
}

impl RpcResponseBuilder {
    pub(super) fn results_builder(&mut self) -> any_pointer::Builder<'_> {
        let mut content =
            results_payload_builder(return_message_builder(&mut self.built)).get_content();
        content.imbue_mut(&mut self.caps);
        content
    }
}

pub(super) fn return_message_builder(reply: &mut MessageBuilder) -> return_::Builder<'_> {
    match reply.get_root().map(message::Builder::which) {
        Ok(Ok(message::Return(Ok(answer)))) => answer,
        _ => unreachable!("a reply is built as a Return"),
    }
}

pub(super) fn results_payload_builder(reply: return_::Builder<'_>) -> payload::Builder<'_> {
    match reply.which() {
        Ok(return_::Results(Ok(payload))) => payload,
        _ => unreachable!("a reply is built with results"),
    }
}

/// Reads the Call in a message. Each read counts towards the traversal limit, so a repeated one may
/// fail.
fn call_of(message: &ReceivedMessage) -> Result<call::Reader<'_>> {
    match message.get_root::<message::Reader<'_>>()?.which()? {
        message::Call(call) => call,
        _ => unreachable!("only a Call is started"),
    }
}

/// A received RPC call whose handler has not started.
pub(super) struct ReceivedRpcCall {
    pub(super) question: u32,
    /// The ids of the interface and of its method.
    pub(super) method: (u64, u16),
    pub(super) message: ReceivedMessage,
}

struct Params(ReceivedMessage);

impl ParamsHook for Params {
    fn get(&self) -> Result<any_pointer::Reader<'_>> {
        Ok(call_of(&self.0)?.get_params()?.get_content())
    }
}

/// A call's results. The generated code takes ownership, so the reply is passed back through a
/// shared cell on drop.
struct Results {
    reply: Option<RpcResponseBuilder>,
    dropped: Rc<Cell<Option<RpcResponseBuilder>>>,
}

impl Drop for Results {
    fn drop(&mut self) {
        self.dropped.set(self.reply.take());
    }
}

impl ResultsHook for Results {
    fn get(&mut self) -> Result<any_pointer::Builder<'_>> {
        Ok(self.reply.get_or_insert_default().results_builder())
    }

    /// Nothing is resolved early: calls pipelined on this call wait until its response is sent.
    fn set_pipeline(&mut self) -> Result<()> {
        Ok(())
    }

    fn allow_cancellation(&self) {}

    fn tail_call(self: Box<Self>, request: Box<dyn RequestHook>) -> Promise<(), Error> {
        self.direct_tail_call(request).0
    }

    fn direct_tail_call(
        mut self: Box<Self>,
        request: Box<dyn RequestHook>,
    ) -> (Promise<(), Error>, Box<dyn PipelineHook>) {
        let sent = request.send();
        let copied = async move {
            let response = sent.promise.await?;
            self.get()?.set_as(response.get()?)
        };
        (Promise::from_future(copied), sent.pipeline.hook)
    }
}

/// A call's handler. Dropping it cancels the call.
pub(super) struct RunningRpcCall {
    work: Promise<(), Error>,
    reply: Rc<Cell<Option<RpcResponseBuilder>>>,
    waker: Arc<CallWaker>,
}

impl RunningRpcCall {
    pub(super) fn new(
        target: &dyn ClientHook,
        request: ReceivedRpcCall,
        woken: &Arc<WokenCalls>,
    ) -> Self {
        let (interface, method) = request.method;
        let message = request.message;
        let waker = Arc::new(CallWaker {
            question: request.question,
            is_listed: AtomicBool::new(false),
            woken: woken.clone(),
        });
        let reply = Rc::default();
        let results = Box::new(Results {
            reply: None,
            dropped: Rc::clone(&reply),
        });
        let work = target.call(interface, method, Box::new(Params(message)), results);
        Self { work, reply, waker }
    }

    pub(super) fn poll(&mut self) -> Poll<Result<RpcResponseBuilder>> {
        self.waker.is_listed.swap(false, Ordering::AcqRel);
        let waker = Waker::from(self.waker.clone());
        ready!(self.work.poll_unpin(&mut Context::from_waker(&waker)))?;
        // Drop the handler's finished future first, because it may still own the call's results.
        self.work = Promise::ok(());
        Poll::Ready(Ok(self.reply.take().unwrap_or_default()))
    }
}
