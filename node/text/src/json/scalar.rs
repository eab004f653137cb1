//! Parses numbers and booleans with the same notations in query strings, JSON bodies and JSON
//! lines.

use super::input_error::{InputError, quote_truncated};
use serde_json::Value;
use serde_json::value::RawValue;

/// A parameter or field that is a number or a boolean.
pub struct NumberOrBoolField {
    pub name: String,
    /// The allowed range of a numeric field; `None` for a boolean.
    range: Option<std::ops::RangeInclusive<u64>>,
    /// Whether the field is an `Option`, so that its absence differs from every value.
    optional: bool,
}

impl NumberOrBoolField {
    /// Describes a field from its JSON Schema property; `None` unless it is a number or a boolean.
    pub(super) fn from_schema_property(name: &str, schema: &Value) -> Option<Self> {
        let most = match schema["format"] == "uint32" {
            true => u32::MAX.into(),
            false => u64::MAX,
        };
        let nullable = schema["type"].get(0);
        let range = match nullable.unwrap_or(&schema["type"]).as_str()? {
            "boolean" => None,
            "integer" => Some(schema["minimum"].as_u64().unwrap_or(0)..=most),
            _ => return None,
        };
        Some(Self {
            name: name.to_owned(),
            range,
            optional: nullable.is_some(),
        })
    }

    /// Parses the field's value from text.
    pub fn parse_text(&self, text: &str) -> Result<Value, InputError> {
        let name = &self.name;
        let invalid = |why: &str, hint| {
            InputError::new(format!("{name}={}: {why}", quote_truncated(text)), hint)
        };
        if text.is_empty() {
            return Err(InputError::empty_value(name));
        }

        // A field without a range is a boolean.
        let Some(range) = &self.range else {
            let hint = || format!("write {name}=true or {name}=false");
            let value = crate::user_input::parse_boolean(text).map(Value::from);
            return value.ok_or_else(|| invalid("it is neither true nor false", hint()));
        };

        let hint = || {
            format!(
                "write a whole number from {} to {}",
                range.start(),
                range.end()
            )
        };
        match crate::units::parse_in_unit_of_setting(name, text) {
            Ok(number) if range.contains(&number) => Ok(number.into()),
            Ok(_) => Err(invalid("it is out of range", hint())),
            Err(why) => Err(invalid(&why, hint())),
        }
    }

    pub(super) fn parse_json(&self, json: &RawValue) -> Result<Value, InputError> {
        match serde_json::from_str(json.get()) {
            // Typed clients send null for a switch that is not set.
            Ok(Value::Null) if !self.optional && self.range.is_none() => Ok(false.into()),
            Ok(Value::Null) => Ok(Value::Null),
            Ok(value) => self.parse_text(&json_to_unquoted_text(value)),
            Err(_) => self.parse_text(json.get()),
        }
    }
}

/// Converts a JSON value to text as in a query string, where strings have no quotes.
pub fn json_to_unquoted_text(value: Value) -> String {
    match value {
        Value::String(text) => text,
        other => other.to_string(),
    }
}
