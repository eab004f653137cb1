//! A call of any RPC method, built from the compiled schema, and the outcome of its response.

use super::stage::{CHILD, NEW, SUBJECT, Stage};
use super::{Outcome, needs_login};
use capnp::message::ReaderOptions;
use capnp::private::layout::{PointerBuilder, PointerReader, StructBuilder, StructSize};
use capnp::schema_capnp::{code_generator_request, field, node as schema_node};
use capnp::traits::{FromPointerBuilder, FromPointerReader, HasTypeId};
use capnp::{Word, any_pointer, enum_list, struct_list, text_list};
use capnp_rpc::rpc_capnp::{message, return_};
use narad_schema::client_capnp::{Setting, attach, lease, node, topic_settings};
use narad_schema::common_capnp::{ErrorCode, error, record};
use std::collections::BTreeMap;
use std::io;
use std::net::TcpStream;
use std::ops::Range;
use std::sync::LazyLock;

/// The layout of a method's parameters or results.
struct Layout {
    size: StructSize,
    /// Each field's place among the pointers, or else among the values of its own size.
    offsets: BTreeMap<String, usize>,
}

/// The questions that begin a connection. The calls have the higher ids.
const BOOTSTRAP: u32 = 0;
const LOGIN: u32 = 1;

struct Method {
    ordinal: u16,
    params: Layout,
    results: Layout,
}

static METHODS: LazyLock<BTreeMap<String, Method>> =
    LazyLock::new(|| read_methods().expect("the schema is valid"));

fn read_methods() -> capnp::Result<BTreeMap<String, Method>> {
    let compiled: &[u8] = include_bytes!("../../../../schema/schema.cgr");
    let message = capnp::serialize::read_message(compiled, ReaderOptions::new())?;
    let nodes = message
        .get_root::<code_generator_request::Reader<'_>>()?
        .get_nodes()?;
    let nodes = BTreeMap::from_iter(nodes.iter().map(|node| (node.get_id(), node)));
    let schema_node::Interface(interface) = nodes[&node::Client::TYPE_ID].which()? else {
        panic!("Node is an interface");
    };

    let mut methods = BTreeMap::new();
    for (ordinal, method) in (0..).zip(interface.get_methods()?) {
        let described = Method {
            ordinal,
            params: read_layout(nodes[&method.get_param_struct_type()])?,
            results: read_layout(nodes[&method.get_result_struct_type()])?,
        };
        methods.insert(method.get_name()?.to_string()?, described);
    }
    Ok(methods)
}

fn read_layout(node: schema_node::Reader<'_>) -> capnp::Result<Layout> {
    let schema_node::Struct(fields) = node.which()? else {
        panic!("parameters and results are structs");
    };

    let mut offsets = BTreeMap::new();
    for field in fields.get_fields()? {
        if let field::Slot(slot) = field.which()? {
            offsets.insert(field.get_name()?.to_string()?, slot.get_offset() as usize);
        }
    }
    let size = StructSize {
        data: fields.get_data_word_count(),
        pointers: fields.get_pointer_count(),
    };
    Ok(Layout { size, offsets })
}

/// A pointer whose type is known only at run time.
struct Untyped<P>(P);

impl<'a> FromPointerBuilder<'a> for Untyped<PointerBuilder<'a>> {
    fn init_pointer(builder: PointerBuilder<'a>, _: u32) -> Self {
        Self(builder)
    }

    fn get_from_pointer(builder: PointerBuilder<'a>, _: Option<&'a [Word]>) -> capnp::Result<Self> {
        Ok(Self(builder))
    }
}

impl<'a> FromPointerReader<'a> for Untyped<PointerReader<'a>> {
    fn get_from_pointer(reader: &PointerReader<'a>, _: Option<&'a [Word]>) -> capnp::Result<Self> {
        Ok(Self(*reader))
    }
}

/// Sets a parameter that is stored in place. It must have this type, and 0 as its default.
fn set_value(params: &StructBuilder<'_>, name: &str, offset: usize, stage: &Stage, client: usize) {
    match name {
        "figures" | "token" => params.set_bool_field(offset, true),
        "visibilityMs" | "delayMs" => params.set_data_field(offset, 1_000u32),
        "partitions" => params.set_data_field(offset, stage.shape.partition_count),
        "waitMs" => params.set_data_field(offset, stage.shape.wait_ms),
        "everyMs" => params.set_data_field(offset, 86_400_000u64),
        "from" => params.set_data_field(offset, stage.replay_start()),
        "offset" => params.set_data_field(offset, stage.offset_for(client)),
        _ => {}
    }
}

/// Sets a parameter that is stored behind a pointer.
fn set_pointer<'a>(
    pointer: impl FnOnce() -> any_pointer::Builder<'a>,
    method: &str,
    name: &str,
    stage: &Stage,
) -> capnp::Result<()> {
    let backup_dir = stage.node().dir.with_file_name("backup");
    let text = match (method, name) {
        ("createTopic" | "createChild", "name") => NEW,
        ("attachChild" | "detachChild", "name") => CHILD,
        ("listSchedules", "topic") => "",
        ("addUser", "name") => "other",
        ("login", "secret") => &stage.token,
        (_, "topic" | "name" | "key" | "dedupId") => SUBJECT,
        (_, "node") | ("moveTo", "to") => &stage.node().id,
        (_, "dir") => backup_dir.to_str().unwrap(),
        _ => "",
    };

    match name {
        "key" | "dedupId" => pointer().set_as::<capnp::data::Owned>(text.as_bytes())?,
        _ if !text.is_empty() => pointer().set_as::<capnp::text::Owned>(text)?,
        "records" => {
            let records: struct_list::Builder<'_, record::Owned> = pointer().initn_as(1);
            records.get(0).set_value(stage.job.as_bytes());
        }
        "job" => pointer().init_as::<record::Builder<'_>>().set_value(b"job"),
        "leases" => drop(pointer().initn_as::<struct_list::Builder<'_, lease::Owned>>(1)),
        "nodes" => pointer()
            .initn_as::<text_list::Builder<'_>>(1)
            .set(0, &stage.node().id),
        "attach" => pointer()
            .init_as::<attach::Builder<'_>>()
            .set_parent(SUBJECT),
        "settings" => pointer()
            .init_as::<topic_settings::Builder<'_>>()
            .set_max_leases(1_000),
        "change" => {
            let mut change: enum_list::Builder<'_, Setting> = pointer().initn_as(1);
            change.set(0, Setting::MaxLeases);
        }
        _ => {}
    }
    Ok(())
}

fn framed(fill: impl FnOnce(message::Builder<'_>)) -> Vec<u8> {
    let mut message = capnp::message::Builder::new_default();
    fill(message.init_root());
    capnp::serialize::write_message_to_words(&message)
}

/// The start of a connection, and a call for each of these clients.
pub(super) fn requests(method: &str, stage: &Stage, clients: Range<usize>) -> Vec<u8> {
    let layout = &METHODS[method].params;
    requests_with(method, stage, clients, |content, client| {
        let content: Untyped<PointerBuilder<'_>> = content.init_as();
        let mut params = content.0.init_struct(layout.size);

        for (name, offset) in &layout.offsets {
            set_value(&params, name, *offset, stage, client);
            let params = params.reborrow();
            let pointer = || any_pointer::Builder::new(params.get_pointer_field(*offset));
            set_pointer(pointer, method, name, stage).unwrap();
        }
    })
}

/// The same with the parameters that `fill` sets.
pub(super) fn requests_with(
    method: &str,
    stage: &Stage,
    clients: Range<usize>,
    fill: impl Fn(any_pointer::Builder<'_>, usize),
) -> Vec<u8> {
    let mut messages = vec![framed(|message| {
        message.init_bootstrap().set_question_id(BOOTSTRAP)
    })];
    let mut target = BOOTSTRAP;
    if needs_login(method) {
        messages.push(call("login", LOGIN, BOOTSTRAP, |params| {
            params
                .init_as::<node::login_params::Builder<'_>>()
                .set_secret(&stage.token);
        }));
        target = LOGIN;
    }

    for client in clients {
        let question = LOGIN + 1 + client as u32;
        messages.push(call(method, question, target, |params| {
            fill(params, client)
        }));
    }
    messages.concat()
}

/// A call on the capability that the question `target` returns.
fn call(
    method: &str,
    question: u32,
    target: u32,
    fill: impl FnOnce(any_pointer::Builder<'_>),
) -> Vec<u8> {
    framed(|message| {
        let mut call = message.init_call();
        call.set_question_id(question);
        call.set_interface_id(node::Client::TYPE_ID);
        call.set_method_id(METHODS[method].ordinal);

        let mut promised = call.reborrow().init_target().init_promised_answer();
        promised.set_question_id(target);
        if target == LOGIN {
            let session = METHODS["login"].results.offsets["session"];
            promised
                .init_transform(1)
                .get(0)
                .set_get_pointer_field(session as u16);
        }
        fill(call.init_params().init_content());
    })
}

/// Reads the next response to a call.
pub(super) fn read_outcome(method: &str, socket: &TcpStream) -> io::Result<Outcome> {
    loop {
        // The library would hide whether the socket has ended or timed out.
        socket.peek(&mut [0])?;
        let message = capnp::serialize::read_message(socket, ReaderOptions::new());
        let message = message.map_err(io::Error::other)?;

        let root: message::Reader<'_> = message.get_root().unwrap();
        let message::Return(response) = root.which().unwrap() else {
            return Ok(Outcome::Closed);
        };
        let response = response.unwrap();
        if response.get_answer_id() > LOGIN {
            return Ok(outcome(method, response).unwrap());
        }
    }
}

fn outcome(method: &str, response: return_::Reader<'_>) -> capnp::Result<Outcome> {
    let return_::Results(results) = response.which()? else {
        return Ok(Outcome::Invalid("an exception".into()));
    };
    let Some(offset) = METHODS[method].results.offsets.get("error") else {
        return Ok(Outcome::Answered);
    };

    let results: Untyped<PointerReader<'_>> = results?.get_content().get_as()?;
    let pointer = results.0.get_struct(None)?.get_pointer_field(*offset);
    let code = any_pointer::Reader::new(pointer)
        .get_as::<error::Reader<'_>>()?
        .get_code()?;
    Ok(match code {
        ErrorCode::Ok => Outcome::Answered,
        ErrorCode::Invalid | ErrorCode::UnknownTopic => Outcome::Invalid(format!("{code:?}")),
        _ => Outcome::Refused(format!("{code:?}")),
    })
}
