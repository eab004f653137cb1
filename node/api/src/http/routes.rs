//! Which handler answers which request, and the checks that come before it.

use super::bodies::{BatchRequestBody, Json, NoQuery, RequestBody};
use super::call::{HttpCall, Input, is_cross_origin, joined_header_values, refuse_foreign_host};
use super::connection::HttpConnection;
use super::go_leniency::is_route_of_go_narad;
use super::leases::{self, Ack, Extend, Nack, Postpone, Reject, Unread};
use super::query::RouteInputs;
use super::reply::{HandlerResult, Problem, Reply};
use super::{
    batches, children, cluster, go, go_batches, idempotency, jobs, limits, openapi, page, queues,
    records, redrive, schedules, sqs, topics, users,
};
use futures::future::LocalBoxFuture;
use hyper::body::Incoming;
use hyper::header::{ALLOW, CONNECTION, HeaderValue};
use hyper::http::request::Parts;
use narad_core::access::Operation;
use narad_text::json::line::NewRecord;
use narad_text::json::options::{self, AcceptedFieldNames, KnownRequestOption};
use std::sync::LazyLock;

struct Route {
    method: &'static str,
    path: &'static str,
    summary: &'static str,
    operation: Operation,
    describe: fn(&mut schemars::SchemaGenerator) -> serde_json::Value,
    takes: fn() -> &'static RouteInputs,
    run: for<'a> fn(
        &'a HttpCall<'a>,
        Input,
        &'static RouteInputs,
    ) -> LocalBoxFuture<'a, HandlerResult<Reply>>,
}

macro_rules! route {
    ($method:ident $path:literal => $handler:path, $operation:expr, $summary:expr, $describe:expr) => {
        Route {
            method: stringify!($method),
            path: $path,
            summary: $summary,
            operation: $operation,
            describe: $describe,
            takes: || {
                static TAKES: LazyLock<RouteInputs> = LazyLock::new(|| takes($handler));
                &TAKES
            },
            run: |call, input, takes| Box::pin(call.run(input, takes, $handler)),
        }
    };
    ($method:ident $path:literal => $handler:path, $operation:expr) => {
        route!($method $path => $handler, $operation, "", |_| serde_json::Value::Null)
    };
}

macro_rules! routes {
    ($($method:ident $path:literal => $handler:path, $summary:literal;)*) => {
        &[$(route!(
            $method $path => $handler,
            Operation::for_method_or_route(concat!(stringify!($method), " ", $path)),
            $summary,
            |schemas| openapi::operation(schemas, $handler)
        )),*]
    };
}

/// The route table, busiest first. Each route is also listed in `narad_core::access`.
static ROUTES: &[Route] = routes! {
    POST "/v1/topics/{topic}/produce" => records::produce, "Store one record";
    GET "/v1/topics/{topic}/consume" => records::consume, "Lease one record, or read the one at an offset; 410 if that is deleted or damaged";
    POST "/v1/topics/{topic}/ack" => leases::one::<Ack>, "Ack, extend or give back one lease";
    GET "/v1/topics/{topic}/records" => super::replay::replay, "Read records without leases";
    POST "/v1/topics/{topic}/records" => batches::produce, "Store many records";
    POST "/v1/topics/{topic}/leases" => batches::consume, "Lease many records";
    POST "/v1/topics/{topic}/acks" => leases::many::<Ack>, "Ack, extend or give back many leases";
    POST "/v1/topics/{topic}/nack" => leases::one::<Nack>, "Give back one lease";
    POST "/v1/topics/{topic}/nacks" => leases::many::<Nack>, "Give back many leases";
    POST "/v1/topics/{topic}/extend" => leases::one::<Extend>, "Extend one lease";
    POST "/v1/topics/{topic}/extends" => leases::many::<Extend>, "Extend many leases";
    POST "/v1/topics/{topic}/postpone" => leases::one::<Postpone>, "Give back one lease for later, without counting its delivery";
    POST "/v1/topics/{topic}/postpones" => leases::many::<Postpone>, "Postpone many leases";
    POST "/v1/topics/{topic}/reject" => leases::one::<Reject>, "Make a dead letter of one record in flight";
    POST "/v1/topics/{topic}/rejects" => leases::many::<Reject>, "Reject many leases";
    POST "/v1/topics/{topic}/unread" => leases::many::<Unread>, "Give back many leases whose jobs have not run, at once and without counting their delivery";
    POST "/v1/topics/{topic}/cancel" => queues::cancel, "End the unfinished job that has a dedup id; 404 if there is none";
    GET "/v1/topics" => topics::list, "List topics";
    POST "/v1/topics" => topics::create, "Create a topic";
    GET "/v1/topics/{topic}" => topics::describe, "Describe a topic";
    PATCH "/v1/topics/{topic}" => topics::alter, "Change a topic's settings, or add partitions";
    DELETE "/v1/topics/{topic}" => topics::delete, "Delete a topic with its records; the header Narad-Touches names other affected topics";
    GET "/v1/topics/{topic}/age" => topics::age, "The age of the oldest record that is due";
    GET "/v1/topics/{topic}/owners" => topics::owners, "Which node owns each partition; it waits for no other node";
    POST "/v1/topics/{topic}/purge" => queues::purge, "End every record of a topic; 503 if a node was left out";
    POST "/v1/topics/{topic}/purge-key" => queues::purge_key, "End every record with one key; 503 if a node was left out";
    GET "/v1/topics/{topic}/keys" => queues::keys, "List the keys that have the most jobs";
    POST "/v1/topics/{topic}/pause" => queues::pause, "Stop a topic's deliveries";
    DELETE "/v1/topics/{topic}/pause" => queues::pause, "Resume a topic's deliveries";
    GET "/v1/topics/{topic}/consumers" => queues::consumers, "List a topic's consumers";
    GET "/v1/topics/{topic}/jobs" => jobs::list, "List or search the ready, in-flight or delayed records, with the reasons of their last failures";
    POST "/v1/topics/{topic}/give-back" => queues::give_back, "Make one record due now, whoever holds it";
    POST "/v1/topics/{topic}/dead-letter" => queues::dead_letter, "Move one record to the dead-letter topic";
    POST "/v1/topics/{topic}/discard" => queues::discard, "Ack one record, whoever holds it";
    POST "/v1/topics/{topic}/redrive-one" => queues::redrive_one, "Send one dead letter back; 409 if it is done, is in flight or has no source, or a redrive runs";
    POST "/v1/topics/{topic}/redrive" => redrive::start, "Start to send a topic's dead letters back; 409 if a redrive runs, or the topic is paused or is no dead-letter topic";
    GET "/v1/topics/{topic}/redrive" => redrive::latest, "How far the latest redrive has come";
    DELETE "/v1/topics/{topic}/redrive" => redrive::cancel, "Cancel the running redrive";
    GET "/v1/topics/{topic}/schedules" => schedules::list, "List a topic's schedules with their next and last runs";
    PUT "/v1/topics/{topic}/schedules/{name}" => schedules::set, "Create or replace a schedule; a pause stays, and with the same timing so does the next run";
    DELETE "/v1/topics/{topic}/schedules/{name}" => schedules::delete, "Delete a schedule; 404 if there is none";
    POST "/v1/topics/{topic}/schedules/{name}/pause" => schedules::pause, "Pause a schedule";
    DELETE "/v1/topics/{topic}/schedules/{name}/pause" => schedules::pause, "Resume a schedule; nothing is caught up";
    GET "/v1/topics/{topic}/children" => children::list, "List a topic's children";
    POST "/v1/topics/{topic}/children" => children::attach, "Attach a child";
    DELETE "/v1/topics/{topic}/children/{child}" => children::detach, "Detach a child; the header Narad-Touches counts the records that it will not get";
    GET "/v1/users" => users::list, "List users";
    POST "/v1/users" => users::add, "Add a user";
    GET "/v1/users/{username}" => users::describe, "Describe a user";
    DELETE "/v1/users/{username}" => users::delete, "Delete a user";
    PUT "/v1/users/{username}/grants" => users::set_grants, "Replace a user's grants";
    PUT "/v1/users/{username}/quota" => users::set_quota, "Set how many partitions a user may create";
    PUT "/v1/users/{username}/password" => users::set_password, "Replace a user's password";
    GET "/v1/cluster/members" => cluster::members, "List members";
    GET "/v1/cluster/moves" => cluster::moves, "List running and finished moves";
    GET "/v1/cluster/plan" => cluster::plan, "What the planner would move";
    GET "/v1/cluster/members/{id}/decommission" => cluster::dry_run, "What a decommission would move";
    POST "/v1/cluster/members/{id}/decommission" => cluster::decommission, "Drain a node and remove it";
    DELETE "/v1/cluster/members/{id}/decommission" => cluster::keep, "Cancel a decommission";
    GET "/v1/cluster/members/{id}/forget" => cluster::loss, "What giving up a dead node would lose";
    POST "/v1/cluster/members/{id}/forget" => cluster::forget, "Give up a dead node";
    GET "/v1/cluster/members/{id}/can-stop" => cluster::can_stop, "Whether a node may be stopped now; 503 with the reasons if not";
    POST "/v1/cluster/finalize-upgrade" => cluster::finalize_upgrade, "End the time in which nodes can go back to an earlier release; 409 while their releases differ";
    GET "/v1/cluster/pause" => cluster::pause, "Whether rebalancing is paused";
    POST "/v1/cluster/pause" => cluster::pause, "Pause rebalancing";
    DELETE "/v1/cluster/pause" => cluster::pause, "Resume rebalancing";
    GET "/v1/cluster/throttle" => cluster::throttle, "How fast copies may be";
    PUT "/v1/cluster/throttle" => cluster::set_throttle, "Set how fast copies may be";
    GET "/healthz" => cluster::health, "Whether the process runs";
    GET "/readyz" => cluster::ready, "Whether the node serves";
    GET "/metrics" => cluster::metrics, "Metrics for Prometheus";
    GET "/v1/openapi.json" => document, "This description";
    GET "/" => page::file, "The web page";
    GET "/page.js" => page::file, "Its script";
    GET "/address.js" => page::file, "A part of its script";
    GET "/cards.js" => page::file, "A part of its script";
    GET "/figures.js" => page::file, "A part of its script";
    GET "/jobs.js" => page::file, "A part of its script";
    GET "/moves.js" => page::file, "A part of its script";
    GET "/orders.js" => page::file, "A part of its script";
    GET "/overview.js" => page::file, "A part of its script";
    GET "/parts.js" => page::file, "A part of its script";
    GET "/redrive.js" => page::file, "A part of its script";
    GET "/schedules.js" => page::file, "A part of its script";
    GET "/tail.js" => page::file, "A part of its script";
    GET "/text.js" => page::file, "A part of its script";
    GET "/topic.js" => page::file, "A part of its script";
    GET "/page.css" => page::file, "Its style";
};

/// Routes under `/go` only. They are not in the OpenAPI document, and other routes do not refuse
/// their options. One whose path is also in [`ROUTES`] answers only requests for a batch.
static GO_BATCH_ROUTES: &[Route] = &[
    route!(POST "/v1/topics/{topic}/produce/batch" => go_batches::produce, Operation::Produce),
    route!(GET "/v1/topics/{topic}/consume" => go_batches::consume, Operation::Consume),
    route!(POST "/v1/topics/{topic}/ack" => go_batches::ack, Operation::Consume),
];

fn routes_for(is_go_client: bool) -> impl Iterator<Item = &'static Route> {
    let more = if is_go_client { GO_BATCH_ROUTES } else { &[] };
    ROUTES.iter().chain(more)
}

/// The field names accepted in a JSON record line outside HTTP, as in `narad produce --from-json`.
pub static LINE_NAMES: LazyLock<AcceptedFieldNames> =
    LazyLock::new(|| BatchRequestBody::<NewRecord<'_>>::names(all_options));

fn takes<Q: schemars::JsonSchema, B: RequestBody, R>(
    _handler: impl AsyncFn(&HttpCall<'_>, Q, B) -> HandlerResult<R>,
) -> RouteInputs {
    RouteInputs::from_handler_types::<Q, B>(all_options)
}

fn all_options() -> &'static [KnownRequestOption] {
    static ALL: LazyLock<Vec<KnownRequestOption>> = LazyLock::new(|| {
        options::collect_known_options(ROUTES.iter().flat_map(|route| {
            let takes = (route.takes)();
            [&takes.query, &takes.body].map(|names| (route.method, route.path, names))
        }))
    });
    &ALL
}

async fn document(
    _: &HttpCall<'_>,
    _: NoQuery,
    (): (),
) -> HandlerResult<Json<&'static serde_json::Value>> {
    static DOCUMENT: LazyLock<serde_json::Value> = LazyLock::new(|| {
        openapi::build_document(ROUTES.iter().map(|route| openapi::RouteEntry {
            method: route.method,
            path: route.path,
            summary: route.summary,
            is_produce: route.is_produce(),
            describe: route.describe,
        }))
    });
    Ok(Json(&*DOCUMENT))
}

impl Route {
    /// Matches a URL path against this route, and returns the values of the path parameters.
    fn args<'a>(&self, path: &'a str) -> Option<Vec<&'a str>> {
        let mut given = path.split('/').filter(|part| !part.is_empty());
        let mut args = Vec::new();
        for wanted in self.path.split('/').filter(|part| !part.is_empty()) {
            match given.next()? {
                arg if wanted.starts_with('{') => args.push(arg),
                part if part == wanted => {}
                _ => return None,
            }
        }
        given.next().is_none().then_some(args)
    }

    /// Whether the route is read-only. Consuming is a GET, and takes a lease.
    fn is_safe(&self) -> bool {
        self.method == "GET" && !self.path.ends_with("/consume")
    }

    fn is_produce(&self) -> bool {
        self.method == "POST"
            && (self.path.ends_with("/produce") || self.path.ends_with("/records"))
    }

    fn answers(&self, method: &str) -> bool {
        self.method == method || (method == "HEAD" && self.is_safe())
    }

    /// Reads the request, and runs the handler of this route or of its batch form under `/go`.
    async fn handle(&self, call: &HttpCall<'_>, body: Incoming) -> HandlerResult<Reply> {
        let (body, _body_memory) = call.read_route_body(body, (self.takes)()).await?;

        // A request that changes nothing is idempotent anyway.
        if idempotency::has_key(call) && !self.is_safe() && !self.is_produce() {
            return Err(idempotency::route_cannot_obey());
        }

        let is_batch = call.go && go_batches::asks_for_batch(call, self.path, &body);
        let batch_form = GO_BATCH_ROUTES
            .iter()
            .find(|form| is_batch && form.path == self.path);
        let route = batch_form.unwrap_or(self);

        let inputs = (route.takes)();
        let input = call.gather_input(body, inputs)?;
        (route.run)(call, input, inputs).await
    }
}

/// Answers one HTTP request, and decides whether its connection stays open.
pub(super) async fn route_http_request(
    connection: &HttpConnection,
    request: hyper::Request<Incoming>,
) -> Reply {
    let (head, body) = request.into_parts();
    if sqs::is_sqs_request(&head) {
        // In SQS, even a GET can change state.
        let is_safe = false;
        let checked = check_request(connection, &head, is_safe);
        // Boxed, so that the future of every other request stays small.
        return Box::pin(sqs::handle_sqs_request(connection, &head, body, checked)).await;
    }

    let go_client_path = head
        .uri
        .path()
        .strip_prefix(go::GO_CLIENT_PATH_PREFIX)
        .filter(|path| path.starts_with('/'));
    let path = go_client_path.unwrap_or(head.uri.path());
    let is_go_client = go_client_path.is_some();
    let matched_route = routes_for(is_go_client)
        .filter(|route| route.answers(head.method.as_str()))
        .find_map(|route| Some((route, route.args(path)?)));
    let (route, args) = matched_route.unzip();
    let template = route.map_or("", |route| route.path);
    let call = HttpCall {
        connection,
        head: &head,
        args: args.unwrap_or_default(),
        go: is_go_client,
        has_go_ways: is_go_client && is_route_of_go_narad(template),
        operation: route.map_or(Operation::Greet, |route| route.operation),
        response_memory: Default::default(),
        body_unread: (!hyper::body::Body::is_end_stream(&body)).into(),
        unreached: Default::default(),
        reports_condition: false.into(),
    };

    let handling = async {
        let is_safe = route.map_or(head.method.is_safe(), Route::is_safe);
        check_request(connection, &head, is_safe)?;
        match route {
            Some(route) => route.handle(&call, body).await,
            None => Ok(no_route(path, is_go_client)),
        }
    };
    let mut reply = handling.await.unwrap_or_else(Problem::into_http_response);

    if is_go_client {
        reply = go::rewrite_for_go_client(&call, template, reply);
    }
    super::reply::report_unreached_owners(&call.unreached.take(), &mut reply);
    if call.reports_condition.get() {
        super::reply::report_condition(&connection.ctx, &mut reply);
    }

    // Admin routes close the connection unless keep-alive is requested, since scripts read their
    // responses to EOF.
    let wants_keep_alive = is_go_client
        || template.starts_with("/v1/topics/{topic}/")
        || joined_header_values(&head.headers, "connection").contains("keep-alive");
    if !wants_keep_alive
        || call.body_unread.get()
        || connection.state.unauthenticated_bytes_left().is_some()
        || matches!(reply.status().as_u16(), 401 | 429)
    {
        reply
            .headers_mut()
            .insert(CONNECTION, HeaderValue::from_static("close"));
    }
    reply
}

/// The checks that every HTTP request goes through. `is_safe` means that it changes nothing.
fn check_request(connection: &HttpConnection, head: &Parts, is_safe: bool) -> HandlerResult<()> {
    let too_large = |message| {
        Err(Problem::new(
            431,
            "invalid",
            message,
            "send fewer or shorter headers",
        ))
    };

    if head.headers.len() > limits::HTTP_HEADERS_MAX {
        return too_large("too many headers");
    }

    let url = head.uri.path_and_query().map_or("", |url| url.as_str());
    let header_bytes: usize = head
        .headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len())
        .sum();
    let excess_bytes = (url.len() + header_bytes).saturating_sub(limits::HTTP_HEAD_MAX_BYTES);
    // A long nack reason is truncated later, so it must not trip this size limit. The read buffer
    // bounds it.
    let reason_bytes = || {
        let mut pairs = head.uri.query().unwrap_or_default().split('&');
        pairs
            .find(|pair| pair.starts_with("reason="))
            .map_or(0, str::len)
    };
    if excess_bytes > 0 && excess_bytes > reason_bytes() {
        return too_large("the head of the request is too large");
    }

    if !is_safe && is_cross_origin(&head.headers) {
        return Err(Problem::new(
            403,
            "crossOrigin",
            "a web page of another origin may not change anything here",
            "use narad, curl or another program",
        ));
    }
    refuse_foreign_host(&connection.ctx.config.security, &head.headers)?;

    // Ignoring a method override header would turn the DELETE that cancels a decommission into the
    // POST that starts one.
    if let Some((_, method)) = head
        .headers
        .iter()
        .find(|(name, _)| name.as_str() == "x-http-method-override")
        && method != head.method.as_str()
    {
        return Err(Problem::bad_request(
            "X-HTTP-Method-Override is not taken",
            "send the request with that method",
        ));
    }

    Ok(connection
        .caller
        .authorize(&connection.ctx, Operation::Greet, "")?)
}

/// The reply if no route matches: 405 if the path takes other methods, or else 404.
fn no_route(path: &str, is_go_client: bool) -> Reply {
    let mut methods: Vec<_> = routes_for(is_go_client)
        .filter(|route| route.args(path).is_some())
        .map(|route| {
            if route.is_safe() {
                "GET, HEAD"
            } else {
                route.method
            }
        })
        .collect();
    methods.dedup();

    if methods.is_empty() {
        let hint = "see /healthz /readyz /metrics /v1/cluster/members /v1/cluster/moves /v1/cluster/plan /v1/cluster/pause /v1/topics";
        return Problem::new(
            404,
            "unknownPath",
            format!(
                "there is nothing at {}",
                narad_base::faults::truncated_and_redacted(path)
            ),
            hint,
        )
        .into_http_response();
    }

    let allowed = methods.join(", ");
    let mut reply = Problem::new(
        405,
        "wrongMethod",
        format!("this path takes {allowed}"),
        "change the method",
    )
    .into_http_response();
    reply
        .headers_mut()
        .insert(ALLOW, allowed.parse().expect("names of methods"));
    reply
}
