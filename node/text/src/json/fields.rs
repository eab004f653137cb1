//! Parses JSON objects in one pass, and checks each field name against the accepted
//! [`AcceptedFieldNames`].

use super::input_error::InputError;
use super::line::{READ_RECORD_MARKS, SELF_CHECKED_FIELDS};
use super::options::{AcceptedFieldNames, is_private_name};
use narad_wire::text::NotUtf8;
use serde::de::value::{MapAccessDeserializer, StrDeserializer};
use serde::de::{DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use std::borrow::Cow;
use std::marker::PhantomData;

/// Detects a compression format by its magic bytes.
pub fn detect_compression(bytes: &[u8]) -> Option<&'static str> {
    match bytes {
        [0x1f, 0x8b, 8, ..] => Some("gzip"),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Some("zstd"),
        _ => None,
    }
}

/// Decodes a JSON input as UTF-8. The error says if the input is compressed.
pub fn body_as_utf8(bytes: &[u8]) -> Result<&str, InputError> {
    narad_wire::text::utf8(bytes).map_err(|why| match detect_compression(bytes) {
        Some(name) => InputError::new(
            format!("it is compressed with {name}"),
            "send it uncompressed",
        ),
        None => {
            let message = match why {
                NotUtf8 { line: 1 } => "it is not UTF-8".into(),
                why => why.to_string(),
            };
            InputError::new(message, "write JSON in UTF-8, and other bytes in base64")
        }
    })
}

/// Skips white space and byte order marks, which concatenated files have between their JSON
/// objects.
pub fn skip_whitespace_and_bom(text: &str) -> &str {
    text.trim_start_matches([' ', '\t', '\r', '\n', '\u{feff}'])
}

/// Parses the JSON objects of one request or batch, and checks their field names.
pub struct CheckedJsonParser {
    names: &'static AcceptedFieldNames,
    /// The structured error that stopped parsing, kept here because serde's own error carries only
    /// a string.
    refusal: Option<InputError>,
    /// The field whose value could not be read.
    field: Option<String>,
}

impl CheckedJsonParser {
    pub fn new(names: &'static AcceptedFieldNames) -> Self {
        Self {
            names,
            refusal: None,
            field: None,
        }
    }

    /// Parses text that contains exactly one object.
    pub fn parse_object<'a, T: Deserialize<'a>>(&mut self, text: &'a str) -> Result<T, InputError> {
        let text = skip_whitespace_and_bom(text);
        if text.starts_with('[') {
            return Err(InputError::new(
                "a JSON array is not taken here",
                "send one object; jq -c '.[]' makes lines of an array",
            ));
        }

        let mut json = serde_json::Deserializer::from_str(text);
        let object = Object(self, PhantomData).deserialize(&mut json);
        let object = object.map_err(|error| self.explain(&error, "", text))?;

        let rest = &text[json.into_iter::<IgnoredAny>().byte_offset()..];
        let next_char = rest
            .trim_start_matches([' ', '\t', '\r', '\n'])
            .chars()
            .next();
        let trailer = match next_char {
            None => return Ok(object),
            Some(',') => "a comma",
            Some(_) if rest.starts_with('\r') && !rest.contains('\n') => "a line end of CR alone",
            Some('{') => "a second object",
            Some(_) => "text",
        };
        Err(InputError::new(
            format!("more follows the object: {trailer}"),
            "send one object, with nothing behind it",
        ))
    }

    /// Parses a sequence of JSON objects, or arrays of them. Stops as soon as there are more than
    /// `objects_max` objects.
    pub fn parse_objects<'a, T: Deserialize<'a>>(
        &mut self,
        text: &'a str,
        objects_max: usize,
    ) -> Result<Vec<T>, InputError> {
        let mut objects = Vec::new();
        let mut rest = skip_whitespace_and_bom(text);
        while !rest.is_empty() {
            let mut json = serde_json::Deserializer::from_str(rest);
            let outcome = if rest.starts_with('[') {
                json.deserialize_seq(Array(self, &mut objects, objects_max))
            } else {
                let object = Object(self, PhantomData).deserialize(&mut json);
                object.map(|object| objects.push(object))
            };

            if objects.len() > objects_max {
                break;
            }
            if let Err(error) = outcome {
                let input_error = self.explain(&error, &text[..text.len() - rest.len()], rest);
                return Err(input_error.with_location(format_args!("object {}", objects.len() + 1)));
            }
            rest = skip_whitespace_and_bom(&rest[json.into_iter::<IgnoredAny>().byte_offset()..]);
        }
        Ok(objects)
    }

    /// Turns a JSON parse error in `text` into a message for the user. `before` is the input that
    /// precedes `text`.
    fn explain(&mut self, error: &serde_json::Error, before: &str, text: &str) -> InputError {
        if let Some(refusal) = self.refusal.take() {
            return refusal;
        }

        let first_word = text
            .split(|c: char| !c.is_alphanumeric() && !"_%".contains(c))
            .next();
        let cause = match text.as_bytes() {
            [] => "it is empty".into(),
            [b'#' | b'/', ..] => "it is a comment, which JSON does not have".into(),
            [b'`', ..] => "it is a Markdown fence, not JSON".into(),
            [b',', ..] => "a comma stands between objects that are not in an array".into(),
            [b'-', b'-', ..] => "it is a multipart form, not JSON".into(),
            [b'\'', ..] => "it is in single quotes, which the shell has not removed".into(),
            _ if first_word.is_some_and(|word| text[word.len()..].starts_with('=')) => {
                "it is form-encoded, not JSON".into()
            }
            _ if error.is_eof() => {
                return InputError::new(
                    "the JSON is cut off, or goes on in further lines",
                    "send whole objects; jq -c puts each on one line",
                );
            }
            _ => {
                // Serde counts lines from the start of `text`, so its position is replaced by the
                // line in the whole input.
                let line = error.line();
                let column = error.column();
                let why = error.to_string();
                let why = why.trim_end_matches(&format!(" at line {line} column {column}"));
                let field = self.field.take().map(|name| format!("{name}: "));
                let line_note = match before.matches('\n').count() + line {
                    0 | 1 => String::new(),
                    line => format!(" (line {line})"),
                };
                format!("{}{why}{line_note}", field.unwrap_or_default())
            }
        };

        let fields = self.names.comma_separated();
        InputError::new(
            cause,
            format!("send a JSON object; its fields are {fields}"),
        )
    }

    /// Stops the parsing at a field that is not accepted.
    fn refuse<E: Error>(&mut self, name: &str) -> E {
        self.refusal = Some(self.names.error_for_unknown_name(name));
        E::custom("refused")
    }
}

struct Object<'r, T>(&'r mut CheckedJsonParser, PhantomData<T>);

impl<'de, T: Deserialize<'de>> DeserializeSeed<'de> for Object<'_, T> {
    type Value = T;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<T, D::Error> {
        from.deserialize_map(self)
    }
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for Object<'_, T> {
    type Value = T;

    fn expecting(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        to.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<T, A::Error> {
        T::deserialize(MapAccessDeserializer::new(Taken {
            reader: self.0,
            map,
            name: Cow::Borrowed(""),
            is_read_record: false,
            printed_field: None,
        }))
    }
}

/// A serde visitor that appends the objects of a JSON array to a list, and stops once a limit is
/// exceeded.
struct Array<'r, T>(&'r mut CheckedJsonParser, &'r mut Vec<T>, usize);

impl<'de, T: Deserialize<'de>> Visitor<'de> for Array<'_, T> {
    type Value = ();

    fn expecting(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        to.write_str("an array of JSON objects")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let Self(reader, all, most) = self;
        while all.len() <= most
            && let Some(object) = items.next_element_seed(Object(reader, PhantomData))?
        {
            all.push(object);
        }
        Ok(())
    }
}

/// A view of a JSON object that yields only the accepted fields.
struct Taken<'r, 'de, A> {
    reader: &'r mut CheckedJsonParser,
    map: A,
    name: Cow<'de, str>,
    is_read_record: bool,
    /// The first field that only a record which was read may have.
    printed_field: Option<&'static str>,
}

#[derive(Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Taken<'_, 'de, A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, A::Error> {
        while let Some(Name(name)) = self.map.next_key()? {
            let printed = self.reader.names.find_printed(&name);
            if printed.is_some() || self.reader.names.accepts(&name) {
                let unchecked = printed.filter(|field| !SELF_CHECKED_FIELDS.contains(field));
                self.printed_field = self.printed_field.or(unchecked);
                self.is_read_record |= READ_RECORD_MARKS.contains(&&*name);
                self.name = name;
                return seed.deserialize(StrDeserializer::new(&self.name)).map(Some);
            }

            // A field that is `null` counts as absent.
            let value = self.map.next_value::<Option<IgnoredAny>>()?;
            if value.is_some() && !is_private_name(&name) {
                return Err(self.reader.refuse(&name));
            }
        }

        match self.printed_field {
            Some(name) if !self.is_read_record => Err(self.reader.refuse(name)),
            _ => Ok(None),
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        let value = match self.reader.names.find_scalar_field(&self.name) {
            None => self.map.next_value_seed(seed),
            Some(scalar) => self
                .map
                .next_value()
                .and_then(|json| match scalar.parse_json(json) {
                    Ok(value) => seed.deserialize(value).map_err(Error::custom),
                    Err(refusal) => {
                        self.reader.refusal = Some(refusal);
                        Err(Error::custom("refused"))
                    }
                }),
        };
        value.inspect_err(|_| self.reader.field = Some(self.name.to_string()))
    }
}
