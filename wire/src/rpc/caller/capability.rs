//! Implements the capability, request and response hooks through which generated Cap'n Proto code
//! calls a node.

mod unread;

use super::questions::{OutstandingCall, OutstandingCalls};
use crate::limits::MESSAGE_FIRST_WORDS;
use crate::rpc::messages::{
    self, Body, CapabilityTable, MessageBuilder, ReceivedMessage, protocol_violation_error,
};
use capnp::capability::{self, Promise, RemotePromise};
use capnp::private::capability::{
    ClientHook, ParamsHook, PipelineHook, PipelineOp, RequestHook, ResponseHook, ResultsHook,
};
use capnp::traits::Imbue;
use capnp::{Error, MessageSize, Result, any_pointer};
use capnp_rpc::rpc_capnp::{call, cap_descriptor, message, message_target, payload, return_};
use futures::TryFutureExt;
use std::cell::{OnceCell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use unread::{Consume, UnreadGuard, consumed_topic};

/// Maximum capabilities in a response. No method of the interface returns more than one.
const CAPABILITIES_MAX: u32 = 64;

pub(super) fn request_bootstrap_capability(
    table: &Rc<RefCell<OutstandingCalls>>,
) -> Box<dyn ClientHook> {
    let question = OutstandingCall::new(table);
    let request = messages::build_rpc_message(MESSAGE_FIRST_WORDS, |root| {
        root.init_bootstrap().set_question_id(question.id);
    });
    table.borrow_mut().send(request);

    Capability::hook(&question, Address::Bootstrap(OnceCell::new()))
}

enum Address {
    /// The node's root interface (bootstrap capability), with its export id once the node has sent
    /// it. A node resolves an id faster than a pipeline path.
    Bootstrap(OnceCell<Option<u32>>),
    Export(u32),
    /// A capability addressed by its path in a call's results (promise pipelining). The path is
    /// used even after the response, so that calls are not reordered.
    Path(Vec<PipelineOp>),
}

/// A handle on a remote object (capability) in the results of an RPC call.
#[derive(Clone)]
pub(super) struct Capability(Rc<(Rc<OutstandingCall>, Address)>);

impl Capability {
    fn hook(question: &Rc<OutstandingCall>, address: Address) -> Box<dyn ClientHook> {
        Box::new(Self(Rc::new((question.clone(), address))))
    }

    /// Names the capability that a call goes to: by its export id if that is known, or else by its
    /// path in the answer that will carry it.
    fn write_target(&self, mut target: message_target::Builder<'_>) {
        let (question, path) = match &*self.0 {
            (_, Address::Export(id)) => return target.set_imported_cap(*id),
            (question, Address::Path(path)) => (question, &path[..]),
            (question, Address::Bootstrap(export)) => {
                if export.get().is_none()
                    && let Poll::Ready(message) =
                        question.poll_response(&Context::from_waker(Waker::noop()))
                {
                    export.get_or_init(|| first_export(&message.ok()?));
                }
                match export.get() {
                    Some(Some(id)) => return target.set_imported_cap(*id),
                    _ => (question, &[][..]),
                }
            }
        };

        let mut promised = target.init_promised_answer();
        promised.set_question_id(question.id);
        let mut steps = promised.init_transform(path.len() as u32);
        for (index, step) in (0..).zip(path) {
            if let PipelineOp::GetPointerField(field) = step {
                steps.reborrow().get(index).set_get_pointer_field(*field);
            }
        }
    }
}

impl ClientHook for Capability {
    fn add_ref(&self) -> Box<dyn ClientHook> {
        Box::new(self.clone())
    }

    fn new_call(
        &self,
        interface: u64,
        method: u16,
        _: Option<MessageSize>,
    ) -> capability::Request<any_pointer::Owned, any_pointer::Owned> {
        let built = messages::build_rpc_message(messages::initial_capacity_in_words(), |root| {
            let mut call = root.init_call();
            call.set_interface_id(interface);
            call.set_method_id(method);
            self.write_target(call.reborrow().init_target());
            call.init_params();
        });
        let target = self.clone();
        capability::Request::new(Box::new(Request { built, target }))
    }

    /// Forwards a call, for a program that serves this capability to others.
    fn call(
        &self,
        interface: u64,
        method: u16,
        params: Box<dyn ParamsHook>,
        mut results: Box<dyn ResultsHook>,
    ) -> Promise<(), Error> {
        let mut request = self.new_call(interface, method, None);
        let copied = params
            .get()
            .and_then(|params| match params.target_size()?.cap_count {
                0 => request.get().set_as(params),
                _ => Err(Error::unimplemented("no method takes a capability".into())),
            });
        let sent = copied.map(|()| request.send().promise);
        Promise::from_future(async move {
            let response = sent?.await?;
            results.get()?.set_as(response.get()?)
        })
    }

    fn get_brand(&self) -> usize {
        0
    }

    fn get_ptr(&self) -> usize {
        Rc::as_ptr(&self.0).addr()
    }

    fn get_resolved(&self) -> Option<Box<dyn ClientHook>> {
        None
    }

    fn when_more_resolved(&self) -> Option<Promise<Box<dyn ClientHook>, Error>> {
        None
    }

    fn when_resolved(&self) -> Promise<(), Error> {
        Promise::ok(())
    }
}

struct Pipeline(Rc<OutstandingCall>);

impl PipelineHook for Pipeline {
    fn add_ref(&self) -> Box<dyn PipelineHook> {
        Box::new(Self(self.0.clone()))
    }

    fn get_pipelined_cap(&self, path: &[PipelineOp]) -> Box<dyn ClientHook> {
        Capability::hook(&self.0, Address::Path(path.to_vec()))
    }
}

struct Request {
    built: MessageBuilder,
    /// Keeps the target capability alive, so that its Finish message is sent after this call.
    target: Capability,
}

fn call_of(request: &mut MessageBuilder) -> call::Builder<'_> {
    match request.get_root().map(message::Builder::which) {
        Ok(Ok(message::Call(Ok(call)))) => call,
        _ => unreachable!("a request is built as a Call"),
    }
}

impl RequestHook for Request {
    fn get(&mut self) -> any_pointer::Builder<'_> {
        let params = call_of(&mut self.built).get_params();
        params.expect("a request has parameters").get_content()
    }

    fn get_brand(&self) -> usize {
        0
    }

    fn send(self: Box<Self>) -> RemotePromise<any_pointer::Owned> {
        let Self { mut built, target } = *self;
        let table = &target.0.0.table;
        let question = OutstandingCall::new(table);

        let mut call = call_of(&mut built);
        call.set_question_id(question.id);
        let topic = consumed_topic(call.into_reader());
        let topic = topic.map(|name| table.borrow_mut().shared_topic_name(name));
        table.borrow_mut().send(built);

        let unread = UnreadGuard(topic.map(|topic| Consume {
            question: question.clone(),
            node: target,
            topic,
        }));

        RemotePromise {
            pipeline: any_pointer::Pipeline::new(Box::new(Pipeline(question.clone()))),
            promise: Promise::from_future(async move {
                let message = poll_fn(|cx| question.poll_response(cx)).await?;
                unread.disarm();

                let response = Response::new(message, question)?;
                Ok(capability::Response::new(Box::new(response)))
            }),
        }
    }

    fn send_streaming(self: Box<Self>) -> Promise<(), Error> {
        Promise::from_future(self.send().promise.map_ok(drop))
    }

    fn tail_send(self: Box<Self>) -> Option<(u32, Promise<(), Error>, Box<dyn PipelineHook>)> {
        None
    }
}

pub(super) struct Response {
    message: ReceivedMessage,
    caps: CapabilityTable,
}

fn results_of(message: &ReceivedMessage) -> Result<payload::Reader<'_>> {
    let Body::Return(answer) = message.body() else {
        unreachable!("only a Return answers a question");
    };
    match answer.which()? {
        return_::Results(payload) => payload,
        return_::Exception(exception) => Err(messages::read_exception(exception?)),
        _ => Err(protocol_violation_error(
            "a Return with neither results nor an exception",
        )),
    }
}

fn export_of(descriptor: cap_descriptor::Reader<'_>) -> Option<u32> {
    match descriptor.which() {
        Ok(cap_descriptor::SenderHosted(id) | cap_descriptor::SenderPromise(id)) => Some(id),
        _ => None,
    }
}

fn first_export(message: &ReceivedMessage) -> Option<u32> {
    export_of(
        results_of(message)
            .ok()?
            .get_cap_table()
            .ok()?
            .iter()
            .next()?,
    )
}

impl Response {
    pub(super) fn new(message: ReceivedMessage, question: Rc<OutstandingCall>) -> Result<Self> {
        let table = results_of(&message)?.get_cap_table()?;
        if table.len() > CAPABILITIES_MAX {
            return Err(protocol_violation_error(
                "an answer with too many capabilities",
            ));
        }
        let hook = |id| Capability::hook(&question, Address::Export(id));
        let caps = table
            .iter()
            .map(|descriptor| export_of(descriptor).map(hook))
            .collect();
        Ok(Self { message, caps })
    }

    /// The ids of the capabilities in the answer.
    pub(super) fn exports(&self) -> Result<impl Iterator<Item = u32>> {
        let table = results_of(&self.message)?.get_cap_table()?;
        Ok(table.iter().filter_map(export_of))
    }
}

impl ResponseHook for Response {
    fn get(&self) -> Result<any_pointer::Reader<'_>> {
        let mut content = results_of(&self.message)?.get_content();
        content.imbue(&self.caps);
        Ok(content)
    }
}
