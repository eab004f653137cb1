//! Produce over HTTP against the same calls over Cap'n Proto. Bodies are text and are made beforehand.

use super::{Bench, PARTITIONS, TOPIC};
use crate::http::Http;
use crate::limits::RECORD_BYTES;
use crate::report::bars::{Bar, Bound};
use crate::rig::callers::{Caller, ProduceCaller};
use crate::rig::drive::{self, Until, slots};
use crate::rig::{RigError, call};
use hyper::body::Bytes;
use narad_wire::error::WireError;
use serde_json::{Map, Value, json};
use std::rc::Rc;

/// Records a call, connections, the least share, and the bar's name.
const SHAPES: [(usize, usize, f64, &str); 2] = [
    (
        1_000,
        1,
        0.3,
        "HTTP, batches of 1,000 on one connection: share of Cap'n Proto",
    ),
    (
        1,
        64,
        0.7,
        "HTTP, one record a call on 64 connections: share of Cap'n Proto",
    ),
];

struct HttpCaller {
    http: Http,
    path: String,
    body: Bytes,
    records: u64,
}

impl Caller for HttpCaller {
    async fn call(&self, _: usize) -> Result<u64, WireError> {
        match self.http.post(&self.path, self.body.clone()).await?.0 {
            200 | 202 => Ok(self.records),
            status => Err(WireError::Protocol {
                message: format!("status {status}: not every record was stored"),
            }),
        }
    }

    fn record_bytes(&self) -> u64 {
        RECORD_BYTES as u64
    }
}

pub(super) async fn bars(
    bench: &Bench<'_>,
    figures: &mut Map<String, Value>,
) -> Result<Vec<Bar>, RigError> {
    let payload: String = ('a'..='z').cycle().take(RECORD_BYTES).collect();
    let mut bars = Vec::new();
    for (records, connections, least, name) in
        SHAPES.into_iter().filter(|shape| bench.args.wants(shape.3))
    {
        let http = match Http::of(bench.cluster.client(), Default::default()).await {
            Ok(http) => http,
            Err(error) => {
                eprintln!("not measured: {name}: {error}");
                continue;
            }
        };
        eprintln!("measuring: {name}");
        let (route, body) = match records {
            1 => ("produce", payload.clone()),
            _ => (
                "records",
                format!("{}\n", json!({ "payload": payload })).repeat(records),
            ),
        };
        let http = Rc::new(HttpCaller {
            http,
            path: format!("/v1/topics/{TOPIC}/{route}"),
            body: body.into(),
            records: records as u64,
        });
        let rpc = Rc::new(call(
            "connecting",
            ProduceCaller::connect(
                bench.cluster.servers(),
                connections,
                TOPIC,
                (records, RECORD_BYTES),
            )
            .await,
        )?);
        let (until, cpu) = (Until::Time(bench.args.slot()), bench.cluster.cpu());
        let (mut over_http, mut over_rpc) = (Vec::new(), Vec::new());
        for turn in 0..=bench.args.pairs {
            bench.cluster.fresh(TOPIC, PARTITIONS).await?;
            for side in [turn, turn + 1] {
                match side % 2 {
                    0 => over_http
                        .push(drive::closed(&http, connections, until, cpu, bench.stop).await?),
                    _ => over_rpc
                        .push(drive::closed(&rpc, connections, until, cpu, bench.stop).await?),
                }
            }
        }
        // The first pair warms up.
        let ratios: Vec<f64> = over_http
            .iter()
            .zip(&over_rpc)
            .skip(1)
            .map(|(http, rpc)| http.records_per_s() / rpc.records_per_s())
            .collect();
        bars.push(Bar::paired(name, &ratios, Bound::AtLeast(least)));
        figures.insert(
            format!("http_{records}"),
            json!({ "http": slots(&over_http[1..]), "capnp": slots(&over_rpc[1..]) }),
        );
    }
    Ok(bars)
}
