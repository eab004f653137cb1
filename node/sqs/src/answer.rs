//! Writes answers and errors, as JSON or XML.
//!
//! Invariants: every value is escaped, and names of elements are constants; an empty list or map is
//! left out.

use crate::error::Error;
use crate::params::Names;
use crate::request::{Action, Protocol};
use crate::text::is_xml;
use std::fmt::Display;
use std::io::Write;

const XML_START: &str = r#"<?xml version="1.0"?>"#;
const NAMESPACE: &str = r#"xmlns="http://queue.amazonaws.com/doc/2012-11-05/""#;

/// The result of a call, while it is written.
pub struct Answer {
    protocol: Protocol,
    bytes: Vec<u8>,
    has_failed_entry: bool,
}

impl Protocol {
    /// The `Content-Type` of its answers.
    pub const fn content_type(self) -> &'static str {
        match self {
            Self::Json => "application/x-amz-json-1.0",
            Self::Query => "text/xml",
        }
    }
}

impl Answer {
    /// Begins the answer to an action.
    #[must_use]
    pub fn begin(protocol: Protocol, action: Action) -> Self {
        let mut answer = Self::new(protocol);
        let name = action.name();
        match protocol {
            Protocol::Json => answer.raw("{"),
            Protocol::Query => answer.print(format_args!(
                "{XML_START}<{name}Response {NAMESPACE}><{name}Result>"
            )),
        }
        answer
    }

    /// Ends it, and returns its body.
    pub fn end(mut self, action: Action, request_id: &str) -> Vec<u8> {
        if self.protocol == Protocol::Json {
            self.raw("}");
            return self.bytes;
        }
        let name = action.name();
        let start = format!("<{name}Result>");
        if self.bytes.ends_with(start.as_bytes()) {
            self.bytes.pop();
            self.raw("/>");
        } else {
            self.print(format_args!("</{name}Result>"));
        }
        self.element("ResponseMetadata", |inner| {
            inner.text("RequestId", request_id)
        });
        self.print(format_args!("</{name}Response>"));
        self.bytes
    }

    /// The body of an error.
    pub fn error(protocol: Protocol, error: &Error, request_id: &str) -> Vec<u8> {
        let mut answer = Self::new(protocol);
        if protocol == Protocol::Json {
            answer.element("", |inner| {
                inner.text(
                    "__type",
                    &format!("com.amazonaws.sqs#{}", error.kind.shape()),
                );
                inner.text("message", &error.message);
            });
            return answer.bytes;
        }
        answer.print(format_args!("{XML_START}<ErrorResponse {NAMESPACE}>"));
        answer.element("Error", |inner| {
            inner.text("Type", error.kind.party());
            inner.text("Code", error.kind.code());
            inner.text("Message", &error.message);
            inner.raw("<Detail/>");
        });
        answer.text("RequestId", request_id);
        answer.raw("</ErrorResponse>");
        answer.bytes
    }

    fn new(protocol: Protocol) -> Self {
        Self {
            protocol,
            bytes: Vec::with_capacity(256),
            has_failed_entry: false,
        }
    }

    /// Whether an entry of a batch has failed, and so may have parameters that nobody has read.
    pub const fn has_failed_entry(&self) -> bool {
        self.has_failed_entry
    }

    /// Makes room for so many more bytes.
    pub fn reserve(&mut self, bytes: usize) {
        self.bytes.reserve(bytes);
    }

    fn raw(&mut self, text: &str) {
        self.bytes.extend_from_slice(text.as_bytes());
    }

    fn print(&mut self, text: impl Display) {
        write!(self.bytes, "{text}").expect("memory takes every write");
    }

    /// Writes a text as a JSON string, or escaped for XML.
    fn escaped(&mut self, text: &str) {
        // Ids, digests and base64 need no escape, and without an early exit the search for one is
        // vectorised.
        let is_plain =
            |so_far, byte: u8| so_far & (byte >= b' ') & (byte != b'"') & (byte != b'\\');
        if self.protocol == Protocol::Json && text.bytes().fold(true, is_plain) {
            for part in ["\"", text, "\""] {
                self.raw(part);
            }
            return;
        } else if self.protocol == Protocol::Json {
            serde_json::to_writer(&mut self.bytes, text).expect("memory takes every write");
            return;
        }

        let mut plain_start = 0;
        for (index, character) in text.char_indices() {
            let escape = match character {
                '&' => "&amp;",
                '<' => "&lt;",
                '>' => "&gt;",
                // A parser would turn it into a line feed.
                '\r' => "&#xD;",
                character if is_xml(character) => continue,
                _ => "\u{fffd}",
            };
            self.raw(&text[plain_start..index]);
            self.raw(escape);
            plain_start = index + character.len_utf8();
        }
        self.raw(&text[plain_start..]);
    }

    fn comma(&mut self) {
        if !matches!(self.bytes.last(), None | Some(b'{' | b'[' | b':')) {
            self.raw(",");
        }
    }

    /// Writes what stands around a value in XML. In JSON, the caller has named it.
    fn tagged(&mut self, name: &'static str, value: impl FnOnce(&mut Self)) {
        if self.protocol == Protocol::Json {
            self.comma();
            return value(self);
        }
        ["<", name, ">"].into_iter().for_each(|part| self.raw(part));
        value(self);
        ["</", name, ">"]
            .into_iter()
            .for_each(|part| self.raw(part));
    }

    fn element(&mut self, name: &'static str, fields: impl FnOnce(&mut Self)) {
        self.tagged(name, |inner| inner.between(["{", "}"], fields));
    }

    fn between(&mut self, [open, close]: [&str; 2], inside: impl FnOnce(&mut Self)) {
        let is_json = self.protocol == Protocol::Json;
        self.raw(if is_json { open } else { "" });
        inside(self);
        self.raw(if is_json { close } else { "" });
    }

    fn json_key(&mut self, name: &str) {
        if self.protocol == Protocol::Json {
            self.comma();
            self.escaped(name);
            self.raw(":");
        }
    }

    fn each<T>(
        &mut self,
        name: &'static str,
        brackets: [&str; 2],
        items: impl IntoIterator<Item = T>,
        mut write: impl FnMut(&mut Self, T),
    ) {
        let mut items = items.into_iter().peekable();
        if items.peek().is_some() {
            self.json_key(name);
            self.between(brackets, |inner| items.for_each(|item| write(inner, item)));
        }
    }

    /// Adds a text.
    pub fn text(&mut self, name: &'static str, text: &str) {
        self.json_key(name);
        self.tagged(name, |inner| inner.escaped(text));
    }

    /// Adds a text, if there is one.
    pub fn optional(&mut self, name: &'static str, text: Option<impl AsRef<str>>) {
        if let Some(text) = text {
            self.text(name, text.as_ref());
        }
    }

    /// Adds a number.
    pub fn number(&mut self, name: &'static str, number: u64) {
        self.json_key(name);
        self.tagged(name, |inner| inner.print(number));
    }

    /// Adds a list of texts.
    pub fn texts(&mut self, [name, item]: Names, texts: impl IntoIterator<Item = String>) {
        self.each(name, ["[", "]"], texts, |list, text| {
            list.tagged(item, |inner| inner.escaped(&text))
        });
    }

    /// Adds a list that JSON has even if it is empty, since typed clients expect it.
    pub fn empty_list(&mut self, name: &'static str) {
        self.json_key(name);
        self.between(["[", "]"], |_| ());
    }

    /// Adds a list of structures.
    pub fn list<T>(
        &mut self,
        [name, item]: Names,
        items: impl IntoIterator<Item = T>,
        mut fields: impl FnMut(&mut Self, T),
    ) {
        self.each(name, ["[", "]"], items, |list, value| {
            list.element(item, |inner| fields(inner, value))
        });
    }

    /// Adds a map of texts. `key` is what XML calls their names.
    pub fn text_map<'a>(
        &mut self,
        names: Names,
        key: &'static str,
        entries: impl IntoIterator<Item = (&'a str, impl AsRef<str>)>,
    ) {
        self.map(names, key, entries, |inner, text| {
            inner.escaped(text.as_ref())
        });
    }

    /// Adds a map of structures.
    pub(crate) fn struct_map<'a, T>(
        &mut self,
        names: Names,
        entries: impl IntoIterator<Item = (&'a str, T)>,
        fields: impl Fn(&mut Self, T),
    ) {
        self.map(names, "Name", entries, |map, value| {
            map.between(["{", "}"], |inner| fields(inner, value))
        });
    }

    fn map<'a, T>(
        &mut self,
        [name, item]: Names,
        key: &'static str,
        entries: impl IntoIterator<Item = (&'a str, T)>,
        write: impl Fn(&mut Self, T),
    ) {
        self.each(name, ["{", "}"], entries, |map, (name, value)| {
            match map.protocol {
                Protocol::Json => {
                    map.json_key(name);
                    write(map, value);
                }
                Protocol::Query => map.element(item, |entry| {
                    entry.text(key, name);
                    entry.tagged("Value", |inner| write(inner, value));
                }),
            }
        });
    }

    /// Adds the outcomes of a batch. `item` is what XML calls a good one.
    ///
    /// # Errors
    /// If every entry has failed through the server's fault: SDKs repeat a call, and never an
    /// entry.
    pub fn batch<T>(
        &mut self,
        item: &'static str,
        outcomes: &[(&str, Result<T, Error>)],
        fields: impl Fn(&mut Self, &T),
    ) -> Result<(), Error> {
        let failures = outcomes
            .iter()
            .filter_map(|(id, outcome)| Some((id, outcome.as_ref().err()?)));
        let server_failures: Vec<_> = failures
            .clone()
            .filter(|(_, error)| !error.kind.is_senders_fault())
            .collect();
        if let Some((_, first_error)) = server_failures.first()
            && server_failures.len() == outcomes.len()
        {
            return Err((*first_error).clone());
        }

        self.has_failed_entry = failures.clone().next().is_some();
        let successes = outcomes
            .iter()
            .filter_map(|(id, outcome)| Some((id, outcome.as_ref().ok()?)));
        self.list(["Successful", item], successes, |entry, (id, value)| {
            entry.text("Id", id);
            fields(entry, value);
        });

        self.list(
            ["Failed", "BatchResultErrorEntry"],
            failures,
            |entry, (id, error)| {
                entry.text("Id", id);
                entry.json_key("SenderFault");
                entry.tagged("SenderFault", |inner| {
                    inner.print(error.kind.is_senders_fault())
                });
                entry.text("Code", error.kind.code());
                entry.text("Message", &error.message);
            },
        );
        Ok(())
    }
}
