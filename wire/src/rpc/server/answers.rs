//! The calls in progress of one server connection: Cap'n Proto's answer table.
//!
//! Invariants: calls start in arrival order, and those pipelined on an answer start before the next
//! message is read. Every call gets one Return, and `canceled` only after its Finish. A capability
//! lives until both its answer's Finish and its release, or until its server retires it. Every
//! entry that the peer can cause counts against the connection's memory budget.

mod suspending;

pub(super) use suspending::SuspendedCallTable;

use super::exports::ExportTable;
use super::handler::{
    ReceivedRpcCall, RpcResponseBuilder, RunningRpcCall, WokenCalls, results_payload_builder,
    return_message_builder,
};
use crate::error::UNREAD;
use crate::limits::{ANSWER_COST_BYTES, MESSAGE_FIRST_WORDS, NESTING_LIMIT};
use crate::rpc::connection_state::{ConnectionState, ResponseMemoryGuard, Retire};
use crate::rpc::lending::{Lender, LentMessage};
use crate::rpc::messages::{
    self, Body, CapabilityTable, MessageBuilder, ReceivedMessage, protocol_violation_error,
};
use crate::rpc::outbox::OutgoingMessageQueue;
use capnp::private::capability::{ClientHook, PipelineOp};
use capnp::serialize::compute_serialized_size_in_words;
use capnp::traits::Imbue;
use capnp::{Error, ErrorKind, Result};
use capnp_rpc::rpc_capnp::{call, message, message_target, promised_answer, return_};
use futures::AsyncWrite;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

type Target = Result<Box<dyn ClientHook>>;

/// An outgoing message, whose memory is counted until it is written and no pipelined call can refer
/// to it.
struct Sent {
    built: MessageBuilder,
    _kept: ResponseMemoryGuard,
}

/// The capability (remote object) on which an incoming RPC call is made.
enum Address {
    Export(u32),
    /// A capability in an earlier call's results, by question id and pipeline path.
    Answer(u32, Vec<PipelineOp>),
    /// Any capability, in a call whose results are to go elsewhere than to the caller.
    Redirected,
}

/// A received call whose Return has not been sent.
#[derive(Default)]
struct Pending {
    /// The call's running handler; `None` while a pipelined call waits for the earlier call's
    /// result.
    handler: Option<RunningRpcCall>,
    /// Calls pipelined on this call's results, with their paths.
    pipelined: Vec<(Vec<PipelineOp>, ReceivedRpcCall)>,
    is_finished: bool,
}

impl Pending {
    fn is_cancelled(&self) -> bool {
        self.is_finished && self.pipelined.is_empty()
    }
}

/// A sent response that contains capabilities, kept until the peer releases it with a Finish
/// message.
struct Returned {
    sent: Rc<Sent>,
    caps: CapabilityTable,
    exports: Vec<u32>,
}

pub(super) struct ServerCallTable {
    line: ConnectionState,
    bootstrap: Box<dyn ClientHook>,
    pending: BTreeMap<u32, Pending>,
    returned: BTreeMap<u32, Returned>,
    exports: ExportTable,
    /// Pipelined calls whose target is resolved. They are queued to avoid recursion, because the
    /// peer controls a chain's length.
    resolved: VecDeque<(Target, ReceivedRpcCall)>,
    woken: Arc<WokenCalls>,
    /// An empty vector that is reused for the ids of woken calls, to save an allocation per
    /// iteration.
    spare: Vec<u32>,
    outbox: OutgoingMessageQueue<Rc<Sent>>,
}

impl Drop for ServerCallTable {
    fn drop(&mut self) {
        self.line.mark_ended();
    }
}

impl ServerCallTable {
    pub(super) fn new(bootstrap: Box<dyn ClientHook>, line: ConnectionState) -> Self {
        Self {
            line,
            bootstrap,
            pending: BTreeMap::new(),
            returned: BTreeMap::new(),
            exports: ExportTable::default(),
            resolved: VecDeque::new(),
            woken: Arc::default(),
            spare: Vec::new(),
            outbox: OutgoingMessageQueue::default(),
        }
    }

    /// Polls the handlers that were woken.
    pub(super) fn poll_woken_handlers(&mut self, cx: &Context<'_>) {
        let mut questions = std::mem::take(&mut self.spare);
        self.woken.take_into(cx, &mut questions);
        for question in questions.drain(..) {
            let pending = self.pending.get_mut(&question);
            let handler = pending.and_then(|call| call.handler.as_mut());
            if let Some(Poll::Ready(outcome)) = handler.map(RunningRpcCall::poll) {
                let pending = self.pending.remove(&question).unwrap_or_default();
                self.complete(question, pending, outcome);
            }
            while let Some((target, request)) = self.resolved.pop_front() {
                let pending = self.pending.remove(&request.question).unwrap_or_default();
                let question = request.question;
                let handler = target.map(|cap| RunningRpcCall::new(&*cap, request, &self.woken));
                self.start(question, pending, handler);
            }
        }
        self.spare = questions;
    }

    pub(super) fn poll_flush(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut (impl AsyncWrite + Unpin),
    ) -> Poll<std::io::Result<()>> {
        self.outbox.poll_flush(cx, stream, |sent| &sent.built)
    }

    /// Handles one RPC message from the client. An error closes the connection.
    pub(super) fn handle_incoming_message(&mut self, message: ReceivedMessage) -> Result<()> {
        match message.body() {
            Body::Call(call) => {
                let address = read_address(call)?;
                let request = ReceivedRpcCall {
                    question: self.open(call.get_question_id())?,
                    method: (call.get_interface_id(), call.get_method_id()),
                    message,
                };
                self.call(address, request)
            }
            Body::Finish(finish) => {
                self.finish(finish.get_question_id(), finish.get_release_result_caps())
            }
            Body::Return(_) | Body::Other => self.handle_rare_message(message.root()?),
        }
    }

    fn handle_rare_message(&mut self, root: message::Reader<'_>) -> Result<()> {
        match root.which() {
            Ok(message::Bootstrap(bootstrap)) => {
                let question = self.open(bootstrap?.get_question_id())?;
                let mut reply = RpcResponseBuilder::new(question);
                reply
                    .results_builder()
                    .set_as_capability(self.bootstrap.add_ref());
                self.complete(question, Pending::default(), Ok(reply));
            }
            Ok(message::Release(release)) => {
                let release = release?;
                self.exports
                    .release(release.get_id(), release.get_reference_count())?;
            }
            Ok(message::Abort(reason)) => {
                let Error { kind, extra } = messages::read_exception(reason?);
                if extra.ends_with(UNREAD) {
                    self.line.mark_left_unread();
                    return Err(Error::disconnected("the peer has closed".into()));
                }

                // This type is an orderly close, so release the client's receipts while the
                // connection still counts as open. Any other reports an error, such as an answer
                // that the client could not read.
                if kind == ErrorKind::Disconnected {
                    self.clear();
                }
                let extra = "the peer has aborted".into();
                return Err(Error { kind, extra });
            }
            Ok(message::Unimplemented(_)) => {
                return Err(protocol_violation_error("a refusal of a Return"));
            }
            _ => {
                self.send(messages::build_unimplemented_reply(root)?, 0);
            }
        }
        Ok(())
    }

    /// Ends all calls and capabilities, and tells the peer why.
    pub(super) fn abort_connection(&mut self, reason: &Error) {
        self.line.mark_ended();
        self.clear();
        self.send(messages::build_abort_message(reason), 0);
    }

    fn clear(&mut self) {
        self.pending.clear();
        self.returned.clear();
        self.exports = ExportTable::default();
    }

    fn open(&self, question: u32) -> Result<u32> {
        if self.pending.contains_key(&question) || self.returned.contains_key(&question) {
            return Err(protocol_violation_error("a question id that is in use"));
        }
        self.line.count_call_received();
        Ok(question)
    }

    fn call(&mut self, address: Address, request: ReceivedRpcCall) -> Result<()> {
        let question = request.question;
        let handler_of = |cap: &dyn ClientHook, call| RunningRpcCall::new(cap, call, &self.woken);

        let handler = match address {
            Address::Export(id) => self.exports.target(id)?.map(|cap| handler_of(cap, request)),
            Address::Redirected => {
                Err(Error::unimplemented("results go only to the caller".into()))
            }
            Address::Answer(base, path) => {
                match (self.returned.get(&base), self.pending.get_mut(&base)) {
                    (Some(base), _) => capability(&base.sent.built, &base.caps, &path)
                        .map(|cap| handler_of(&*cap, request)),
                    (None, Some(base)) if !base.is_finished => {
                        base.pipelined.push((path, request));
                        self.pending.insert(question, Pending::default());
                        return Ok(());
                    }
                    (None, _) => Err(no_capability()),
                }
            }
        };
        self.start(question, Pending::default(), handler);
        Ok(())
    }

    /// Polls a call's handler at once, so that calls begin in arrival order. It has not run yet.
    fn start(&mut self, question: u32, mut pending: Pending, handler: Result<RunningRpcCall>) {
        if pending.is_cancelled() {
            return self.send_failure(question, None);
        }
        let polled = match handler {
            Ok(handler) => pending.handler.insert(handler).poll(),
            Err(error) => Poll::Ready(Err(error)),
        };
        match polled {
            Poll::Ready(outcome) => self.complete(question, pending, outcome),
            Poll::Pending => {
                self.pending.insert(question, pending);
            }
        }
    }

    fn complete(&mut self, question: u32, pending: Pending, outcome: Result<RpcResponseBuilder>) {
        for (path, request) in pending.pipelined {
            let reply = outcome.as_ref().map_err(Error::clone);
            let target = reply.and_then(|reply| capability(&reply.built, &reply.caps, &path));
            self.resolved.push_back((target, request));
        }
        match outcome {
            _ if pending.is_finished => self.send_failure(question, None),
            Ok(reply) => self.send_results(question, reply),
            Err(error) => self.send_failure(question, Some(&error)),
        }
    }

    /// Handles a Finish message. An unknown id is no error, because some libraries send Finish
    /// despite `noFinishNeeded`.
    fn finish(&mut self, question: u32, releases: bool) -> Result<()> {
        if let Some(pending) = self.pending.get_mut(&question) {
            pending.is_finished = true;
            if pending.is_cancelled() && pending.handler.is_some() {
                self.pending.remove(&question);
                self.send_failure(question, None);
            }
        } else if let Some(returned) = self.returned.remove(&question).filter(|_| releases) {
            returned
                .exports
                .iter()
                .try_for_each(|id| self.exports.release(*id, 1))?;
        }
        Ok(())
    }

    /// Drops the capabilities that their servers have retired, with the answers that carry them.
    pub(super) fn drop_retired(&mut self) {
        for (server, when) in self.line.take_retired() {
            let Some((id, question)) = self.exports.find(server.as_ptr().addr()) else {
                continue;
            };
            // After its Finish, the question's id may belong to another call.
            let answer = self.returned.get(&question);
            if answer.is_some_and(|answer| answer.exports == [id]) {
                if when == Retire::IfFinished {
                    continue;
                }
                self.returned.remove(&question);
            }
            self.exports.remove(id);
        }
    }

    /// Sends a call's results. Capabilities among them are exported, and remembered with the
    /// question.
    fn send_results(&mut self, question: u32, mut reply: RpcResponseBuilder) {
        let caps = reply.caps;
        let mut exports = Vec::new();
        if !caps.is_empty() {
            let mut answer = return_message_builder(&mut reply.built);
            answer.set_no_finish_needed(false);

            let mut table = results_payload_builder(answer).init_cap_table(caps.len() as u32);
            for (index, cap) in (0..).zip(&caps) {
                if let Some(cap) = cap {
                    let id = self.exports.add(&**cap, question, &self.line);
                    table.reborrow().get(index).set_sender_hosted(id);
                    exports.push(id);
                }
            }
        }

        let sent = match &reply.lender {
            Some(lender) => self.send_lent(reply.built, reply.first_words, lender),
            None => self.send(reply.built, reply.first_words),
        };
        if !caps.is_empty() {
            self.returned.insert(
                question,
                Returned {
                    sent,
                    caps,
                    exports,
                },
            );
        }
        self.line.count_call_answered();
    }

    /// Responds to a call with `error` as an exception, or with `canceled` if there is no error.
    fn send_failure(&mut self, question: u32, error: Option<&Error>) {
        let built = messages::build_rpc_message(MESSAGE_FIRST_WORDS, |root| {
            let mut answer = root.init_return();
            answer.set_answer_id(question);
            match error {
                Some(error) => messages::write_exception(answer.init_exception(), error),
                None => answer.set_canceled(()),
            }
        });
        self.send(built, 0);
        self.line.count_call_answered();
    }

    fn send(&mut self, built: MessageBuilder, first_words: u32) -> Rc<Sent> {
        let bytes = compute_serialized_size_in_words(&built) as u64 * 8;
        self.line.add_unsent_bytes(bytes);
        let sent = self.keep(built, bytes.max(u64::from(first_words) * 8));
        self.outbox.push(sent.clone());
        sent
    }

    /// As [`Self::send`]. What is kept for pipelined calls lacks the lent values.
    fn send_lent(&mut self, built: MessageBuilder, first_words: u32, lender: &Lender) -> Rc<Sent> {
        let message = LentMessage::new(&built, lender, |bytes| {
            self.line.hold_response_memory(bytes)
        });
        self.line.add_unsent_bytes(message.wire_bytes());
        self.outbox.push_lent(message);

        let words = compute_serialized_size_in_words(&built) as u64;
        self.keep(built, words.max(first_words.into()) * 8)
    }

    fn keep(&self, built: MessageBuilder, bytes: u64) -> Rc<Sent> {
        let _kept = self.line.hold_response_memory(bytes + ANSWER_COST_BYTES);
        Rc::new(Sent { built, _kept })
    }
}

fn no_capability() -> Error {
    Error::failed("the answer that this call is pipelined on has no such capability".into())
}

fn read_address(call: call::Reader<'_>) -> Result<Address> {
    let call::send_results_to::Caller(()) = call.get_send_results_to().which()? else {
        return Ok(Address::Redirected);
    };
    let promised = match call.get_target()?.which()? {
        message_target::ImportedCap(id) => return Ok(Address::Export(id)),
        message_target::PromisedAnswer(promised) => promised?,
    };
    let steps = promised.get_transform()?;
    let mut path = Vec::new();
    if steps.len() > NESTING_LIMIT.unsigned_abs() {
        return Err(protocol_violation_error(
            "a path that is deeper than any answer",
        ));
    }
    for step in steps {
        if let promised_answer::op::GetPointerField(index) = step.which()? {
            path.push(PipelineOp::GetPointerField(index));
        }
    }
    Ok(Address::Answer(promised.get_question_id(), path))
}

/// Finds the capability that a pipelined call targets, by its path in an earlier call's results.
fn capability(reply: &MessageBuilder, caps: &CapabilityTable, path: &[PipelineOp]) -> Target {
    if let message::Return(answer) = reply.get_root_as_reader::<message::Reader<'_>>()?.which()?
        && let return_::Results(payload) = answer?.which()?
    {
        let mut content = payload?.get_content();
        content.imbue(caps);
        return content.get_pipelined_cap(path).map_err(|_| no_capability());
    }
    Err(no_capability())
}
