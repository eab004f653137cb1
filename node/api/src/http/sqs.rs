//! Serves SQS on the HTTP port: recognises SQS requests, verifies their signatures and builds the
//! responses.
//!
//! Invariants: where logins are required, no body is read for an unknown key, and no action runs
//! before its signature is verified; an invalid signature closes the connection.

use super::call::{read_body, refuse_compressed_body};
use super::connection::{CachedSqsAccessKey, HttpConnection};
use super::limits;
use super::reply::{HandlerResult, Problem, Reply, response_with_body};
use crate::api::Api;
use crate::sqs::{SqsCall, SqsCallError};
use hyper::Method;
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use narad_base::clock::wall_ms;
use narad_base::config::AccessControlMode;
use narad_core::access::Operation;
use narad_sqs::error::{Error, Kind};
use narad_sqs::handles::uuid;
use narad_sqs::limits::REQUEST_MAX_BYTES;
use narad_sqs::names::{self, Site};
use narad_sqs::request::{Action, Protocol, Request};
use narad_sqs::signature::{DayKey, Head, Signature};
use narad_text::json::ignored::IgnoredNames;
use narad_wire::error::Subcode;
use std::sync::Arc;

const TARGET: &str = "x-amz-target";
/// The AWS region assumed for an unsigned SQS request.
const DEFAULT_REGION: &str = "us-east-1";

/// Whether an HTTP request is for the SQS API. Narad's own routes never overlap with SQS queue
/// URLs.
pub(super) fn is_sqs_request(head: &Parts) -> bool {
    let path = head.uri.path();
    let query = head.uri.query().unwrap_or_default();
    if path.starts_with("/v1/") || !matches!(head.method, Method::GET | Method::POST) {
        return false;
    }
    let starts = |name, with: &str| {
        head.headers
            .get(name)
            .is_some_and(|value| value.as_bytes().starts_with(with.as_bytes()))
    };
    let has_form = starts(CONTENT_TYPE, "application/x-www-form-urlencoded")
        || query.split('&').any(|pair| pair.starts_with("Action="));
    head.headers.contains_key(TARGET)
        || names::in_path(path).is_some()
        || (has_form && (path == "/" || starts(AUTHORIZATION, narad_sqs::signature::ALGORITHM)))
}

/// The state of one SQS request while it is handled.
struct Exchange<'a> {
    connection: &'a HttpConnection,
    head: Head<'a>,
    protocol: Protocol,
    request_id: String,
    action: Option<Action>,
    /// The connection can take another request.
    may_stay: bool,
    ignored: IgnoredNames,
}

/// Handles one SQS request. `checked` is the result of the checks that all HTTP requests go
/// through.
pub(super) async fn handle_sqs_request(
    connection: &HttpConnection,
    parts: &Parts,
    body: Incoming,
    checked: HandlerResult<()>,
) -> Reply {
    let headers: Vec<_> = parts
        .headers
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_bytes()))
        .collect();
    let mut exchange = Exchange {
        connection,
        head: Head {
            method: parts.method.as_str(),
            path: parts.uri.path(),
            query: parts.uri.query().unwrap_or_default(),
            headers: &headers,
        },
        protocol: if parts.headers.contains_key(TARGET) {
            Protocol::Json
        } else {
            Protocol::Query
        },
        request_id: uuid(rand::random()),
        action: None,
        may_stay: false,
        ignored: IgnoredNames::default(),
    };

    let outcome = match checked.and_then(|()| refuse_compressed_body(&parts.headers)) {
        Ok(()) => exchange
            .run(parts, body)
            .await
            .map_err(|SqsCallError(error)| error),
        Err(problem) => Err(problem.into_sqs_error()),
    };

    match outcome {
        // A GET without an action, such as a queue's URL opened in a browser, gets a 404 as at AWS.
        Err(error) if error.kind == Kind::MissingAction && parts.method == Method::GET => {
            response_with_body(
                404,
                Protocol::Query.content_type(),
                "<UnknownOperationException/>",
            )
        }
        outcome => exchange.into_reply(outcome),
    }
}

impl Exchange<'_> {
    fn needs_login(&self) -> bool {
        self.connection.ctx.config.security.access == AccessControlMode::Required
    }

    /// Authenticates the request, reads its body, and runs its action.
    async fn run(&mut self, parts: &Parts, body: Incoming) -> Result<Vec<u8>, SqsCallError> {
        let connection = self.connection;
        let head = self.head;
        connection.set_client_timeout(Some(limits::REQUEST_BODY_TIMEOUT));

        let signature = Signature::read(&head);
        // In a signed request, this header holds the signature and no login.
        let authorization = parts
            .headers
            .get(AUTHORIZATION)
            .filter(|_| signature.is_none());
        let unsigned_api = connection
            .api_session_for(authorization)
            .await?
            .begin_call();

        let signer = match &signature {
            Some(signature) => self.signer(&unsigned_api, signature).await?,
            None => None,
        };
        let holder = signer.as_ref().and_then(|signer| signer.holder.as_ref());
        let signed_api = holder.map(|(holder, _)| {
            let memory = unsigned_api.response_memory.clone();
            holder.session.clone().continue_call(memory)
        });
        let mut api = signed_api.as_ref().unwrap_or(&unsigned_api);

        api.authorize_before_reading_body(Operation::Locate, "")
            .await?;
        let (body, _body_memory) = read_body(connection, api, body, REQUEST_MAX_BYTES)
            .await
            .map_err(Problem::into_sqs_error)?;
        connection.set_client_timeout(None);

        // The signature covers the body, so it can be verified only now.
        if let (Some(signature), Some((_, key))) = (&signature, holder)
            && let Err(error) = signature
                .check(&head, wall_ms())
                .and_then(|()| signature.verify(key, &head, &body))
        {
            unsigned_api.report_failed_login(
                api.caller.who.user().unwrap_or_default(),
                Subcode::WrongSecret,
            );
            if self.needs_login() {
                return Err(error.into());
            }
            // Where no login is needed, a bad signature counts as none.
            api = &unsigned_api;
        }

        self.may_stay = true;
        let region = signature.as_ref().and_then(Signature::region);
        let response = self.act(api, &body, region.unwrap_or(DEFAULT_REGION)).await;
        connection.signer.set(signer);
        response
    }

    /// Looks up the access key that signed an SQS request, cached per connection. `None` in a
    /// cluster without users.
    async fn signer(
        &self,
        unsigned_api: &Api,
        signature: &Signature<'_>,
    ) -> Result<Option<CachedSqsAccessKey>, SqsCallError> {
        let access = self.connection.ctx.applied_metadata().access.clone();
        let key_id = signature.key_id();
        if !self.needs_login() && access.users.is_empty() {
            return Ok(None);
        }

        let is_current = |cached: &CachedSqsAccessKey| {
            let has_same_scope = cached
                .holder
                .as_ref()
                .is_none_or(|(_, key)| key.scope() == signature.scope());
            cached.key_id == key_id && has_same_scope && Arc::ptr_eq(&cached.access, &access)
        };
        if let Some(cached) = self.connection.signer.take().filter(is_current) {
            return Ok(Some(cached));
        }

        let holder =
            Box::pin(unsigned_api.find_access_key_user(key_id, self.needs_login())).await?;
        if holder.is_none() && self.needs_login() {
            unsigned_api.report_failed_login("", Subcode::WrongSecret);
            let message = "No user has this access key. An administrator can make one: narad user add NAME GRANT --access-key";
            return Err(Kind::InvalidClientTokenId.says(message).into());
        }

        let holder = holder.map(|holder| {
            let key = DayKey::new(&holder.secret.0, signature.scope());
            (holder, key)
        });
        Ok(Some(CachedSqsAccessKey {
            key_id: key_id.into(),
            access,
            holder,
        }))
    }

    /// Parses the request's parameters, runs its action, and returns the response's body.
    async fn act(&mut self, api: &Api, body: &[u8], region: &str) -> Result<Vec<u8>, SqsCallError> {
        let connection = self.connection;
        let head = self.head;
        let target =
            (self.protocol == Protocol::Json).then(|| head.header(TARGET).unwrap_or_default());
        let request = Request::read(target, head.path, head.query, body)?;
        self.action = Some(request.action);

        let is_valid_host = |host: &&str| {
            !host.is_empty()
                && host
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b".-_:[]".contains(&byte))
        };
        let is_forwarded_https = head
            .header("x-forwarded-proto")
            .is_some_and(|scheme| scheme.starts_with("https"));

        let call = SqsCall {
            api,
            request: &request,
            site: Site {
                is_secure: connection.caller.encrypted || is_forwarded_https,
                host: head
                    .header("host")
                    .filter(is_valid_host)
                    .unwrap_or(&connection.ctx.config.http_addr),
                region,
            },
            trace: head.header("x-amzn-trace-id"),
            socket: connection,
        };

        let mut answer = narad_sqs::answer::Answer::begin(self.protocol, request.action);
        call.run_action(&mut answer, async |request| {
            connection.lease_while_connected(api, request).await
        })
        .await?;

        // Unknown parameters are not refused: AWS ignores them, and clients rely on that.
        if !answer.has_failed_entry() {
            request.for_each_unread(&mut |name| self.ignored.note(name));
        }
        Ok(answer.end(request.action, &self.request_id))
    }

    fn into_reply(self, outcome: Result<Vec<u8>, Error>) -> Reply {
        let error_kind = outcome.as_ref().err().map(|error| error.kind);
        let labels = [
            ("action", self.action.map_or("none", Action::name)),
            ("outcome", error_kind.map_or("ok", Kind::code)),
        ];
        self.connection
            .ctx
            .metrics
            .sqs_calls
            .get_or_create(&labels)
            .inc();

        let body = outcome.unwrap_or_else(|error| {
            narad_sqs::answer::Answer::error(self.protocol, &error, &self.request_id)
        });
        let mut reply = response_with_body(
            error_kind.map_or(200, Kind::status),
            self.protocol.content_type(),
            body,
        );

        let header_value = |text: String| HeaderValue::try_from(text).expect("it is ASCII");

        let must_close =
            !self.may_stay || self.connection.state.unauthenticated_bytes_left().is_some();
        let headers = reply.headers_mut();
        headers.insert("x-amzn-requestid", header_value(self.request_id));
        if let Some(kind) = error_kind
            && self.protocol == Protocol::Json
        {
            let query_error = format!("{};{}", kind.code(), kind.party());
            headers.insert("x-amzn-query-error", header_value(query_error));
        }

        let route = self.action.map_or("none", Action::name);
        super::reply::report_ignored_names(
            &self.ignored,
            &mut reply,
            route,
            self.connection.caller.from,
        );

        if must_close {
            reply
                .headers_mut()
                .insert(CONNECTION, HeaderValue::from_static("close"));
        }
        reply
    }
}
