//! The kinds of request and response bodies. Each reads or writes itself and describes itself for
//! OpenAPI.

use super::limits;
use super::reply::{
    HandlerResult, JSON_CONTENT_TYPE, Problem, Reply, empty_response, json_response,
    response_with_body,
};
use hyper::body::Bytes;
use hyper::header::RETRY_AFTER;
use narad_text::json::fields::{self, CheckedJsonParser};
use narad_text::json::line::{LISTED_JOB_FIELDS, NewRecord, PRINTED_RECORD_FIELDS};
use narad_text::json::options::{AcceptedFieldNames, ListKnownOptionsFn};
use narad_wire::limits::BATCH_MAX_RECORDS;
use schemars::{JsonSchema, SchemaGenerator};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::marker::PhantomData;

const LINES: &str = "application/x-ndjson";

pub(super) trait RequestBody: Sized {
    /// The size limit of the request body; `None` if the route takes no body.
    const MAX_BYTES: Option<usize>;
    /// The field names that this JSON body accepts.
    fn names(elsewhere: ListKnownOptionsFn) -> AcceptedFieldNames {
        AcceptedFieldNames::from_json_schema(&Value::Null, &[], elsewhere)
    }
    fn read(body: Bytes, names: &'static AcceptedFieldNames) -> HandlerResult<Self>;
    /// Describes this request body as an OpenAPI `content` object.
    fn content(schemas: &mut SchemaGenerator) -> Value;
}

pub(super) trait ResponseBody {
    fn into_reply(self) -> Reply;
    /// Lists each HTTP status of this response with its OpenAPI `content` object.
    fn responses(schemas: &mut SchemaGenerator) -> Vec<(u16, Value)>;
}

pub(super) fn openapi_content<T: JsonSchema>(media: &str, schemas: &mut SchemaGenerator) -> Value {
    content_with_schema(media, schemas.subschema_for::<T>())
}

fn content_with_schema(media: &str, schema: schemars::Schema) -> Value {
    json!({ media: { "schema": schema } })
}

/// The query string of a route without parameters.
#[derive(Deserialize, JsonSchema)]
pub(super) struct NoQuery {}

impl RequestBody for () {
    const MAX_BYTES: Option<usize> = None;

    fn read(_: Bytes, _: &AcceptedFieldNames) -> HandlerResult<Self> {
        Ok(())
    }

    fn content(_: &mut SchemaGenerator) -> Value {
        Value::Null
    }
}

impl RequestBody for Bytes {
    const MAX_BYTES: Option<usize> = Some(narad_core::defaults::RECORD_MAX_BYTES as usize);

    fn read(body: Bytes, _: &AcceptedFieldNames) -> HandlerResult<Self> {
        Ok(body)
    }

    fn content(_: &mut SchemaGenerator) -> Value {
        json!({ "application/octet-stream": { "schema": { "type": "string", "format": "binary" } } })
    }
}

pub(super) struct Json<T, const STATUS: u16 = 200>(pub(super) T);

impl<T: DeserializeOwned + JsonSchema> RequestBody for Json<T> {
    const MAX_BYTES: Option<usize> = Some(limits::JSON_BODY_MAX_BYTES);

    fn names(elsewhere: ListKnownOptionsFn) -> AcceptedFieldNames {
        AcceptedFieldNames::from_json_schema(schemars::schema_for!(T).as_value(), &[], elsewhere)
    }

    fn read(body: Bytes, names: &'static AcceptedFieldNames) -> HandlerResult<Self> {
        let object = fields::body_as_utf8(&body)
            .and_then(|text| CheckedJsonParser::new(names).parse_object(text));
        Ok(Self(object.map_err(|why| why.with_location("the body"))?))
    }

    fn content(schemas: &mut SchemaGenerator) -> Value {
        openapi_content::<T>(JSON_CONTENT_TYPE, schemas)
    }
}

impl<T: Serialize + JsonSchema, const STATUS: u16> ResponseBody for Json<T, STATUS> {
    fn into_reply(self) -> Reply {
        let mut reply = json_response(STATUS, &self.0);
        if STATUS == 503 {
            reply.headers_mut().insert(RETRY_AFTER, 1.into());
        }
        reply
    }

    fn responses(schemas: &mut SchemaGenerator) -> Vec<(u16, Value)> {
        vec![(STATUS, openapi_content::<T>(JSON_CONTENT_TYPE, schemas))]
    }
}

/// A response body with one JSON `T` per line. It holds the bytes, so that lines can borrow from
/// records.
pub(super) struct JsonLinesResponse<T, const STATUS: u16 = 200>(Bytes, PhantomData<T>);

impl<T, const STATUS: u16> JsonLinesResponse<T, STATUS> {
    pub(super) fn serialize_items(lines: impl IntoIterator<Item = impl Serialize>) -> Self {
        let mut body = Vec::new();
        for line in lines {
            serde_json::to_writer(&mut body, &line).expect("a view is JSON");
            body.push(b'\n');
        }
        Self(body.into(), PhantomData)
    }
}

/// A request body with many JSON `T`, as lines or as an array. It owns the bytes, so that parsed
/// items can borrow them.
pub(super) struct BatchRequestBody<T>(Bytes, &'static AcceptedFieldNames, PhantomData<T>);

impl<T> BatchRequestBody<T> {
    /// A copy of the batch with invalid text in its nack reasons [repaired](super::text_repair).
    pub(super) fn with_repaired_text(&self) -> Option<Self> {
        Some(Self(
            super::text_repair::replace_invalid_characters(&self.0)?.into(),
            self.1,
            PhantomData,
        ))
    }

    pub(super) fn parse_items<'a, L: Deserialize<'a>>(&'a self) -> HandlerResult<Vec<L>> {
        let text = fields::body_as_utf8(&self.0).map_err(|why| why.with_location("the body"))?;
        let mut parser = CheckedJsonParser::new(self.1);
        let lines = parser.parse_objects(text, BATCH_MAX_RECORDS)?;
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

/// One of the objects of a batch.
pub(super) trait BatchItem: JsonSchema {
    /// The lists of fields that it may have besides its own, if it is a record that was read.
    const PRINTED_FIELDS: &[&[&str]];
}

impl BatchItem for NewRecord<'_> {
    const PRINTED_FIELDS: &'static [&'static [&'static str]] =
        &[PRINTED_RECORD_FIELDS, LISTED_JOB_FIELDS];
}

impl<T: BatchItem> RequestBody for BatchRequestBody<T> {
    const MAX_BYTES: Option<usize> = Some(limits::BATCH_BODY_MAX_BYTES);

    fn names(elsewhere: ListKnownOptionsFn) -> AcceptedFieldNames {
        AcceptedFieldNames::from_json_schema(
            schemars::schema_for!(T).as_value(),
            T::PRINTED_FIELDS,
            elsewhere,
        )
    }

    fn read(body: Bytes, names: &'static AcceptedFieldNames) -> HandlerResult<Self> {
        Ok(Self(body, names, PhantomData))
    }

    fn content(schemas: &mut SchemaGenerator) -> Value {
        let mut both = openapi_content::<T>(LINES, schemas);
        both[JSON_CONTENT_TYPE] =
            openapi_content::<Vec<T>>(JSON_CONTENT_TYPE, schemas)[JSON_CONTENT_TYPE].take();
        both
    }
}

impl<T: JsonSchema, const STATUS: u16> ResponseBody for JsonLinesResponse<T, STATUS> {
    fn into_reply(self) -> Reply {
        response_with_body(STATUS, LINES, self.0)
    }

    fn responses(schemas: &mut SchemaGenerator) -> Vec<(u16, Value)> {
        vec![(STATUS, openapi_content::<T>(LINES, schemas))]
    }
}

pub(super) struct EmptyResponse<const STATUS: u16 = 204>;

impl<const STATUS: u16> ResponseBody for EmptyResponse<STATUS> {
    fn into_reply(self) -> Reply {
        empty_response(STATUS)
    }

    fn responses(_: &mut SchemaGenerator) -> Vec<(u16, Value)> {
        vec![(STATUS, json!({}))]
    }
}

/// The response of a route that has two kinds of success.
impl<A: ResponseBody, B: ResponseBody> ResponseBody for futures::future::Either<A, B> {
    fn into_reply(self) -> Reply {
        match self {
            Self::Left(left) => left.into_reply(),
            Self::Right(other) => other.into_reply(),
        }
    }

    fn responses(schemas: &mut SchemaGenerator) -> Vec<(u16, Value)> {
        [A::responses(schemas), B::responses(schemas)].concat()
    }
}

/// A response that is not JSON.
impl ResponseBody for Reply {
    fn into_reply(self) -> Reply {
        self
    }

    fn responses(schemas: &mut SchemaGenerator) -> Vec<(u16, Value)> {
        vec![(200, openapi_content::<String>("*/*", schemas))]
    }
}
