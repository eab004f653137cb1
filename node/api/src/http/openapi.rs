//! The OpenAPI 3.1 document, made from the route table and the types of the handlers.

use super::bodies::{RequestBody, ResponseBody, openapi_content};
use super::call::HttpCall;
use super::idempotency::IDEMPOTENCY_KEY;
use super::query::ALLOW_EMPTY_VALUE;
use super::reply::{Failure, HandlerResult, JSON_CONTENT_TYPE};
use narad_core::access::{Operation, RequiredPermission};
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Value, json};

/// One route's entry in the OpenAPI document.
pub(super) struct RouteEntry {
    pub(super) method: &'static str,
    pub(super) path: &'static str,
    pub(super) summary: &'static str,
    pub(super) is_produce: bool,
    pub(super) describe: fn(&mut SchemaGenerator) -> Value,
}

pub(super) fn operation<Q: JsonSchema, B: RequestBody, R: ResponseBody>(
    schemas: &mut SchemaGenerator,
    _handler: impl AsyncFn(&HttpCall<'_>, Q, B) -> HandlerResult<R>,
) -> Value {
    let body = B::MAX_BYTES.map(|max_bytes| request_body(max_bytes, B::content(schemas)));
    assemble(
        Q::json_schema(schemas).to_value(),
        body,
        R::responses(schemas),
    )
}

fn timeout_header() -> Value {
    json!({
        "name": "Narad-Timeout-Ms",
        "in": "header",
        "required": false,
        "description": "How long the caller waits. An overloaded node refuses the call before then.",
        "schema": { "type": "integer", "minimum": 1, "maximum": u32::MAX },
    })
}

fn idempotency_header() -> Value {
    json!({
        "name": IDEMPOTENCY_KEY,
        "in": "header",
        "required": false,
        "description": "The same as `dedup_id`, bare or in quotes. It is refused for several records.",
        "schema": { "type": "string", "minLength": 1 },
    })
}

fn request_body(max_bytes: usize, content: Value) -> Value {
    let description = format!("At most {max_bytes} bytes");
    json!({ "required": true, "description": description, "content": content })
}

/// Builds an OpenAPI operation from the schemas of its query, body and responses.
fn assemble(query: Value, body: Option<Value>, responses: Vec<(u16, Value)>) -> Value {
    let parameters = query["properties"]
        .as_object()
        .into_iter()
        .flatten()
        .map(|(name, schema)| {
            let is_required = query["required"]
                .as_array()
                .is_some_and(|names| names.contains(&json!(name)));
            let mut schema = schema.clone();
            // Remove `null` from an optional parameter's type: a query string can only omit the
            // parameter.
            if let Some(kind) = schema["type"].get(0).cloned() {
                schema["type"] = kind;
            }

            let mut parameter = json!({ "name": name, "in": "query", "required": is_required });
            let keywords = schema.as_object_mut();
            if let Some(mark) = keywords.and_then(|all| all.remove(ALLOW_EMPTY_VALUE)) {
                parameter[ALLOW_EMPTY_VALUE] = mark;
            }
            parameter["schema"] = schema;
            parameter
        });

    let mut operation = json!({ "parameters": parameters.collect::<Value>() });
    if let Some(body) = body {
        operation["requestBody"] = body;
    }

    for (status, content) in responses {
        let reason = hyper::StatusCode::from_u16(status)
            .ok()
            .and_then(|status| status.canonical_reason());
        operation["responses"][status.to_string()] =
            json!({ "description": reason, "content": content });
    }

    operation
}

pub(super) fn build_document(routes: impl Iterator<Item = RouteEntry>) -> Value {
    let mut schemas = SchemaSettings::draft2020_12()
        .with(|settings| settings.definitions_path = "/components/schemas".into())
        .into_generator();

    let mut paths = json!({});
    for route in routes {
        let mut operation = (route.describe)(&mut schemas);
        let method = route.method.to_lowercase();
        let words: Vec<_> = route
            .path
            .split(|c: char| !c.is_alphanumeric())
            .filter(|word| !["", "v1"].contains(word))
            .collect();
        operation["operationId"] = json!(format!("{method}_{}", words.join("_")));
        operation["summary"] = json!(route.summary);
        let error_content = openapi_content::<Failure>(JSON_CONTENT_TYPE, &mut schemas);
        operation["responses"]["default"] =
            json!({ "description": "An error", "content": error_content });

        // An empty list tells OpenAPI that the route needs no login.
        let route_name = format!("{} {}", route.method, route.path);
        if Operation::WAYS.iter().any(|(name, operation)| {
            *name == route_name && operation.need() == RequiredPermission::Nothing
        }) {
            operation["security"] = json!([]);
        }

        if route.is_produce
            && let Some(parameters) = operation["parameters"].as_array_mut()
        {
            parameters.extend([timeout_header(), idempotency_header()]);
        }

        let path_parameters = route
            .path
            .split('/')
            .filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
        let describe_parameter = |name| {
            json!({
                "name": name,
                "in": "path",
                "required": true,
                "schema": { "type": "string" },
            })
        };
        paths[route.path]["parameters"] = path_parameters.map(describe_parameter).collect();
        paths[route.path][method] = operation;
    }

    let mut document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Narad",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "The schema of an application/x-ndjson body is that of each line. \
                A parameter or field that is not listed is refused, unless its name begins with `_`.",
        },
        "paths": paths,
        "security": [{}, { "basic": [] }, { "bearer": [] }, { "certificate": [] }],
        "components": {
            "schemas": schemas.take_definitions(true),
            "securitySchemes": {
                "basic": { "type": "http", "scheme": "basic" },
                "bearer": { "type": "http", "scheme": "bearer" },
                "certificate": { "type": "mutualTLS" },
            },
        },
    });

    join_description_lines(&mut document);
    document
}

/// Descriptions come from comments, whose line breaks within a paragraph mean nothing.
fn join_description_lines(value: &mut Value) {
    if let Some(Value::String(description)) = value.get_mut("description") {
        let paragraphs = description.split("\n\n");
        let joined: Vec<_> = paragraphs.map(|text| text.replace('\n', " ")).collect();
        *description = joined.join("\n\n");
    }

    match value {
        Value::Object(fields) => fields.values_mut().for_each(join_description_lines),
        Value::Array(items) => items.iter_mut().for_each(join_description_lines),
        _ => {}
    }
}
