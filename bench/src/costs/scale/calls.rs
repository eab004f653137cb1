//! What calls about one topic cost a node that also has many partitions, consumers or jobs.

use super::Findings;
use super::consumers::WaitingConsumers;
use super::side::Side;
use crate::costs::{CostsArgs, Figures};
use crate::error::{RigError, call};
use crate::ledger::wall_ms;
use crate::limits::TOPIC;
use crate::report::bars::{Bar, Bound};
use crate::rig::bench_cluster::ClusterArgs;
use crate::rig::rounds::{Rounds, each, ratios};
use crate::rig::stock::{self, Stock};
use crate::stop::Stop;
use narad_core::defaults::VISIBILITY_MAX_MS;
use narad_core::ids::{Offset, PartitionIndex, WallMs};
use narad_wire::client::calls::{ReplayRequest, Settle};
use narad_wire::client::{JobState, JobsQuery, Record};
use narad_wire::error::WireError;

/// Every side has so many other topics of one partition. The waiting consumers are theirs.
const OTHER_TOPICS: usize = 100;
/// Many topics as well as many partitions, since a call may visit either.
const MANY_TOPICS: usize = 5_000;
const PARTITIONS_OF_EACH: u32 = 12;
const CONSUMERS: usize = 2_000;
/// They are in the measured topic, where more calls can meet them than in another.
const SCHEDULED_JOBS: u64 = 1_000_000;
/// Beyond the end of any run.
const DUE_IN_MS: u64 = 24 * 3_600_000;
/// Calls of one kind in a round: milliseconds of work, beside which the node's timers are little.
const CALLS: usize = 256;
/// Enough that waking the node and syncing its log do not hide a call's own work.
const AT_ONCE: usize = 16;

#[derive(Clone, Copy)]
enum Beside {
    Little,
    Partitions,
    Consumers,
    ScheduledJobs,
}

impl Beside {
    /// The others are compared with the first.
    const ALL: [Self; 4] = [
        Self::Little,
        Self::Partitions,
        Self::Consumers,
        Self::ScheduledJobs,
    ];

    fn name(self) -> String {
        let partitions = MANY_TOPICS * PARTITIONS_OF_EACH as usize;
        match self {
            Self::Little => format!("beside {OTHER_TOPICS} partitions"),
            Self::Partitions => format!("beside {partitions} partitions"),
            Self::Consumers => format!("beside {CONSUMERS} consumers"),
            Self::ScheduledJobs => format!("beside {SCHEDULED_JOBS} scheduled jobs"),
        }
    }
}

/// A node with the measured topic.
struct Subject {
    stock: Stock,
    consumers: Option<WaitingConsumers>,
    side: Side,
}

impl Subject {
    async fn start(args: &ClusterArgs, beside: Beside, stop: &Stop) -> Result<Self, RigError> {
        eprintln!("preparing: calls {}", beside.name());
        let side = Side::start(args, 1, &[]).await?;
        let stock = Stock::create(side.cluster.client(), TOPIC, &stock::settings(), stop).await?;
        let others = side.create_topics("other", OTHER_TOPICS, 1).await?;

        let mut consumers = None;
        match beside {
            Beside::Little => {}
            Beside::Partitions => {
                side.create_topics("many", MANY_TOPICS, PARTITIONS_OF_EACH)
                    .await?;
            }
            Beside::Consumers => {
                let addr = &side.cluster.servers()[0];
                consumers = Some(WaitingConsumers::start(addr, &others, CONSUMERS).await?);
            }
            Beside::ScheduledJobs => schedule_jobs(&stock).await?,
        }

        Ok(Self {
            stock,
            consumers,
            side,
        })
    }

    async fn round(&mut self) -> Result<Figures, RigError> {
        let Self { stock, side, .. } = &*self;
        let topic = call(
            "describing a topic",
            stock.client.describe_topic(TOPIC).await,
        )?;
        let first_new = Offset(topic.partitions[0].hwm);

        let job = [Record::new("a job")];
        let produce = async |_| stock.produce(&job).await;
        let (produce_us, produced) = side.cpu_us(CALLS, AT_ONCE, produce).await?;

        let mut figures = vec![("produce_cpu_us", produce_us)];
        figures.extend(self.queries(first_new).await?);
        figures.extend(self.deliveries(produced.len()).await?);

        // This changes the metadata. It comes last, since the node goes on reacting to that.
        let pause = async |nth| stock.client.pause_topic(TOPIC, nth % 2 == 0).await;
        let pause = async |nth| call("pausing a topic", pause(nth).await);
        figures.push(("pause_cpu_us", side.cpu_us(CALLS, 1, pause).await?.0));
        call(
            "resuming a topic",
            stock.client.pause_topic(TOPIC, false).await,
        )?;

        self.consumers
            .iter_mut()
            .try_for_each(WaitingConsumers::check)?;
        Ok(figures)
    }

    /// Calls that change nothing, and answer with one record at most.
    async fn queries(&self, first_new: Offset) -> Result<Figures, RigError> {
        let client = &self.stock.client;
        let read = ReplayRequest::open_ended(PartitionIndex(0), first_new, 1, u32::MAX);
        let list = JobsQuery {
            state: JobState::Waiting,
            partition: 0,
            offset: 0,
            one_partition: false,
            max_records: 1,
        };

        Ok(vec![
            self.query("locate_cpu_us", || client.locate(TOPIC)).await?,
            self.query("describe_cpu_us", || client.describe_topic(TOPIC))
                .await?,
            self.query("peek_cpu_us", || client.peek_once(TOPIC, read))
                .await?,
            self.query("replay_cpu_us", || client.replay_once(TOPIC, read))
                .await?,
            self.query("jobs_cpu_us", || client.jobs(TOPIC, list))
                .await?,
            self.query("consumers_cpu_us", || client.consumers(TOPIC))
                .await?,
        ])
    }

    async fn query<T, F: Future<Output = Result<T, WireError>>>(
        &self,
        figure: &'static str,
        ask: impl Fn() -> F,
    ) -> Result<(&'static str, f64), RigError> {
        let ask_once = async |_| call(figure, ask().await.map(drop));
        Ok((figure, self.side.cpu_us(CALLS, AT_ONCE, ask_once).await?.0))
    }

    /// Leases, extends and acks the ready jobs, one in each call.
    async fn deliveries(&self, ready: usize) -> Result<Figures, RigError> {
        let Self { stock, side, .. } = self;
        let take = async |_| Ok(stock.take(1).await?[0].lease);
        let (consume_us, leases) = side.cpu_us(ready, AT_ONCE, take).await?;

        let longer = Settle::Extend {
            visibility_ms: VISIBILITY_MAX_MS as u32,
        };
        let extend = async |nth| stock.settle(&[leases[nth]], longer).await;
        let (extend_us, _) = side.cpu_us(leases.len(), AT_ONCE, extend).await?;

        let ack = async |nth| stock.settle(&[leases[nth]], Settle::Ack).await;
        let (ack_us, acked) = side.cpu_us(leases.len(), AT_ONCE, ack).await?;

        // A slow node has not got through all, and the next round must find the same as this one.
        stock.settle(&leases[acked.len()..], Settle::Ack).await?;
        stock
            .work_off((ready - leases.len()) as u64, &[Settle::Ack])
            .await?;

        Ok(vec![
            ("consume_cpu_us", consume_us),
            ("extend_cpu_us", extend_us),
            ("ack_cpu_us", ack_us),
        ])
    }
}

async fn schedule_jobs(stock: &Stock) -> Result<(), RigError> {
    let mut dues = (wall_ms().0 + DUE_IN_MS..).map(WallMs);
    for count in stock::batches(SCHEDULED_JOBS) {
        let batch = dues.by_ref().take(count as usize);
        let batch: Vec<_> = batch.map(|due| Record::new("later").at(due)).collect();
        stock.produce(&batch).await?;
    }
    Ok(())
}

pub(super) async fn measure(args: &CostsArgs, stop: &Stop) -> Result<Findings, RigError> {
    let mut subjects = Vec::new();
    for beside in Beside::ALL {
        stop.check()?;
        subjects.push(Subject::start(&args.cluster, beside, stop).await?);
    }

    let rounds = Rounds::warm(args.turns.into()).of_many("calls", subjects.len(), async |side| {
        subjects[side].round().await
    });
    let names = Beside::ALL.map(Beside::name);
    let sides: Vec<_> = names.into_iter().zip(rounds.await?).collect();

    let mut bars = Vec::new();
    let (little, little_rounds) = &sides[0];
    for (much, rounds) in &sides[1..] {
        for (nth, (figure, _)) in rounds[0].iter().enumerate() {
            let values = |rounds: &[Figures]| each(rounds, |round| round[nth].1);
            let ratios = ratios(&values(rounds), &values(little_rounds));
            let name = format!("{figure}: {much} / {little}");
            bars.push(Bar::paired(name, &ratios, Bound::AtMost(2.0)));
        }
    }
    Ok(Findings { sides, bars })
}
