//! The kinds of request and response bodies. Each reads or writes itself and describes itself for OpenAPI.

use super::fields::{self, Reader};
use super::limits;
use super::line::OUTPUT_FIELDS;
use super::options::{AcceptedNames, AllOptionsFn};
use super::reply::{HandlerResult, JSON, Problem, Reply, empty, json, reply};
use hyper::body::Bytes;
use narad_wire::limits::BATCH_MAX_RECORDS;
use schemars::{JsonSchema, SchemaGenerator};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::marker::PhantomData;

const LINES: &str = "application/x-ndjson";

pub(super) trait Input: Sized {
    /// The size limit of the request body; `None` if the route takes no body.
    const MAX_BYTES: Option<usize>;
    /// The field names that this JSON body accepts.
    fn names(elsewhere: AllOptionsFn) -> AcceptedNames {
        AcceptedNames::of(&Value::Null, &[], elsewhere)
    }
    fn read(body: Bytes, names: &'static AcceptedNames) -> HandlerResult<Self>;
    /// Describes this request body as an OpenAPI `content` object.
    fn content(schemas: &mut SchemaGenerator) -> Value;
}

pub(super) trait Output {
    fn into_reply(self) -> Reply;
    /// Lists each HTTP status of this response with its OpenAPI `content` object.
    fn responses(schemas: &mut SchemaGenerator) -> Vec<(u16, Value)>;
}

pub(super) fn content<T: JsonSchema>(media: &str, schemas: &mut SchemaGenerator) -> Value {
    json!({ media: { "schema": schemas.subschema_for::<T>() } })
}

/// The query string of a route without parameters.
#[derive(Deserialize, JsonSchema)]
pub(super) struct NoQuery {}

impl Input for () {
    const MAX_BYTES: Option<usize> = None;

    fn read(_: Bytes, _: &AcceptedNames) -> HandlerResult<Self> {
        Ok(())
    }

    fn content(_: &mut SchemaGenerator) -> Value {
        Value::Null
    }
}

impl Input for Bytes {
    const MAX_BYTES: Option<usize> = Some(narad_core::defaults::RECORD_MAX_BYTES as usize);

    fn read(body: Bytes, _: &AcceptedNames) -> HandlerResult<Self> {
        Ok(body)
    }

    fn content(_: &mut SchemaGenerator) -> Value {
        json!({ "application/octet-stream": { "schema": { "type": "string", "format": "binary" } } })
    }
}

pub(super) struct Json<T, const STATUS: u16 = 200>(pub(super) T);

impl<T: DeserializeOwned + JsonSchema> Input for Json<T> {
    const MAX_BYTES: Option<usize> = Some(limits::JSON_MAX_BYTES);

    fn names(elsewhere: AllOptionsFn) -> AcceptedNames {
        AcceptedNames::of(schemars::schema_for!(T).as_value(), &[], elsewhere)
    }

    fn read(body: Bytes, names: &'static AcceptedNames) -> HandlerResult<Self> {
        let object = fields::text(&body).and_then(|text| Reader::new(names).parse_object(text));
        Ok(Self(object.map_err(|why| why.with_location("the body"))?))
    }

    fn content(schemas: &mut SchemaGenerator) -> Value {
        content::<T>(JSON, schemas)
    }
}

impl<T: Serialize + JsonSchema, const STATUS: u16> Output for Json<T, STATUS> {
    fn into_reply(self) -> Reply {
        json(STATUS, &self.0)
    }

    fn responses(schemas: &mut SchemaGenerator) -> Vec<(u16, Value)> {
        vec![(STATUS, content::<T>(JSON, schemas))]
    }
}

/// A response body with one JSON `T` per line. It holds the bytes, so that lines can borrow from records.
pub(super) struct Lines<T, const STATUS: u16 = 200>(Bytes, PhantomData<T>);

impl<T, const STATUS: u16> Lines<T, STATUS> {
    pub(super) fn write(lines: impl IntoIterator<Item = impl Serialize>) -> Self {
        let mut body = Vec::new();
        for line in lines {
            serde_json::to_writer(&mut body, &line).expect("a view is JSON");
            body.push(b'\n');
        }
        Self(body.into(), PhantomData)
    }
}

/// A request body with many JSON `T`, as lines or as an array. It owns the bytes, so that parsed items can borrow
/// them.
pub(super) struct Batch<T>(Bytes, &'static AcceptedNames, PhantomData<T>);

impl<T> Batch<T> {
    /// A copy of the batch with invalid text in its nack reasons [repaired](super::text_repair).
    pub(super) fn with_repaired_text(&self) -> Option<Self> {
        Some(Self(
            super::text_repair::repair_text(&self.0)?.into(),
            self.1,
            PhantomData,
        ))
    }

    pub(super) fn parse<'a, L: Deserialize<'a>>(&'a self) -> HandlerResult<Vec<L>> {
        let text = fields::text(&self.0).map_err(|why| why.with_location("the body"))?;
        let lines = Reader::new(self.1).parse_objects(text, BATCH_MAX_RECORDS)?;
        if lines.len() > BATCH_MAX_RECORDS {
            return Err(Problem::new(
                413,
                "tooLarge",
                format!("more than {BATCH_MAX_RECORDS} lines"),
                "send less at once",
            ));
        }
        Ok(lines)
    }
}

impl<T: JsonSchema> Input for Batch<T> {
    const MAX_BYTES: Option<usize> = Some(limits::LINES_MAX_BYTES);

    fn names(elsewhere: AllOptionsFn) -> AcceptedNames {
        AcceptedNames::of(
            schemars::schema_for!(T).as_value(),
            OUTPUT_FIELDS,
            elsewhere,
        )
    }

    fn read(body: Bytes, names: &'static AcceptedNames) -> HandlerResult<Self> {
        Ok(Self(body, names, PhantomData))
    }

    fn content(schemas: &mut SchemaGenerator) -> Value {
        let mut both = content::<T>(LINES, schemas);
        both[JSON] = content::<Vec<T>>(JSON, schemas)[JSON].take();
        both
    }
}

impl<T: JsonSchema, const STATUS: u16> Output for Lines<T, STATUS> {
    fn into_reply(self) -> Reply {
        reply(STATUS, LINES, self.0)
    }

    fn responses(schemas: &mut SchemaGenerator) -> Vec<(u16, Value)> {
        vec![(STATUS, content::<T>(LINES, schemas))]
    }
}

pub(super) struct Empty<const STATUS: u16 = 204>;

impl<const STATUS: u16> Output for Empty<STATUS> {
    fn into_reply(self) -> Reply {
        empty(STATUS)
    }

    fn responses(_: &mut SchemaGenerator) -> Vec<(u16, Value)> {
        vec![(STATUS, json!({}))]
    }
}

/// The response of a route that has two kinds of success.
impl<A: Output, B: Output> Output for futures::future::Either<A, B> {
    fn into_reply(self) -> Reply {
        match self {
            Self::Left(one) => one.into_reply(),
            Self::Right(other) => other.into_reply(),
        }
    }

    fn responses(schemas: &mut SchemaGenerator) -> Vec<(u16, Value)> {
        [A::responses(schemas), B::responses(schemas)].concat()
    }
}

/// A response that is not JSON.
impl Output for Reply {
    fn into_reply(self) -> Reply {
        self
    }

    fn responses(schemas: &mut SchemaGenerator) -> Vec<(u16, Value)> {
        vec![(200, content::<String>("*/*", schemas))]
    }
}
