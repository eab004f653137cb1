//! One running call: its parameters and results as the generated code takes them, and its waker.

use crate::rpc::lending::Lender;
use crate::rpc::messages::{self, Body, CapabilityTable, MessageBuilder, ReceivedMessage};
use capnp::capability::Promise;
use capnp::private::capability::{ClientHook, ParamsHook, PipelineHook, RequestHook, ResultsHook};
use capnp::traits::ImbueMut;
use capnp::{Error, Result, any_pointer};
use capnp_rpc::rpc_capnp::{message, payload, return_};
use futures::FutureExt;
use futures::task::{ArcWake, AtomicWaker, waker_ref};
use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

/// The ids of a connection's calls whose handlers are ready to be polled. Other threads may wake
/// them too.
#[derive(Default)]
pub(super) struct WokenCalls {
    questions: Mutex<Vec<u32>>,
    /// Saves the lock when the task was woken for something else.
    has_questions: AtomicBool,
    task: AtomicWaker,
}

impl WokenCalls {
    /// Exchanges an empty vector for the ids. The task is woken for those that come later.
    pub(super) fn take_into(&self, cx: &Context<'_>, questions: &mut Vec<u32>) {
        self.task.register(cx.waker());

        if self.has_questions.load(Ordering::SeqCst) {
            let mut woken = self.lock();
            self.has_questions.store(false, Ordering::SeqCst);
            std::mem::swap(questions, &mut woken);
        }
    }

    fn add(&self, question: u32) {
        self.lock().push(question);
        self.has_questions.store(true, Ordering::SeqCst);
        self.task.wake();
    }

    fn lock(&self) -> MutexGuard<'_, Vec<u32>> {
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

impl ArcWake for CallWaker {
    fn wake_by_ref(this: &Arc<Self>) {
        if !this.is_listed.swap(true, Ordering::AcqRel) {
            this.woken.add(this.question);
        }
    }
}

/// A successful RPC response (a Return message), before its capabilities get export ids.
pub(super) struct RpcResponseBuilder {
    pub(super) built: MessageBuilder,
    pub(super) caps: CapabilityTable,
    pub(super) first_words: u32,
    pub(super) lender: Option<Lender>,
    /// The question that it answers, until that is written into the message.
    unwritten_question: Option<u32>,
}

impl RpcResponseBuilder {
    pub(super) fn new(question: u32) -> Self {
        let first_words = messages::initial_capacity_in_words();
        Self {
            built: messages::empty_message(first_words),
            caps: Vec::new(),
            first_words,
            lender: Lender::take_offered(),
            unwritten_question: Some(question),
        }
    }

    /// Without a capability the message is complete, so most answers are never walked again.
    pub(super) fn results_builder(&mut self) -> any_pointer::Builder<'_> {
        let payload = match self.unwritten_question.take() {
            Some(question) => {
                let root: message::Builder<'_> = self.built.init_root();
                let mut answer = root.init_return();
                answer.set_answer_id(question);
                answer.set_no_finish_needed(true);
                answer.init_results()
            }
            None => results_payload_builder(return_message_builder(&mut self.built)),
        };

        let mut content = payload.get_content();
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

/// A received RPC call whose handler has not started.
pub(super) struct ReceivedRpcCall {
    pub(super) question: u32,
    /// The ids of the interface and of its method.
    pub(super) method: (u64, u16),
    pub(super) message: ReceivedMessage,
}

impl ParamsHook for ReceivedMessage {
    fn get(&self) -> Result<any_pointer::Reader<'_>> {
        let Body::Call(call) = self.body() else {
            unreachable!("only a Call is started");
        };
        Ok(call.get_params()?.get_content())
    }
}

/// A call's results. The generated code takes ownership, so the reply is passed back through a
/// shared cell on drop.
struct Results {
    question: u32,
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
        let new_reply = || RpcResponseBuilder::new(self.question);
        Ok(self.reply.get_or_insert_with(new_reply).results_builder())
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
        let waker = Arc::new(CallWaker {
            question: request.question,
            is_listed: AtomicBool::new(false),
            woken: woken.clone(),
        });
        let reply = Rc::default();
        let results = Box::new(Results {
            question: request.question,
            reply: None,
            dropped: Rc::clone(&reply),
        });
        let work = target.call(interface, method, Box::new(request.message), results);
        Self { work, reply, waker }
    }

    pub(super) fn poll(&mut self) -> Poll<Result<RpcResponseBuilder>> {
        self.waker.is_listed.swap(false, Ordering::AcqRel);
        let waker = waker_ref(&self.waker);
        ready!(self.work.poll_unpin(&mut Context::from_waker(&waker)))?;
        // Drop the handler's finished future first, because it may still own the call's results.
        self.work = Promise::ok(());

        Poll::Ready(Ok(self.reply.take().unwrap_or_else(|| {
            let mut empty = RpcResponseBuilder::new(self.waker.question);
            empty.results_builder();
            empty
        })))
    }
}
