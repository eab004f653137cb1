//! The HTTP request context that route handlers get, and helpers that read its body and headers.

use super::bodies::{RequestBody, ResponseBody};
use super::connection::HttpConnection;
use super::limits;
use super::query::RouteInputs;
use super::reply::{HandlerResult, Problem, Reply};
use crate::api::Api;
use crate::api::disk_wait::Patience;
use crate::api::response_memory::ResponseMemory;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::HeaderMap;
use hyper::body::{Body, Bytes, Incoming};
use hyper::header::{CONTENT_ENCODING, TRANSFER_ENCODING};
use hyper::http::request::Parts;
use narad_base::config::SecuritySettings;
use narad_base::faults::{Quantity, check_size_limit};
use narad_core::access::{Operation, hosts};
use narad_core::defaults::RECORD_MAX_BYTES;
use narad_core::overload::CallTimeout;
use narad_wire::error::{LARGE_PAYLOAD_HINT, WireFault};
use narad_wire::rpc::MemoryReservation;
use serde::de::DeserializeOwned;
use std::num::NonZeroU32;

const TIMEOUT_HEADER: &str = "narad-timeout-ms";

pub(super) struct HttpCall<'a> {
    pub(super) connection: &'a HttpConnection,
    pub(super) head: &'a Parts,
    /// The values of the route's path parameters, such as `{topic}`.
    pub(super) args: Vec<&'a str>,
    /// Whether the URL path began with [`super::go::GO_CLIENT_PATH_PREFIX`], which selects
    /// responses for Go Narad clients.
    pub(super) go: bool,
    /// Whether the route is also one of the Go Narad's, and so overlooks what that one does.
    pub(super) has_go_ways: bool,
    /// The operation for which the caller must be authorised.
    pub(super) operation: Operation,
    pub(super) response_memory: ResponseMemory,
    pub(super) body_unread: std::cell::Cell<bool>,
    /// The owners that a consume has not reached, for the header `Narad-Unreached`.
    pub(super) unreached: std::cell::Cell<Vec<narad_core::ids::NodeId>>,
    /// Whether the response names this node, and says if it can store records.
    pub(super) reports_condition: std::cell::Cell<bool>,
}

/// A request's parameters and body, before they have the types of its handler.
pub(super) struct Input {
    parameters: serde_json::Value,
    body: Bytes,
}

impl HttpCall<'_> {
    pub(super) async fn caller_api_session(&self) -> Result<Api, WireFault> {
        let authorization = self.head.headers.get(hyper::header::AUTHORIZATION);
        let session = self.connection.api_session_for(authorization).await?;
        Ok(session.continue_call(self.response_memory.clone()))
    }

    /// How long the client waits for a produce.
    pub(super) fn patience(&self) -> HandlerResult<Patience<'_>> {
        let mut timeout = CallTimeout::Unlimited;
        if self.head.headers.contains_key(TIMEOUT_HEADER) {
            let text = joined_header_values(&self.head.headers, TIMEOUT_HEADER);
            let ms: NonZeroU32 = text.parse().map_err(|_| {
                Problem::bad_request(
                    format!("Narad-Timeout-Ms must be one whole number from 1 to {}", u32::MAX),
                    "give the milliseconds for which you wait, as in 10000, or leave the header out",
                )
            })?;
            timeout = CallTimeout::Stated(ms.get().into());
        }

        Ok(Patience {
            timeout,
            socket: Some(self.connection),
        })
    }

    /// Whether a client of the Go Narad 3 calls. Those of release 2.0 do not send this header.
    pub(super) fn is_from_go_3_client(&self) -> bool {
        self.go && self.head.headers.contains_key("x-narad-client")
    }

    /// Runs a handler on the query and body that it takes. No handler is reached in another way.
    pub(super) async fn run<Q: DeserializeOwned, B: RequestBody, R: ResponseBody>(
        &self,
        input: Input,
        takes: &'static RouteInputs,
        handler: impl AsyncFn(&HttpCall<'_>, Q, B) -> HandlerResult<R>,
    ) -> HandlerResult<Reply> {
        let query = takes.parse_parameters(input.parameters)?;
        let body = B::read(input.body, &takes.body)?;
        Ok(handler(self, query, body).await?.into_reply())
    }

    /// Reads the body, within the route's limit. This and [`Self::gather_input`] are kept out of
    /// [`Self::run`], which is compiled anew for each route.
    pub(super) async fn read_route_body(
        &self,
        body: Incoming,
        inputs: &RouteInputs,
    ) -> HandlerResult<(Bytes, MemoryReservation)> {
        let is_small = body
            .size_hint()
            .upper()
            .is_some_and(|bytes| bytes <= limits::PARAMETER_BODY_MAX_BYTES as u64);
        let long_max_bytes = inputs.long_parameters_max_bytes().filter(|_| !is_small);
        let (body, reservation) = match inputs.body_max_bytes.or(long_max_bytes) {
            Some(max_bytes) => self.read(body, max_bytes).await?,
            None => (read_parameters(body).await?, MemoryReservation::default()),
        };

        self.body_unread.set(false);
        self.connection.set_client_timeout(None);
        if !body.is_empty() {
            refuse_compressed_body(&self.head.headers)?;
        }

        Ok((body, reservation))
    }

    /// Collects the parameters. They may be in the body if the route takes no other.
    pub(super) fn gather_input(&self, body: Bytes, inputs: &RouteInputs) -> HandlerResult<Input> {
        let (body, parameters) = match inputs.body_max_bytes {
            Some(_) => (body, Bytes::new()),
            None => (Bytes::new(), body),
        };

        let query = self.head.uri.query().unwrap_or_default();
        let parameters = inputs.gather_parameters(query, &parameters, self.has_go_ways)?;
        Ok(Input { parameters, body })
    }

    /// Reads the request body, once the caller is authorised for the route and the memory budget
    /// has room.
    async fn read(
        &self,
        body: Incoming,
        max_bytes: usize,
    ) -> HandlerResult<(Bytes, MemoryReservation)> {
        self.connection
            .set_client_timeout(Some(limits::REQUEST_BODY_TIMEOUT));
        let api = self.caller_api_session().await?;
        match (self.operation, self.args.first()) {
            // Only a basic permission can be checked yet: the unread body names the topic, or may
            // ask for a dry run.
            (Operation::CreateTopic | Operation::Order, _) => {
                api.authorize_before_reading_body(Operation::Look, "")
                    .await?
            }
            (operation, name) => {
                api.authorize_before_reading_body(operation, name.unwrap_or(&""))
                    .await?
            }
        }

        let is_one_record =
            self.operation == Operation::Produce && max_bytes == RECORD_MAX_BYTES as usize;
        let result = read_body(self.connection, &api, body, max_bytes).await;
        result.map_err(|mut problem| {
            if is_one_record && problem.status == 413 {
                problem.hint = LARGE_PAYLOAD_HINT.into();
            }
            problem
        })
    }

    /// Counts a data-plane request, such as a produce or ack, in the metrics by its outcome.
    pub(super) fn count_in_metrics<T>(
        &self,
        call: narad_base::metrics::Call,
        outcome: Result<T, WireFault>,
    ) -> HandlerResult<T> {
        self.connection.ctx.metrics.count_call(call, &outcome);
        Ok(outcome?)
    }
}

/// Reads a body, once there is room for it in the memory budget.
pub(super) async fn read_body(
    connection: &HttpConnection,
    api: &Api,
    mut body: Incoming,
    max_bytes: usize,
) -> HandlerResult<(Bytes, MemoryReservation)> {
    let length = Quantity::Named("the length of the body");
    let check_length = |bytes| check_size_limit(length, bytes, max_bytes);
    check_length(body.size_hint().lower() as usize)?;

    // Reserve memory for the whole body at once. Uploads with partial reservations could deadlock.
    let reserved_bytes = body.size_hint().upper().unwrap_or(max_bytes as u64);
    let reserving = api
        .response_memory
        .reserve_for_request(&api.connection, reserved_bytes);

    // The client's time for the body must not run out while the node does not read it.
    connection.set_client_timeout(None);
    let mut reservation = reserving.await;
    connection.set_client_timeout(Some(limits::REQUEST_BODY_TIMEOUT));
    api.connection.set_incoming_request_bytes(reserved_bytes);

    let reading = async {
        let mut buffer = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|why| Problem::unparsable_request("the body", why))?;
            let data = frame.into_data().unwrap_or_default();
            check_length(buffer.len() + data.len())?;

            // A body that arrives in one frame needs no copy.
            if buffer.is_empty() && body.is_end_stream() {
                return Ok(data);
            }
            // Allocate for the largest possible body: untouched memory pages cost nothing, and
            // growing would copy.
            buffer.reserve_exact(reserved_bytes as usize - buffer.len());
            buffer.extend_from_slice(&data);
        }
        HandlerResult::Ok(buffer.into())
    };

    let result = reading.await;
    api.connection.set_incoming_request_bytes(0);
    let buffer = result?;
    reservation.resize(buffer.len() as u64);
    Ok((buffer, reservation))
}

/// Reads the small request body of a route that takes only parameters.
async fn read_parameters(body: Incoming) -> HandlerResult<Bytes> {
    if body.is_end_stream() {
        return Ok(Bytes::new());
    }
    let too_large = || {
        let hint = "this route takes only parameters; put them into the query";
        Problem::new(413, "invalid", "the body is too large", hint)
    };
    if body.size_hint().lower() > limits::PARAMETER_BODY_MAX_BYTES as u64 {
        return Err(too_large());
    }
    match Limited::new(body, limits::PARAMETER_BODY_MAX_BYTES)
        .collect()
        .await
    {
        Ok(whole) => Ok(whole.to_bytes()),
        Err(why) if why.is::<LengthLimitError>() => Err(too_large()),
        Err(why) => Err(Problem::unparsable_request("the body", why)),
    }
}

/// Refuses a `Content-Encoding` that names a compression, since the record would be stored without
/// that header. Other values pass: some clients name a charset there.
pub(super) fn refuse_compressed_body(headers: &HeaderMap) -> HandlerResult<()> {
    const CODINGS: [&str; 10] = [
        "gzip",
        "deflate",
        "br",
        "zstd",
        "compress",
        "snappy",
        "lz4",
        "bzip2",
        "xz",
        "aws-chunked",
    ];

    for (name, key) in [
        ("Content-Encoding", CONTENT_ENCODING),
        ("Transfer-Encoding", TRANSFER_ENCODING),
    ] {
        if !headers.contains_key(key) {
            continue;
        }
        for coding in joined_header_values(headers, name)
            .split(',')
            .map(str::trim)
        {
            if CODINGS.contains(&coding.trim_start_matches("x-")) {
                return Err(Problem::new(
                    415,
                    "unsupported",
                    format!("{name}: {coding} is not taken"),
                    "send the body uncompressed; to store compressed bytes as a record, leave the header out",
                ));
            }
        }
    }

    Ok(())
}

/// All values of a header as one list, in lower case.
pub(super) fn joined_header_values(headers: &HeaderMap, name: &str) -> String {
    let values: Vec<_> = headers
        .get_all(name)
        .iter()
        .map(|value| String::from_utf8_lossy(value.as_bytes()))
        .collect();
    values.join(",").to_ascii_lowercase()
}

/// Refuses a browser that calls a node without logins by a name that is not the node's.
pub(super) fn refuse_foreign_host(
    security: &SecuritySettings,
    headers: &HeaderMap,
) -> HandlerResult<()> {
    let header = |name: &str| {
        let is_present = headers.contains_key(name);
        is_present.then(|| joined_header_values(headers, name))
    };
    if !security.is_private || !hosts::is_from_browser(header) {
        return Ok(());
    }

    let host = joined_header_values(headers, "host");
    if hosts::is_own_host(&host, &security.named_hosts) {
        return Ok(());
    }
    Err(Problem::new(
        403,
        "foreignHost",
        "a node without logins answers a browser only under an address, localhost, or a name in its settings",
        "use one of those; or give the node logins (certs_dir), or allow every name with insecure = true",
    ))
}

/// Whether a browser sent the request for a page of another origin. A page cannot forge these
/// headers, and programs do not send them. `Sec-Fetch-Site` goes to secure origins only, but stays
/// right behind a proxy that rewrites `Host`.
pub(super) fn is_cross_origin(headers: &HeaderMap) -> bool {
    let browser_headers = ["sec-fetch-site", "origin", "referer", "accept-language"];
    if !headers
        .keys()
        .any(|name| browser_headers.contains(&name.as_str()))
    {
        return false;
    }

    match joined_header_values(headers, "sec-fetch-site").as_str() {
        "same-origin" => false,
        site @ ("" | "none") => {
            let page_urls = ["origin", "referer"].map(|name| joined_header_values(headers, name));
            match page_urls.iter().find(|url| !url.is_empty()) {
                Some(url) => {
                    // The third part of `scheme://host/path` is the host.
                    url.split('/').nth(2) != Some(&joined_header_values(headers, "host"))
                }
                // A web page can send a plain-HTTP GET, such as for an image, without naming its
                // origin.
                None => {
                    site.is_empty()
                        && joined_header_values(headers, "user-agent").starts_with("mozilla/")
                        && headers.contains_key("accept-language")
                }
            }
        }
        _ => true,
    }
}
