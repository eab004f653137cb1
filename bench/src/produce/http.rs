//! Produce over HTTP against the same calls over Cap'n Proto. Bodies are text and are made
//! beforehand.

use super::{Bench, PARTITIONS, TOPIC};
use crate::error::RigError;
use crate::http::Http;
use crate::limits::RECORD_BYTES;
use crate::report::bars::{Bar, Bound};
use crate::rig::callers::Caller;
use crate::rig::drive::{self, Slot, Until, slots};
use crate::rig::rounds::{compare, each};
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
        let (status, body) = self.http.post(&self.path, self.body.clone()).await?;
        match status {
            200 if body.starts_with(b"{") => Ok(self.records),
            202 => Ok(self.records),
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

        let cluster = bench.cluster;
        let until = Until::Time(bench.args.slot());
        let rpc = Rc::new(
            cluster
                .producer(TOPIC, connections, (records, RECORD_BYTES))
                .await?,
        );

        let sides = bench.rounds().of_two(name, async |side| {
            cluster.fresh(TOPIC, PARTITIONS).await?;
            match side {
                0 => drive::closed(&http, connections, until, cluster.cpu(), bench.stop).await,
                _ => drive::closed(&rpc, connections, until, cluster.cpu(), bench.stop).await,
            }
        });
        let [over_http, over_rpc] = &sides.await?;

        let rates = [over_http, over_rpc].map(|side| each(side, Slot::records_per_s));
        compare(&mut bars, name, rates, Bound::AtLeast(least));
        figures.insert(
            format!("http_{records}"),
            json!({ "http": slots(over_http), "capnp": slots(over_rpc) }),
        );
    }
    Ok(bars)
}
