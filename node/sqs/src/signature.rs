//! Signature Version 4, in the `Authorization` header or in the query.
//!
//! Invariants: a signature counts only if it covers the host, the time, the action and the body; it
//! is compared in constant time.

use crate::error::{Kind, Result};
use crate::text::{hex, is_name, unhex};
use crate::tree::pairs;
use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::hmac;
use chrono::NaiveDateTime;
use narad_core::ids::WallMs;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use std::borrow::Cow;

/// The scheme of the `Authorization` header.
pub const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// How far a request's time may be from the node's, as at AWS.
const SKEW_MAX_MS: u64 = 15 * 60_000;
/// Longest life of a signed URL, as at AWS.
const EXPIRES_MAX_S: u64 = 7 * 86_400;
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
const IN_QUERY: &str = "X-Amz-Signature";
const UNRESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// What a signature covers of a request, beside its body.
#[derive(Clone, Copy, Debug)]
pub struct Head<'a> {
    /// The method.
    pub method: &'a str,
    /// The path, as it was sent.
    pub path: &'a str,
    /// The query, as it was sent.
    pub query: &'a str,
    /// The headers, with their names in lower case.
    pub headers: &'a [(&'a str, &'a [u8])],
}

impl<'a> Head<'a> {
    /// The first value of a header, if that is text.
    pub fn header(&self, name: &str) -> Option<&'a str> {
        str::from_utf8(self.headers.iter().find(|header| header.0 == name)?.1).ok()
    }

    fn parameter(&self, name: &str) -> Option<Cow<'a, str>> {
        let [_, value] = pairs(self.query.as_bytes()).find(|pair| *pair[0] == *name.as_bytes())?;
        String::from_utf8(value.into_owned()).ok().map(Cow::Owned)
    }

    /// The canonical request.
    fn canonical(&self, signed_headers: &str, body: &[u8]) -> Vec<u8> {
        let encoded = |bytes: &[u8]| percent_encode(bytes, UNRESERVED).to_string();
        let segments: Vec<_> = self
            .path
            .split('/')
            .filter(|segment| !segment.is_empty())
            .map(|segment| encoded(segment.as_bytes()))
            .collect();
        let trailing_slash = if self.path.ends_with('/') && !segments.is_empty() {
            "/"
        } else {
            ""
        };

        // A signature in the query does not cover itself.
        let query = pairs(self.query.as_bytes()).filter(|pair| *pair[0] != *IN_QUERY.as_bytes());
        let mut query: Vec<_> = query.map(|pair| pair.map(|half| encoded(&half))).collect();
        query.sort_unstable();
        let query: Vec<_> = query.iter().map(|pair| pair.join("=")).collect();

        let mut text = Vec::with_capacity(512);
        for part in [
            self.method,
            "\n/",
            &segments.join("/"),
            trailing_slash,
            "\n",
            &query.join("&"),
            "\n",
        ] {
            text.extend_from_slice(part.as_bytes());
        }

        for name in signed_headers.split(';') {
            self.write_canonical_header(name, &mut text);
        }

        for part in [
            "\n",
            signed_headers,
            "\n",
            &hex(digest(&SHA256, body).as_ref()),
        ] {
            text.extend_from_slice(part.as_bytes());
        }
        text
    }

    /// Appends a header's line: its values joined by commas, and their words by single spaces.
    fn write_canonical_header(&self, name: &str, text: &mut Vec<u8>) {
        text.extend_from_slice(name.as_bytes());
        text.push(b':');

        let headers = self.headers.iter().filter(|header| header.0 == name);
        for (value_index, (_, value)) in headers.enumerate() {
            if value_index > 0 {
                text.push(b',');
            }
            let words = value
                .split(u8::is_ascii_whitespace)
                .filter(|word| !word.is_empty());
            for (word_index, word) in words.enumerate() {
                if word_index > 0 {
                    text.push(b' ');
                }
                text.extend_from_slice(word);
            }
        }
        text.push(b'\n');
    }
}

/// The key that a secret gives for one day and region. Making it takes four HMACs, so a connection
/// keeps it.
pub struct DayKey {
    scope: String,
    key: hmac::Key,
}

impl DayKey {
    /// `scope` is as in `20260131/us-east-1/sqs/aws4_request`.
    pub fn new(secret: &str, scope: &str) -> Self {
        let key = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
        let first = key(format!("AWS4{secret}").as_bytes());
        Self {
            scope: scope.into(),
            key: scope.split('/').fold(first, |so_far, part| {
                key(hmac::sign(&so_far, part.as_bytes()).as_ref())
            }),
        }
    }

    /// The scope that it is for.
    pub fn scope(&self) -> &str {
        &self.scope
    }

    fn text_to_sign(&self, time: &str, canonical: &[u8]) -> String {
        [
            ALGORITHM,
            time,
            &self.scope,
            &hex(digest(&SHA256, canonical).as_ref()),
        ]
        .join("\n")
    }

    /// The `Authorization` header that signs all headers of a request. They are in the order of
    /// their names, and have `x-amz-date`.
    pub fn authorization(&self, key_id: &str, head: &Head<'_>, body: &[u8]) -> String {
        let names = head
            .headers
            .iter()
            .map(|header| header.0)
            .collect::<Vec<_>>()
            .join(";");
        let text = self.text_to_sign(
            head.header("x-amz-date").unwrap_or_default(),
            &head.canonical(&names, body),
        );
        let value = hex(hmac::sign(&self.key, text.as_bytes()).as_ref());
        format!(
            "{ALGORITHM} Credential={key_id}/{}, SignedHeaders={names}, Signature={value}",
            self.scope
        )
    }
}

/// A time as `X-Amz-Date` has it. Its first eight characters are the day of a scope.
pub fn time_text(time: WallMs) -> String {
    let time = chrono::DateTime::from_timestamp_millis(time.0.cast_signed()).unwrap_or_default();
    time.format(TIME_FORMAT).to_string()
}

/// What a request says about its signer. Nothing of it is proved before [`Self::verify`].
#[derive(Debug)]
pub struct Signature<'a> {
    credential: Cow<'a, str>,
    signed_headers: Cow<'a, str>,
    value: Cow<'a, str>,
    time: Cow<'a, str>,
    expires_s: Option<Cow<'a, str>>,
}

impl<'a> Signature<'a> {
    /// `None` if the request has none.
    pub fn read(head: &Head<'a>) -> Option<Self> {
        if let Some(parts) = head
            .header("authorization")
            .and_then(|header| header.strip_prefix(ALGORITHM))
        {
            let parts: Vec<_> = parts.split(',').flat_map(|part| part.split(' ')).collect();
            let field = |name| {
                let value = parts.iter().find_map(|part| part.strip_prefix(name));
                value.unwrap_or_default().into()
            };
            return Some(Self {
                credential: field("Credential="),
                signed_headers: field("SignedHeaders="),
                value: field("Signature="),
                time: head.header("x-amz-date").unwrap_or_default().into(),
                expires_s: None,
            });
        }

        // Without that header, the signature may be in the query, as in a signed URL.
        let field = |name| head.parameter(name).unwrap_or_default();
        Some(Self {
            value: head.parameter(IN_QUERY)?,
            credential: field("X-Amz-Credential"),
            signed_headers: field("X-Amz-SignedHeaders"),
            time: field("X-Amz-Date"),
            expires_s: head.parameter("X-Amz-Expires"),
        })
    }

    /// The id of the access key.
    pub fn key_id(&self) -> &str {
        self.credential.split('/').next().unwrap_or_default()
    }

    /// The day, region and service.
    pub fn scope(&self) -> &str {
        self.credential.split_once('/').unwrap_or_default().1
    }

    /// The region, if it could be one.
    pub fn region(&self) -> Option<&str> {
        self.scope()
            .split('/')
            .nth(1)
            .filter(|region| is_name(region))
    }

    /// Checks all that needs neither the secret nor the body.
    ///
    /// # Errors
    /// When it covers too little, is for another service, or is not of this time.
    pub fn check(&self, head: &Head<'_>, now: WallMs) -> Result<()> {
        let names = || self.signed_headers.split(';');
        let is_signed = |name| names().any(|signed| signed == name);
        let covers_enough = is_signed("host")
            && (is_signed("x-amz-target") || head.header("x-amz-target").is_none());
        let time = NaiveDateTime::parse_from_str(&self.time, TIME_FORMAT).ok();
        // Each name stands once, so the canonical request is no longer than the head.
        let Some(time) =
            time.filter(|_| covers_enough && names().is_sorted_by(|name, next| name < next))
        else {
            return Err(Kind::IncompleteSignature.says(
                "A signature needs X-Amz-Date, and SignedHeaders in sorted order with host and any x-amz-target.",
            ));
        };

        let scope_parts: Vec<_> = self.scope().split('/').collect();
        let is_scope_right = match scope_parts[..] {
            [day, _region, "sqs", "aws4_request"] => self.time.get(..8) == Some(day),
            _ => false,
        };
        if !is_scope_right {
            return Err(Kind::SignatureDoesNotMatch.says(
                "The Credential must be for the day of X-Amz-Date, and for the service sqs.",
            ));
        }

        let life_ms = match self.expires_s.as_deref().map(str::parse::<u64>) {
            None => SKEW_MAX_MS,
            Some(Ok(seconds @ ..=EXPIRES_MAX_S)) => seconds * 1_000,
            Some(_) => {
                return Err(Kind::IncompleteSignature
                    .says(format!("X-Amz-Expires is at most {EXPIRES_MAX_S} seconds.")));
            }
        };
        let signed_ms = u64::try_from(time.and_utc().timestamp_millis()).unwrap_or(0);
        let validity_ms = signed_ms.saturating_sub(SKEW_MAX_MS)..=signed_ms + life_ms;
        if validity_ms.contains(&now.0) {
            return Ok(());
        }

        // SDKs correct their clocks when they read these words.
        let state = if signed_ms < now.0 {
            "expired"
        } else {
            "not yet current"
        };
        let message = format!(
            "Signature {state}: it is of {}, and this node's time is {}.",
            self.time,
            time_text(now)
        );
        Err(Kind::SignatureDoesNotMatch.says(message))
    }

    /// Proves a signature that has passed [`Self::check`].
    ///
    /// # Errors
    /// When another secret has made it, or the request has been altered.
    pub fn verify(&self, key: &DayKey, head: &Head<'_>, body: &[u8]) -> Result<()> {
        let text = key.text_to_sign(&self.time, &head.canonical(&self.signed_headers, body));
        match unhex::<32>(&self.value).map(|value| hmac::verify(&key.key, text.as_bytes(), &value)) {
            Some(Ok(())) => Ok(()),
            _ => Err(Kind::SignatureDoesNotMatch.says(
                "The signature is not that of this request and key. Check the secret; a proxy must pass on Host with its port, the path and the body as they are.",
            )),
        }
    }
}
