//! The parameters of a call, whichever protocol has brought them.

use crate::error::{Error, Kind, Result};
use crate::limits::BATCH_MAX;
use crate::text::{is_name, shown, whole_number};
use crate::tree::{Field, Value};
use std::ops::RangeInclusive;

/// The name of a list or map in JSON, and that of its items in the Query protocol.
pub type Names = [&'static str; 2];

/// The fields of a request, or of a part of one.
#[derive(Clone, Copy, Debug)]
pub struct Params<'a> {
    pub(crate) fields: &'a [Field<'a>],
    pub(crate) is_form: bool,
}

fn wrong_type(name: &str, wanted: &str) -> Error {
    Kind::InvalidParameterValue.says(format!("The parameter {name} must be {wanted}."))
}

fn as_text<'a>(value: &'a Value<'a>, name: &str) -> Result<&'a str> {
    match value {
        Value::Text(text) => Ok(text),
        Value::Null | Value::List(_) | Value::Fields(_) => Err(wrong_type(name, "text")),
    }
}

#[allow(
    clippy::missing_errors_doc,
    reason = "each fails for a parameter of another type"
)]
impl<'a> Params<'a> {
    fn get(self, names: &[&str]) -> Option<&'a Value<'a>> {
        let field = self
            .fields
            .iter()
            .find(|field| names.contains(&&*field.name))?;
        field.is_read.set(true);
        Some(&field.value)
    }

    fn inside(self, value: &'a Value<'a>, name: &str) -> Result<Self> {
        match value {
            Value::Fields(fields) => Ok(Self { fields, ..self }),
            Value::Null | Value::List(_) | Value::Text(_) => Err(wrong_type(name, "a structure")),
        }
    }

    /// A text that may be absent.
    pub fn text(self, name: &str) -> Result<Option<&'a str>> {
        self.get(&[name])
            .map(|value| as_text(value, name))
            .transpose()
    }

    /// A text that is neither absent nor empty.
    pub fn required(self, name: &str) -> Result<&'a str> {
        let given = self.text(name)?.filter(|text| !text.is_empty());
        given.ok_or_else(|| Error::missing(name))
    }

    /// A whole number within a range.
    pub fn number(self, name: &str, range: RangeInclusive<u32>) -> Result<Option<u32>> {
        let read = |text| whole_number(text, &range).map_err(|why| Error::invalid(name, text, why));
        self.text(name)?.map(read).transpose()
    }

    /// An absent list is empty. A form may give one item without a number, or an empty text for
    /// none.
    pub(crate) fn list(self, names: Names) -> &'a [Value<'a>] {
        match self.get(&names) {
            None => &[],
            Some(Value::List(items)) => items,
            Some(Value::Text(text)) if text.is_empty() => &[],
            Some(Value::Fields(fields)) if fields.is_empty() => &[],
            Some(item) => std::slice::from_ref(item),
        }
    }

    /// A list of texts.
    pub fn texts(self, names: Names) -> Result<Vec<&'a str>> {
        self.list(names)
            .iter()
            .map(|item| as_text(item, names[0]))
            .collect()
    }

    /// The entries of a map. In a form, each has the fields `key` and `Value`.
    fn map(self, names: Names, key: &str) -> Result<Vec<(&'a str, Option<&'a Value<'a>>)>> {
        if let (Some(Value::Fields(fields)), false) = (self.get(&names), self.is_form) {
            fields.iter().for_each(|field| field.is_read.set(true));
            return Ok(fields
                .iter()
                .map(|field| (&*field.name, Some(&field.value)))
                .collect());
        }
        let entry = |item| {
            let entry = self.inside(item, names[0])?;
            Ok((entry.required(key)?, entry.get(&["Value"])))
        };
        self.list(names).iter().map(entry).collect()
    }

    /// A map of texts. `key` is what a form calls their names.
    pub fn text_map(self, names: Names, key: &str) -> Result<Vec<(&'a str, &'a str)>> {
        let entries = self.map(names, key)?.into_iter();
        entries
            .map(|(name, value)| {
                Ok((
                    name,
                    value.map_or(Ok(""), |value| as_text(value, shown(name)))?,
                ))
            })
            .collect()
    }

    pub(crate) fn struct_map(self, names: Names) -> Result<Vec<(&'a str, Self)>> {
        let entries = self.map(names, "Name")?.into_iter();
        entries
            .map(|(name, value)| {
                Ok((
                    name,
                    self.inside(value.ok_or_else(|| Error::missing("Value"))?, shown(name))?,
                ))
            })
            .collect()
    }

    /// The entries of a batch, with their ids. `item` is what a form calls each.
    pub fn entries(self, item: &'static str) -> Result<Vec<(&'a str, Self)>> {
        let items = self.list(["Entries", item]);
        let mut entries = Vec::new();
        if items.is_empty() {
            return Err(Kind::EmptyBatchRequest.says(format!("A batch needs at least one {item}.")));
        } else if items.len() > BATCH_MAX {
            let message = format!(
                "A batch has at most {BATCH_MAX} entries, not {}.",
                items.len()
            );
            return Err(Kind::TooManyEntriesInBatchRequest.says(message));
        }

        for value in items {
            let entry = self.inside(value, item)?;
            let id = entry.text("Id")?.unwrap_or_default();
            if !is_name(id) {
                let message = "An entry's Id has 1 to 80 letters, digits, hyphens and underscores.";
                return Err(Kind::InvalidBatchEntryId.says(message));
            } else if entries.iter().any(|(other, _)| *other == id) {
                return Err(
                    Kind::BatchEntryIdsNotDistinct.says(format!("Two entries have the Id {id}."))
                );
            }
            entries.push((id, entry));
        }
        Ok(entries)
    }
}
