//! What idle nodes send each other, by the topics that consumers wait on and by the cluster's size.

use super::Findings;
use super::consumers::WaitingConsumers;
use super::side::{Side, first_partition_of};
use super::sockets::{Received, Sockets};
use crate::costs::Figures;
use crate::error::{RigError, call};
use crate::report::bars::{Bar, Bound, median};
use crate::rig::bench_cluster::ClusterArgs;
use crate::rig::stock::all_stored;
use crate::stop::Stop;
use futures::future::try_join;
use glommio::timer::sleep;
use narad_wire::client::{Record, TopicView};
use std::time::{Duration, Instant};

const WAITED_TOPICS: [usize; 2] = [10, 1_000];
/// Each of them owns a partition of each topic.
const OWNERS: usize = 3;
const MEMBERS: [usize; 2] = [3, 15];
/// Long enough for every first poll to reach all owners, and for the voters to be chosen.
const SETTLE: Duration = Duration::from_secs(4);
/// Many heartbeats and rounds of upkeep, and less than a consumer's poll.
const IDLE: Duration = Duration::from_secs(20);
/// Jobs whose way to a waiting consumer is timed, each in another topic.
const TIMED_JOBS: usize = 9;

/// What arrives each second, while nothing happens, at the local addresses that are wanted.
async fn idle_rate(
    side: &mut Side,
    is_wanted: impl Fn(&str) -> bool,
    count: impl Fn(Received) -> u64,
) -> Result<f64, RigError> {
    let pids = side.cluster.own().pids();
    sleep(SETTLE).await;

    let before = Sockets::between(&pids)?;
    let began = Instant::now();
    sleep(IDLE).await;

    let received = Sockets::between(&pids)?.since(&before, is_wanted);
    Ok(count(received) as f64 / began.elapsed().as_secs_f64())
}

/// The bar is of the first figure: the large side's over the small side's.
fn findings(label: &str, sizes: [usize; 2], figures: [Figures; 2], most: f64) -> Findings {
    let [few, many] = sizes;
    let (figure, small) = figures[0][0];
    let (_, large) = figures[1][0];
    let name = format!("{figure}: {many} {label} / {few}");

    let names = sizes.map(|size| format!("{size} {label}"));
    Findings {
        sides: names
            .into_iter()
            .zip(figures.map(|once| vec![once]))
            .collect(),
        bars: vec![Bar::single(
            name,
            "ratio",
            large / small,
            Bound::AtMost(most),
        )],
    }
}

/// A cluster at whose first node a consumer waits on each topic.
struct Tenants {
    topics: Vec<TopicView>,
    consumers: WaitingConsumers,
    side: Side,
}

impl Tenants {
    async fn start(args: &ClusterArgs, count: usize) -> Result<Self, RigError> {
        let side = Side::start(args, OWNERS, &[]).await?;
        let topics = side.create_topics("tenant", count, OWNERS as u32).await?;
        let addr = &side.cluster.servers()[0];

        Ok(Self {
            consumers: WaitingConsumers::start(addr, &topics, count).await?,
            topics,
            side,
        })
    }

    async fn idle_bytes_per_s(&mut self) -> Result<f64, RigError> {
        let bytes_per_s = idle_rate(&mut self.side, |_| true, |all| all.bytes).await?;
        self.consumers.check()?;
        Ok(bytes_per_s)
    }

    /// From the produce at another owner until the consumer has the job, which is its log's first.
    async fn first_job_arrives_us(&mut self) -> Result<f64, RigError> {
        let owner = self.side.cluster.own().ids().remove(1);
        let client = self.side.client_of(1);
        let job = [Record::new("a job")];

        let mut times_us = Vec::new();
        for topic in &self.topics[..TIMED_JOBS] {
            let partition = first_partition_of(topic, &owner)?;
            let began = Instant::now();
            all_stored(
                client
                    .produce_once(&topic.name, &job, Some(partition))
                    .await,
            )?;
            self.consumers.next_job().await?;
            times_us.push(began.elapsed().as_secs_f64() * 1e6);
        }
        Ok(median(&times_us))
    }
}

pub(super) async fn waited_topics(args: &ClusterArgs, stop: &Stop) -> Result<Findings, RigError> {
    let mut few = Tenants::start(args, WAITED_TOPICS[0]).await?;
    let mut many = Tenants::start(args, WAITED_TOPICS[1]).await?;
    stop.check()?;

    let rates = try_join(few.idle_bytes_per_s(), many.idle_bytes_per_s()).await?;
    stop.check()?;

    let figures = async |tenants: &mut Tenants, bytes_per_s| {
        Ok::<_, RigError>(vec![
            ("idle_bytes_per_s", bytes_per_s),
            (
                "first_job_arrives_us",
                tenants.first_job_arrives_us().await?,
            ),
        ])
    };
    let figures = [
        figures(&mut few, rates.0).await?,
        figures(&mut many, rates.1).await?,
    ];
    Ok(findings("topics", WAITED_TOPICS, figures, 3.0))
}

/// The mean of the members that do not lead. Answers to a member's own calls are not counted.
async fn messages_of_member(side: &mut Side) -> Result<Figures, RigError> {
    let view = call(
        "asking for the members",
        side.cluster.client().members().await,
    )?;
    let followers = view
        .members
        .iter()
        .filter(|member| member.id != view.leader);
    let addrs: Vec<_> = followers.map(|member| member.addr.as_str()).collect();

    let all_per_s = idle_rate(side, |local| addrs.contains(&local), |all| all.segments).await?;
    let each_per_min = 60.0 * all_per_s / addrs.len() as f64;
    Ok(vec![("idle_member_messages_per_min", each_per_min)])
}

pub(super) async fn members(args: &ClusterArgs, stop: &Stop) -> Result<Findings, RigError> {
    let mut few = Side::start(args, MEMBERS[0], &[]).await?;
    let mut many = Side::start(args, MEMBERS[1], &[]).await?;
    stop.check()?;

    let figures = try_join(messages_of_member(&mut few), messages_of_member(&mut many)).await?;
    Ok(findings("nodes", MEMBERS, figures.into(), 1.4))
}
