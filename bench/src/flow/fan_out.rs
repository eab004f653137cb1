//! What a child costs its parent's producers, and how fast it catches up.
//!
//! Invariants: a measurement with a child ends only when the child has every record.

use super::{
    BATCH, FlowArgs, Marks, PARTITIONS, PRODUCERS, RECORD_BYTES, STALLED_AFTER, TOPIC, produce,
    producer,
};
use crate::children;
use crate::error::{RigError, call};
use crate::report::bars::{Bar, Bound, Pairs};
use crate::rig::bench_cluster::Measured;
use crate::rig::rounds::{Rounds, ratios};
use crate::stop::Stop;
use crate::storage::{place::Place, reading};
use narad_wire::client::{Attach, Settings};
use serde_json::{Value, json};
use std::rc::Rc;
use std::time::{Duration, Instant};

const CHILD: &str = "narad-bench-flow-child";
/// Between two looks at the lag: short beside a measurement, and little work for the node.
const LOOK_EVERY: Duration = Duration::from_millis(2);

struct Run<'a> {
    args: &'a FlowArgs,
    cluster: Measured,
    stop: &'a Stop,
}

/// Both bars and their figures, on one node.
pub(super) async fn measure(args: &FlowArgs, stop: &Stop) -> Result<([Bar; 2], Value), RigError> {
    let run = Run {
        args,
        cluster: Measured::start(&args.cluster, 1).await?,
        stop,
    };
    let rounds = Rounds::cold(args.pairs);
    let label = "produce with a child";
    let produced = rounds
        .of_pair(label, || run.with_child(), || run.twice())
        .await?;

    let place = Place::new(&args.cluster.dir)?;
    narad_storage::prepare_executor(place.dir()).await?;
    run.fresh().await?;
    let backlog = produce(
        &producer(&run.cluster, Marks::None).await?,
        calls(args.backlog),
        &run.cluster,
        stop,
    )
    .await?;
    let drain = async || {
        run.cluster.delete(CHILD).await?;
        run.removed(PARTITIONS).await;
        let began = Instant::now();
        run.attach().await?;
        run.caught_up(backlog.bytes, began).await
    };
    let log = || reading::with_appending(&place);
    let drained = rounds.of_pair("a child's backlog", drain, log).await?;

    let bars = [
        Bar::paired(
            "produce with a child: share of produce into two topics",
            &ratios(&produced.0, &produced.1),
            Bound::AtLeast(1.0),
        ),
        Bar::paired(
            "backlog into a child: share of a log's read and append",
            &ratios(&drained.0, &drained.1),
            Bound::AtLeast(0.7),
        ),
    ];
    let figures = json!({
        "with_child_bytes_per_s": Pairs::of(&produced.0),
        "two_topics_bytes_per_s": Pairs::of(&produced.1),
        "backlog_bytes_per_s": Pairs::of(&drained.0),
        "read_and_append_bytes_per_s": Pairs::of(&drained.1),
    });
    Ok((bars, figures))
}

fn calls(bytes: u64) -> u64 {
    (bytes / (BATCH * RECORD_BYTES) as u64).max(1)
}

impl Run<'_> {
    async fn fresh(&self) -> Result<(), RigError> {
        self.cluster.delete(CHILD).await?;
        self.cluster.fresh(TOPIC, PARTITIONS).await?;
        self.removed(0).await;
        Ok(())
    }

    /// Waits until the node keeps no more than so many logs: deleting the others would share the
    /// disk with a measurement.
    async fn removed(&self, kept: u32) {
        let began = Instant::now();
        let entries = |name: &str| {
            let nodes = std::fs::read_dir(self.cluster.dir())
                .into_iter()
                .flatten()
                .flatten();
            nodes
                .flat_map(|node| node.path().join(name).read_dir())
                .flatten()
                .count()
        };
        while (entries("partitions") > kept as usize || entries("deleting") > 0)
            && began.elapsed() < STALLED_AFTER
        {
            glommio::timer::sleep(LOOK_EVERY).await;
        }
    }

    async fn attach(&self) -> Result<(), RigError> {
        let attach = Attach {
            parent: TOPIC.into(),
            delay_ms: 0,
            from_start: true,
        };
        call(
            "creating a child",
            self.cluster
                .client()
                .create_child(CHILD, 0, &Settings::default(), &attach)
                .await,
        )
        .map(drop)
    }

    /// Bytes a second since `began`, once the child has them.
    async fn caught_up(&self, bytes: u64, began: Instant) -> Result<f64, RigError> {
        let mut least = u64::MAX;
        let mut since = Instant::now();
        while !self.stop.wanted() {
            match children::lag(self.cluster.client(), TOPIC, CHILD).await {
                Some(0) => return Ok(bytes as f64 / began.elapsed().as_secs_f64()),
                Some(lag) if lag < least => (least, since) = (lag, Instant::now()),
                _ if since.elapsed() > STALLED_AFTER => {
                    return Err(RigError::Failed("the child does not catch up".into()));
                }
                _ => {}
            }
            glommio::timer::sleep(LOOK_EVERY).await;
        }
        Err(RigError::Stopped)
    }

    async fn with_child(&self) -> Result<f64, RigError> {
        self.fresh().await?;
        self.attach().await?;
        let caller = producer(&self.cluster, Marks::None).await?;
        let began = Instant::now();
        let slot = produce(&caller, calls(self.args.bytes), &self.cluster, self.stop).await?;
        self.caught_up(slot.bytes, began).await
    }

    async fn twice(&self) -> Result<f64, RigError> {
        self.fresh().await?;
        self.cluster.fresh(CHILD, PARTITIONS).await?;
        let first = producer(&self.cluster, Marks::None).await?;
        let second = self
            .cluster
            .producer(CHILD, PRODUCERS, (BATCH, RECORD_BYTES));
        let second = Rc::new(second.await?);
        let fill = |caller| produce(caller, calls(self.args.bytes), &self.cluster, self.stop);
        let (first, second) = futures::future::try_join(fill(&first), fill(&second)).await?;
        Ok(first.bytes_per_s().min(second.bytes_per_s()))
    }
}
