//! Reads a route's parameters by their JSON Schema: from the query, and from the body if the route
//! takes no other.

use super::bodies::RequestBody;
use super::go_leniency::is_ignored_by_go_narad;
use super::limits::{JSON_BODY_MAX_BYTES, KEY_BODY_MAX_BYTES, QUERY_PARAMETERS_MAX};
use super::reply::{HandlerResult, Problem};
use super::text_repair::replace_invalid_characters;
use narad_core::defaults::VISIBILITY_MAX_MS;
use narad_text::json::fields::{self, skip_whitespace_and_bom};
use narad_text::json::input_error::{InputError, quote_truncated};
use narad_text::json::line::PRINTED_RECORD_FIELDS;
use narad_text::json::options::{AcceptedFieldNames, ListKnownOptionsFn, is_private_name};
use narad_text::json::scalar::json_to_unquoted_text;
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use std::borrow::Cow;
use std::cell::RefCell;
use std::time::Duration;

/// The query parameters and body fields that a route accepts.
pub(super) struct RouteInputs {
    pub(super) query: AcceptedFieldNames,
    pub(super) body: AcceptedFieldNames,
    /// The size limit of the body; `None` if the route takes only parameters.
    pub(super) body_max_bytes: Option<usize>,
    parameters: Vec<Parameter>,
}

struct Parameter {
    name: String,
    /// Whether the parameter is a repeatable string.
    is_list: bool,
    /// Whether the parameter is an `Option`, so that its absence differs from every value.
    optional: bool,
    /// Whether an empty value says "none", as a loop's first `page_token` does.
    may_be_empty: bool,
}

/// The keyword that marks a parameter's schema if its value may be empty, as OpenAPI spells it.
pub(super) const ALLOW_EMPTY_VALUE: &str = "allowEmptyValue";

/// Sets that mark, as in `#[schemars(transform = may_be_empty)]`.
pub(super) fn may_be_empty(schema: &mut schemars::Schema) {
    schema.insert(ALLOW_EMPTY_VALUE.into(), true.into());
}

/// The names and values of a query or form. A name without `=` has no value.
pub(super) fn decode_url_pairs(
    text: &str,
) -> impl Iterator<Item = (Cow<'_, str>, Option<Vec<u8>>)> {
    let decode = |text: &str| match text.bytes().any(|byte| matches!(byte, b'%' | b'+')) {
        true => percent_encoding::percent_decode_str(&text.replace('+', " ")).collect(),
        false => text.as_bytes().to_vec(),
    };
    text.split('&')
        .filter(|pair| !pair.is_empty())
        .map(move |pair| {
            let (name, value) = pair.split_once('=').unzip();
            let name = match name.unwrap_or(pair) {
                name if name.contains(['%', '+']) => {
                    String::from_utf8_lossy(&decode(name)).into_owned().into()
                }
                name => name.into(),
            };
            (name, value.map(decode))
        })
}

/// A time as in `500ms` or `1m30s`; absent or empty is 0.
pub(super) fn parse_duration_ms(name: &str, text: Option<&str>) -> HandlerResult<u32> {
    let Some(text) = text.filter(|text| !text.is_empty()) else {
        return Ok(0);
    };
    // Cache the last result: a worker sends the same wait with every call, and the parser tries
    // many notations.
    thread_local!(static LAST: RefCell<(String, u32)> = RefCell::default());
    if let Some(ms) = LAST.with_borrow(|(last, ms)| (last == text).then_some(*ms)) {
        return Ok(ms);
    }
    let ms = narad_text::units::parse_duration_requiring_unit(text).map_err(|why| {
        Problem::bad_request(
            format!("{name}: {why}"),
            "write a time as in 500ms, 10s or 1m30s",
        )
    })?;
    let ms = ms.try_into().unwrap_or(u32::MAX);
    LAST.set((text.into(), ms));
    Ok(ms)
}

/// The length of a lease or of a nack's delay. The API's own refusal would quote the field of the
/// RPC schema.
pub(super) fn parse_lease_ms(name: &str, text: Option<&str>) -> HandlerResult<u32> {
    let ms = parse_duration_ms(name, text)?;
    if u64::from(ms) <= VISIBILITY_MAX_MS {
        return Ok(ms);
    }
    let most = humantime::format_duration(Duration::from_millis(VISIBILITY_MAX_MS));
    Err(Problem::bad_request(
        format!(
            "{name}={} is too long",
            quote_truncated(text.unwrap_or_default())
        ),
        format!("{most} is the most"),
    ))
}

impl Parameter {
    fn new(name: &str, schema: &Value) -> Self {
        Self {
            name: name.to_owned(),
            is_list: schema["type"] == "array",
            optional: schema["type"].is_array(),
            may_be_empty: schema[ALLOW_EMPTY_VALUE] == true,
        }
    }

    fn read(
        &self,
        text: Option<&str>,
        names: &AcceptedFieldNames,
        has_go_ways: bool,
    ) -> Result<Value, InputError> {
        // Some libraries write an unset parameter without `=`.
        let text = text
            .or(self.optional.then_some(""))
            .filter(|text| !text.is_empty() || self.may_be_empty || has_go_ways)
            .ok_or_else(|| InputError::empty_value(&self.name))?;

        match names.find_scalar_field(&self.name) {
            Some(_) if text.is_empty() && self.optional => Ok(Value::Null),
            Some(scalar) => scalar.parse_text(text),
            None if self.is_list => Ok(Value::Array(vec![text.into()])),
            None => Ok(text.into()),
        }
    }
}

impl RouteInputs {
    pub(super) fn from_handler_types<Q: JsonSchema, B: RequestBody>(
        elsewhere: ListKnownOptionsFn,
    ) -> Self {
        let schema = schemars::schema_for!(Q).to_value();
        Self::new(&schema, B::names(elsewhere), B::MAX_BYTES, elsewhere)
    }

    fn new(
        schema: &Value,
        mut body: AcceptedFieldNames,
        body_max_bytes: Option<usize>,
        elsewhere: ListKnownOptionsFn,
    ) -> Self {
        let mut query = AcceptedFieldNames::from_json_schema(schema, &[], elsewhere);
        query.add_misplaced_field_hints(&body, "the body");
        body.add_misplaced_field_hints(&query, "the query, where it counts for the whole request");
        let properties = schema["properties"].as_object().into_iter().flatten();
        Self {
            query,
            body,
            body_max_bytes,
            parameters: properties
                .map(|(name, schema)| Parameter::new(name, schema))
                .collect(),
        }
    }

    /// Whether the route gives leases back, with a reason.
    fn accepts_nack_reason(&self) -> bool {
        self.query.accepts("reason")
    }

    /// The size limit of a body of parameters, if one of them may be long. A reason may be a whole
    /// traceback, a worker may carry hundreds of acks, and a key may be as long as a record.
    pub(super) fn long_parameters_max_bytes(&self) -> Option<usize> {
        if self.accepts_nack_reason() || self.query.accepts("acks") {
            return Some(JSON_BODY_MAX_BYTES);
        }
        self.query
            .accepts("key_encoding")
            .then_some(KEY_BODY_MAX_BYTES)
    }

    /// Collects the parameters from the query and `body`, which is empty if the route has a body
    /// type of its own.
    pub(super) fn gather_parameters(
        &self,
        query: &str,
        body: &[u8],
        has_go_ways: bool,
    ) -> Result<Value, InputError> {
        let mut parameters = self
            .gather(decode_url_pairs(query), has_go_ways)
            .map_err(|why| why.with_location("the query"))?;

        if !body.is_empty() {
            // A nack's reason may hold any bytes, so its body gets a second try after a repair.
            let body_parameters = self
                .parse_body_parameters(body, has_go_ways)
                .or_else(|why| {
                    let repaired_body = self
                        .accepts_nack_reason()
                        .then(|| replace_invalid_characters(body))
                        .flatten();
                    repaired_body.map_or(Err(why), |text| {
                        self.parse_body_parameters(text.as_bytes(), has_go_ways)
                    })
                });
            for (name, value) in body_parameters.map_err(|why| why.with_location("the body"))? {
                if *parameters.entry(&name).or_insert(value.clone()) != value {
                    let message = format!("the query and the body differ in {name}");
                    return Err(InputError::new(message, "send it once"));
                }
            }
        }

        Ok(parameters.into())
    }

    /// Gives the gathered parameters the type that the route's handler takes.
    pub(super) fn parse_parameters<Q: DeserializeOwned>(
        &self,
        all: Value,
    ) -> Result<Q, InputError> {
        serde_json::from_value(all).map_err(|why| self.wrong_parameters(&why))
    }

    fn wrong_parameters(&self, why: &serde_json::Error) -> InputError {
        let hint = format!("the parameters are {}", self.query.comma_separated());
        InputError::new(why.to_string(), hint).with_location("the query")
    }

    /// Parses parameters from a form or JSON body, where clients often send them instead of in the
    /// query.
    fn parse_body_parameters(
        &self,
        body: &[u8],
        has_go_ways: bool,
    ) -> Result<Map<String, Value>, InputError> {
        let text = skip_whitespace_and_bom(fields::body_as_utf8(body)?).trim_end();
        if text.starts_with("--") && text.contains('\n') {
            return Err(InputError::new(
                "a multipart form is not taken",
                "put the parameters into the query",
            ));
        }

        if !text.starts_with(['{', '[']) || text == "[]" {
            return self.gather(decode_url_pairs(text), has_go_ways);
        }

        let Ok(Members(members)) = serde_json::from_str(text) else {
            let hint =
                "put the parameters into the query; acks, nacks and extends take many leases";
            return Err(InputError::new("it is not one JSON object", hint));
        };

        // A client may send back the whole record that it got. Its printed fields are no
        // parameters.
        let takes_lease = self.query.accepts("receipt_handle");
        let parameters = members.into_iter().filter(|(name, value)| {
            let is_printed_field = takes_lease && PRINTED_RECORD_FIELDS.contains(&name.as_str());
            !value.is_null() && (self.query.accepts(name) || !is_printed_field)
        });

        self.gather(
            parameters.map(|(name, value)| {
                (name.into(), Some(json_to_unquoted_text(value).into_bytes()))
            }),
            has_go_ways,
        )
    }

    /// Parses the route's own parameters from `pairs`. Any other name is refused, unless it is
    /// the caller's own or the Go Narad would overlook it.
    fn gather<'a>(
        &self,
        pairs: impl Iterator<Item = (Cow<'a, str>, Option<Vec<u8>>)>,
        has_go_ways: bool,
    ) -> Result<Map<String, Value>, InputError> {
        let mut parameters = Map::new();
        for (count, (name, value)) in (1..).zip(pairs) {
            if count > QUERY_PARAMETERS_MAX {
                return Err(InputError::new(
                    format!("more than {QUERY_PARAMETERS_MAX} parameters"),
                    "send fewer",
                ));
            }

            let text = value.as_deref().map(String::from_utf8_lossy);
            let text = text.as_deref();
            let Some(parameter) = self.parameters.iter().find(|known| known.name == name) else {
                let is_ignored = is_private_name(&name)
                    || (has_go_ways && is_ignored_by_go_narad(&name, text, &self.query));
                if is_ignored {
                    continue;
                }
                return Err(self.query.error_for_unknown_name(&name));
            };

            let value = parameter.read(text, &self.query, has_go_ways)?;
            // Only a list may be given more than once.
            if let (Some(Value::Array(list)), Value::Array(more_items)) =
                (parameters.get_mut(&*name), &value)
            {
                list.extend_from_slice(more_items);
            } else if parameters.insert(name.into(), value).is_some() {
                return Err(InputError::new(
                    format!("{} is given twice", parameter.name),
                    "send it once",
                ));
            }
        }

        Ok(parameters)
    }
}

/// The members of a JSON object. A map would hide a repeated name.
struct Members(Vec<(String, Value)>);

impl<'de> serde::Deserialize<'de> for Members {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> serde::de::Visitor<'de> for Members {
    type Value = Self;

    fn expecting(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        to.write_str("a JSON object")
    }

    fn visit_map<A: serde::de::MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}
