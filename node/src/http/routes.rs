//! Which handler answers which request, and the checks that come before it.

use super::call::{Call, header, is_cross_origin};
use super::connection::Connection;
use super::reply::{Problem, Reply};
use super::{cluster, limits, topics};
use futures::future::LocalBoxFuture;
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use hyper::header::{ALLOW, CONNECTION, HeaderValue};
use hyper::http::request::Parts;

struct Route {
    method: &'static str,
    path: &'static str,
    handler: for<'a> fn(&'a Call<'a>) -> LocalBoxFuture<'a, Result<Reply, Problem>>,
}

macro_rules! routes {
    ($($method:ident $path:literal => $handler:path,)*) => {
        &[$(Route { method: stringify!($method), path: $path, handler: |call| Box::pin($handler(call)) }),*]
    };
}

const ROUTES: &[Route] = routes! {
    GET "/healthz" => cluster::health,
    GET "/readyz" => cluster::ready,
    GET "/metrics" => cluster::metrics,
    GET "/v1/cluster/members" => cluster::members,
    GET "/v1/cluster/moves" => cluster::moves,
    GET "/v1/cluster/plan" => cluster::plan,
    GET "/v1/cluster/members/{id}/decommission" => cluster::dry_run,
    POST "/v1/cluster/members/{id}/decommission" => cluster::decommission,
    DELETE "/v1/cluster/members/{id}/decommission" => cluster::keep,
    GET "/v1/cluster/members/{id}/forget" => cluster::loss,
    POST "/v1/cluster/members/{id}/forget" => cluster::forget,
    GET "/v1/cluster/pause" => cluster::pause,
    POST "/v1/cluster/pause" => cluster::pause,
    DELETE "/v1/cluster/pause" => cluster::pause,
    GET "/v1/topics" => topics::list,
    GET "/v1/topics/{topic}" => topics::describe,
};

impl Route {
    /// The values of its parameters, if the path is this route's.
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
}

pub(super) async fn answer(connection: &Connection, request: hyper::Request<Incoming>) -> Reply {
    let (head, body) = request.into_parts();
    let mut reply = route(connection, &head, body)
        .await
        .unwrap_or_else(Problem::into_reply);
    // Scripts read these answers up to the end of the connection.
    if !header(&head.headers, "connection").contains("keep-alive") {
        reply
            .headers_mut()
            .insert(CONNECTION, HeaderValue::from_static("close"));
    }
    reply
}

async fn route(connection: &Connection, head: &Parts, body: Incoming) -> Result<Reply, Problem> {
    check_head(head)?;
    ignore(body).await?;
    connection.allow(None);
    let method = match head.method.as_str() {
        "HEAD" => "GET",
        method => method,
    };
    if method != "GET" && is_cross_origin(&head.headers) {
        return Err(Problem::new(
            403,
            "crossOrigin",
            "a web page of another origin may not change anything here",
            "use narad, curl or another program",
        ));
    }
    let path = head.uri.path();
    let mut routes = ROUTES.iter().filter(|route| route.method == method);
    let Some((route, args)) = routes.find_map(|route| Some((route, route.args(path)?))) else {
        return Ok(no_route(path));
    };
    (route.handler)(&Call {
        connection,
        head,
        args,
    })
    .await
}

fn no_route(path: &str) -> Reply {
    let methods: Vec<_> = ROUTES
        .iter()
        .filter(|route| route.args(path).is_some())
        .map(|route| route.method)
        .collect();
    if methods.is_empty() {
        let hint = "see /healthz /readyz /metrics /v1/cluster/members /v1/cluster/moves /v1/cluster/plan /v1/cluster/pause /v1/topics";
        return Problem::new(
            404,
            "unknownPath",
            format!("there is nothing at {path}"),
            hint,
        )
        .into_reply();
    }
    let allowed = methods.join(", ").replace("GET", "GET, HEAD");
    let mut reply = Problem::new(
        405,
        "wrongMethod",
        format!("this path takes {allowed}"),
        "change the method",
    )
    .into_reply();
    reply
        .headers_mut()
        .insert(ALLOW, allowed.parse().expect("names of methods"));
    reply
}

fn bad(status: u16, message: &str) -> Problem {
    Problem::new(
        status,
        "invalid",
        message,
        "send a plain HTTP/1.1 request without a body; no path takes one",
    )
}

fn check_head(head: &Parts) -> Result<(), Problem> {
    if head.headers.len() > limits::HEADERS_MAX {
        return Err(bad(431, "too many headers"));
    }
    let url_bytes = head
        .uri
        .path_and_query()
        .map_or(0, |url| url.as_str().len());
    let header_bytes: usize = head
        .headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len())
        .sum();
    if url_bytes + header_bytes > limits::HEAD_MAX_BYTES {
        return Err(bad(431, "the head of the request is too large"));
    }
    Ok(())
}

async fn ignore(body: Incoming) -> Result<(), Problem> {
    match body.size_hint().exact() {
        None => Err(bad(413, "a body in chunks is not taken")),
        Some(bytes) if bytes > limits::IGNORED_BODY_MAX_BYTES as u64 => {
            Err(bad(413, "the body is too large"))
        }
        Some(_) => body
            .collect()
            .await
            .map(drop)
            .map_err(|_| bad(400, "the body is incomplete")),
    }
}
