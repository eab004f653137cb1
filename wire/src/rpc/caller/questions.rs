//! The outstanding calls of one client connection, which Cap'n Proto calls its question table.
//!
//! Invariants: an id is used again only after its Return has come and its [`OutstandingCall`] is
//! dropped. The capabilities of an answer hold its question, so one Finish releases them all and no
//! import table is needed.

use crate::error::UNREAD;
use crate::rpc::connection_state::ConnectionState;
use crate::rpc::messages::{self, Body, MessageBuilder, ReceivedMessage, protocol_violation_error};
use crate::rpc::outbox::OutgoingMessageQueue;
use capnp::{Error, Result};
use capnp_rpc::rpc_capnp::message;
use futures::AsyncWrite;
use futures::future::LocalBoxFuture;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// The size of a Finish or Release message in words: the root pointer, the union and the struct.
const FINISH_WORDS: u32 = 4;

enum Slot {
    Free,
    Asked(Option<Waker>),
    /// The client has cancelled the call with a Finish message, and the node's Return message has
    /// not arrived.
    Cancelled,
    Returned {
        /// The Return message; `None` once the caller has taken it.
        message: Option<ReceivedMessage>,
        needs_finish: bool,
    },
}

impl Slot {
    fn needs_finish(&self) -> bool {
        !matches!(self, Self::Returned { needs_finish, .. } if !needs_finish)
    }
}

pub(super) struct OutstandingCalls {
    slots: Vec<Slot>,
    free: Vec<u32>,
    outbox: OutgoingMessageQueue<MessageBuilder>,
    writer: Option<Waker>,
    ended: Option<Error>,
    line: ConnectionState,
    /// The work on cancelled consume calls that the message loop has not taken yet.
    give_backs: Vec<LocalBoxFuture<'static, ()>>,
    /// The topic of the latest consume call. The next one is likely to share it.
    topic: Rc<str>,
}

impl OutstandingCalls {
    pub(super) fn new(line: ConnectionState) -> Self {
        Self {
            slots: Vec::new(),
            free: Vec::new(),
            outbox: OutgoingMessageQueue::default(),
            writer: None,
            ended: None,
            line,
            give_backs: Vec::new(),
            topic: Rc::default(),
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.ended.is_some()
    }

    pub(super) fn shared_topic_name(&mut self, name: &str) -> Rc<str> {
        if *self.topic != *name {
            self.topic = name.into();
        }
        self.topic.clone()
    }

    pub(super) fn add_give_back(&mut self, work: LocalBoxFuture<'static, ()>) {
        self.give_backs.push(work);
        self.writer.take().into_iter().for_each(Waker::wake);
    }

    /// They use this table, so it must not be borrowed while they run or are dropped.
    pub(super) fn take_give_backs(&mut self) -> Vec<LocalBoxFuture<'static, ()>> {
        std::mem::take(&mut self.give_backs)
    }

    fn send_finish(&mut self, id: u32, releases: bool) {
        self.send(messages::build_rpc_message(FINISH_WORDS, |root| {
            let mut finish = root.init_finish();
            finish.set_question_id(id);
            finish.set_release_result_caps(releases);
        }));
    }

    pub(super) fn send(&mut self, message: MessageBuilder) {
        if self.ended.is_none() && !self.line.has_stopped_sending() {
            self.outbox.push(message);
            self.writer.take().into_iter().for_each(Waker::wake);
        }
    }

    pub(super) fn poll_flush(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut (impl AsyncWrite + Unpin),
    ) -> Poll<std::io::Result<()>> {
        let writer = self.writer.get_or_insert_with(|| cx.waker().clone());
        writer.clone_from(cx.waker());
        self.outbox.poll_flush(cx, stream, |built| built)
    }

    /// Handles one RPC message from the node. An error closes the connection.
    pub(super) fn handle_incoming_message(&mut self, message: ReceivedMessage) -> Result<()> {
        let Body::Return(answer) = message.body() else {
            return self.handle_rare_message(message.root()?);
        };

        let id = answer.get_answer_id();
        let needs_finish = !answer.get_no_finish_needed();
        match self.slots.get_mut(id as usize) {
            Some(Slot::Asked(caller)) => {
                caller.take().into_iter().for_each(Waker::wake);
                self.slots[id as usize] = Slot::Returned {
                    message: Some(message),
                    needs_finish,
                };
            }
            Some(Slot::Cancelled) => self.free(id),
            _ => return Err(protocol_violation_error("a Return without a question")),
        }
        Ok(())
    }

    fn handle_rare_message(&mut self, root: message::Reader<'_>) -> Result<()> {
        match root.which() {
            Ok(message::Abort(reason)) => Err(messages::read_exception(reason?)),
            Ok(message::Unimplemented(_)) => Err(protocol_violation_error("a refusal of a Call")),
            _ => messages::build_unimplemented_reply(root).map(|echo| self.send(echo)),
        }
    }

    fn free(&mut self, id: u32) {
        self.slots[id as usize] = Slot::Free;
        self.free.push(id);
    }

    /// Sends an Abort message, which tells the node that the client closes the connection cleanly.
    pub(super) fn send_abort_message(&mut self, reason: Error) {
        self.send(messages::build_abort_message(&reason));
    }

    /// Closes without confirming anything, so it is sent even after the client has stopped sending.
    pub(super) fn send_unread_message(&mut self) {
        let reason = Error::failed(UNREAD.into());
        self.outbox.push(messages::build_abort_message(&reason));
    }

    /// Fails the waiting calls and all later ones. Answers that have come can still be read.
    pub(super) fn fail_all(&mut self, reason: Error) {
        self.ended.get_or_insert(reason);
        for slot in &mut self.slots {
            if let Slot::Asked(caller) = slot {
                caller.take().into_iter().for_each(Waker::wake);
            }
        }
    }

    pub(super) fn discard_unsent(&mut self) {
        self.outbox = OutgoingMessageQueue::default();
        self.writer = None;
    }
}

/// A handle on one outstanding call. Dropping it cancels the call, or releases its results.
pub(super) struct OutstandingCall {
    pub(super) table: Rc<RefCell<OutstandingCalls>>,
    pub(super) id: u32,
    is_finished: Cell<bool>,
}

impl OutstandingCall {
    /// Allocates the id of a call, whose message the caller sends next.
    pub(super) fn new(table: &Rc<RefCell<OutstandingCalls>>) -> Rc<Self> {
        let mut questions = table.borrow_mut();
        let id = questions.free.pop().unwrap_or_else(|| {
            questions.slots.push(Slot::Free);
            u32::try_from(questions.slots.len() - 1).expect("memory ends before the ids do")
        });
        questions.slots[id as usize] = Slot::Asked(None);
        let table = table.clone();
        Rc::new(Self {
            table,
            id,
            is_finished: Cell::new(false),
        })
    }

    /// Cancels the call, but still takes its Return. Each capability in that needs a
    /// [`Self::release`].
    pub(super) fn finish_without_releasing(&self) {
        let mut questions = self.table.borrow_mut();
        if questions.slots[self.id as usize].needs_finish() {
            questions.send_finish(self.id, false);
        }
        self.is_finished.set(true);
    }

    pub(super) fn release(&self, export: u32) {
        let message = messages::build_rpc_message(FINISH_WORDS, |root| {
            let mut release = root.init_release();
            release.set_id(export);
            release.set_reference_count(1);
        });
        self.table.borrow_mut().send(message);
    }

    pub(super) fn poll_response(&self, cx: &Context<'_>) -> Poll<Result<ReceivedMessage>> {
        let questions = &mut *self.table.borrow_mut();
        match (&mut questions.slots[self.id as usize], &questions.ended) {
            (Slot::Returned { message, .. }, _) => {
                Poll::Ready(Ok(message.take().expect("an answer is taken once")))
            }
            (_, Some(reason)) => Poll::Ready(Err(reason.clone())),
            (slot, None) => {
                *slot = Slot::Asked(Some(cx.waker().clone()));
                Poll::Pending
            }
        }
    }
}

impl Drop for OutstandingCall {
    fn drop(&mut self) {
        let mut questions = self.table.borrow_mut();
        let slot = std::mem::replace(&mut questions.slots[self.id as usize], Slot::Cancelled);
        if matches!(slot, Slot::Returned { .. }) || questions.ended.is_some() {
            questions.free(self.id);
        }
        if slot.needs_finish() && !self.is_finished.get() {
            questions.send_finish(self.id, true);
        }
    }
}
