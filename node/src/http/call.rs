//! A request as a route sees it.

use super::connection::Connection;
use crate::api::Api;
use hyper::HeaderMap;
use hyper::http::request::Parts;
use narad_wire::error::WireFault;

pub(super) struct Call<'a> {
    pub(super) connection: &'a Connection,
    pub(super) head: &'a Parts,
    /// The path's segments that the route writes in braces.
    pub(super) args: Vec<&'a str>,
}

impl Call<'_> {
    pub(super) async fn api(&self) -> Result<&Api, WireFault> {
        self.connection.api().await
    }

    pub(super) fn query(&self, name: &str) -> Option<std::borrow::Cow<'_, str>> {
        form_urlencoded::parse(self.head.uri.query()?.as_bytes())
            .find_map(|(key, value)| (key == name).then_some(value))
    }
}

/// All values of a header as one list, in lower case.
pub(super) fn header(headers: &HeaderMap, name: &str) -> String {
    let values: Vec<_> = headers
        .get_all(name)
        .iter()
        .map(|value| String::from_utf8_lossy(value.as_bytes()))
        .collect();
    values.join(",").to_ascii_lowercase()
}

/// Whether a browser sent the request for a page of another origin. A page can set neither header, and programs send neither.
/// `Sec-Fetch-Site` goes to secure origins only, but stays right behind a proxy that rewrites `Host`.
pub(super) fn is_cross_origin(headers: &HeaderMap) -> bool {
    match header(headers, "sec-fetch-site").as_str() {
        "same-origin" => false,
        "" | "none" => {
            let origin = header(headers, "origin");
            !origin.is_empty()
                && origin
                    .split_once("://")
                    .is_none_or(|(_, from)| from != header(headers, "host"))
        }
        _ => true,
    }
}
