//! A client that sends single RPC messages to a small node, without an executor, so that every run
//! is the same.

use capnp::message::{Builder, ReaderOptions};
use capnp::traits::HasTypeId;
use capnp_rpc::rpc_capnp::{cap_descriptor, message, return_};
use futures::future::LocalBoxFuture;
use futures::{AsyncRead, AsyncWrite, FutureExt};
use narad_schema::client_capnp::{node, receipt};
use narad_wire::rpc::{
    ConnectionState, new_client, new_shared_client, serve_over, serve_over_library,
};
use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io::{self, Read};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use tokio::sync::Notify;

#[derive(Default)]
pub(crate) struct Pipe {
    input: VecDeque<u8>,
    reader: Option<Waker>,
    pub(crate) writes: Vec<Vec<u8>>,
}

#[derive(Clone, Default)]
pub(crate) struct End(pub(crate) Rc<RefCell<Pipe>>);

impl End {
    pub(crate) fn feed(&self, bytes: &[u8]) {
        let mut pipe = self.0.borrow_mut();
        pipe.input.extend(bytes);
        pipe.reader.take().into_iter().for_each(Waker::wake);
    }
}

impl AsyncRead for End {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let mut pipe = self.0.borrow_mut();
        if pipe.input.is_empty() {
            pipe.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(pipe.input.read(into))
    }
}

impl AsyncWrite for End {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        from: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.borrow_mut().writes.push(from.into());
        Poll::Ready(Ok(from.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A future that is polled only when it was woken, so a lost wake shows.
pub(crate) struct Task(pub(crate) Option<LocalBoxFuture<'static, ()>>, Arc<Woken>);

impl Task {
    pub(crate) fn new(work: impl Future + 'static) -> Self {
        Self(
            Some(work.map(drop).boxed_local()),
            Arc::new(Woken(true.into())),
        )
    }

    pub(crate) fn run(&mut self) {
        let waker = Waker::from(self.1.clone());
        while self.1.0.swap(false, Ordering::Relaxed) {
            self.0
                .take_if(|work| work.poll_unpin(&mut Context::from_waker(&waker)).is_ready());
        }
    }
}

#[derive(Default)]
pub(crate) struct World {
    pub(crate) line: ConnectionState,
    /// Logins and long polls wait for it.
    pub(crate) gate: Notify,
    /// The user and the tag of each consume that has begun.
    pub(crate) started: RefCell<Vec<(String, u32)>>,
    pub(crate) receipts: Cell<u32>,
    pub(crate) last_receipt: Cell<Option<Weak<dyn Any>>>,
    /// Receipts that were dropped after the end of the line.
    pub(crate) lost: Cell<u32>,
}

struct Session(Rc<World>, String);
struct Receipt(Rc<World>);

impl receipt::Server for Receipt {}

impl Drop for Receipt {
    fn drop(&mut self) {
        self.0.receipts.update(|count| count - 1);
        self.0
            .lost
            .update(|count| count + u32::from(self.0.line.has_ended()));
    }
}

impl node::Server for Session {
    async fn info(self: Rc<Self>, _: node::InfoParams, _: node::InfoResults) -> capnp::Result<()> {
        Ok(())
    }

    async fn login(
        self: Rc<Self>,
        params: node::LoginParams,
        mut results: node::LoginResults,
    ) -> capnp::Result<()> {
        self.0.gate.notified().await;
        let user = params.get()?.get_user()?.to_string()?;
        if !user.is_empty() {
            self.0.line.set_unauthenticated_byte_limit(None);
            results
                .get()
                .set_session(new_client(Self(self.0.clone(), user)));
        }
        Ok(())
    }

    async fn consume(
        self: Rc<Self>,
        params: node::ConsumeParams,
        mut results: node::ConsumeResults,
    ) -> capnp::Result<()> {
        let tag = params.get()?.get_max_records();
        self.0.started.borrow_mut().push((self.1.clone(), tag));
        if params.get()?.get_wait_ms() > 0 {
            self.0.gate.notified().await;
        }
        self.0.receipts.update(|count| count + 1);
        let receipt = Rc::new(Receipt(self.0.clone()));
        self.0
            .last_receipt
            .set(Some(Rc::<Receipt>::downgrade(&receipt)));
        results.get().set_receipt(new_shared_client(receipt));
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Method {
    Info,
    /// It fails for an empty user.
    Login(&'static str),
    Consume,
    Poll,
    Unknown,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Target {
    Bootstrap,
    SessionOf(u32),
    Export(u32),
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Said {
    /// With the export, if it has one.
    Results(u32, Option<u32>),
    Exception(u32),
    Canceled(u32),
    Unimplemented,
    Abort(String),
}

pub(crate) struct Rig {
    pub(crate) world: Rc<World>,
    pub(crate) end: End,
    pub(crate) server: Task,
    /// All that was sent after the bootstrap.
    pub(crate) sent: Vec<u8>,
    heard_writes: usize,
}

impl Rig {
    pub(crate) fn silent(is_library: bool) -> Self {
        let world = Rc::<World>::default();
        let end = End::default();
        let node = new_client(Session(world.clone(), String::new()));
        let line = world.line.clone();
        let server = match is_library {
            true => Task::new(serve_over_library(end.clone(), node, line)),
            false => Task::new(serve_over(end.clone(), node, line)),
        };
        Self {
            world,
            end,
            server,
            sent: Vec::new(),
            heard_writes: 0,
        }
    }

    /// Question 0 is the bootstrap.
    pub(crate) fn new(is_library: bool) -> Self {
        let mut rig = Self::silent(is_library);
        rig.send(|root| root.init_bootstrap().set_question_id(0));
        assert_eq!(rig.hear(), [Said::Results(0, Some(0))]);
        rig.sent.clear();
        rig
    }

    pub(crate) fn send(&mut self, fill: impl FnOnce(message::Builder<'_>)) -> &mut Self {
        let mut message = Builder::new_default();
        fill(message.init_root());
        let bytes = capnp::serialize::write_message_to_words(&message);
        self.end.feed(&bytes);
        self.sent.extend(bytes);
        self
    }

    /// A consume has its question as its tag.
    pub(crate) fn call(&mut self, question: u32, target: Target, method: Method) -> &mut Self {
        self.send(|root| {
            let mut call = root.init_call();
            call.set_question_id(question);
            call.set_interface_id(node::Client::TYPE_ID);

            let mut to = call.reborrow().init_target();
            match target {
                Target::Export(id) => to.set_imported_cap(id),
                Target::Bootstrap => to.init_promised_answer().set_question_id(0),
                Target::SessionOf(login) => {
                    let mut promised = to.init_promised_answer();
                    promised.set_question_id(login);
                    promised.init_transform(1).get(0).set_get_pointer_field(0);
                }
            }

            let params = call.reborrow().init_params().init_content();
            let ordinal = match method {
                Method::Info => 0,
                Method::Unknown => u16::MAX,
                Method::Login(user) => {
                    params
                        .init_as::<node::login_params::Builder<'_>>()
                        .set_user(user);
                    29
                }
                Method::Consume | Method::Poll => {
                    let mut params = params.init_as::<node::consume_params::Builder<'_>>();
                    params.set_max_records(question);
                    params.set_wait_ms((method == Method::Poll).into());
                    2
                }
            };
            call.set_method_id(ordinal);
        })
    }

    pub(crate) fn finish(&mut self, question: u32, releases: bool) -> &mut Self {
        self.send(|root| {
            let mut finish = root.init_finish();
            finish.set_question_id(question);
            finish.set_release_result_caps(releases);
        })
    }

    pub(crate) fn release(&mut self, export: u32) -> &mut Self {
        self.send(|root| {
            let mut release = root.init_release();
            release.set_id(export);
            release.set_reference_count(1);
        })
    }

    pub(crate) fn open_gate(&mut self) -> &mut Self {
        self.world.gate.notify_waiters();
        self
    }

    /// Runs the node until it waits, and returns its new messages.
    pub(crate) fn hear(&mut self) -> Vec<Said> {
        self.server.run();
        let writes = &self.end.0.borrow().writes;
        let bytes = writes[std::mem::replace(&mut self.heard_writes, writes.len())..].concat();
        let mut rest = &bytes[..];
        let messages = std::iter::from_fn(|| {
            capnp::serialize::try_read_message(&mut rest, ReaderOptions::new()).unwrap()
        });
        messages
            .map(|message| read(message.get_root().unwrap()).unwrap())
            .collect()
    }
}

fn read(root: message::Reader<'_>) -> capnp::Result<Said> {
    let answer = match root.which()? {
        message::Return(answer) => answer?,
        message::Abort(why) => return Ok(Said::Abort(why?.get_reason()?.to_string()?)),
        message::Unimplemented(_) => return Ok(Said::Unimplemented),
        _ => panic!("a node only answers"),
    };

    let question = answer.get_answer_id();
    Ok(match answer.which()? {
        return_::Results(payload) => {
            let export = payload?
                .get_cap_table()?
                .iter()
                .find_map(|cap| match cap.which() {
                    Ok(cap_descriptor::SenderHosted(id)) => Some(id),
                    _ => None,
                });
            assert!(!(export.is_some() && answer.get_no_finish_needed()));
            Said::Results(question, export)
        }
        return_::Canceled(()) => Said::Canceled(question),
        _ => Said::Exception(question),
    })
}
