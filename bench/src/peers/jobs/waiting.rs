//! Workers that wait for the jobs of a separate producer.

use super::{BODY, Protocol, Worker, Workers};
use crate::error::{RigError, wrong};
use crate::limits::{CALL_DEADLINE, RECORD_BYTES, TOPIC};
use crate::rig::bench_cluster::Measured;
use crate::rig::callers::Caller;
use narad_core::ids::PartitionIndex;
use narad_wire::client::{Client, Record};
use narad_wire::error::WireError;
use narad_wire::runtime::{Glommio, tasks, within};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::{RwLock, Semaphore};

/// What the workers tell the producer.
struct Arrivals {
    /// A permit for each job that a worker has taken. It is closed when a worker fails.
    jobs: Semaphore,
    failure: RefCell<Option<WireError>>,
    /// While this is locked, a worker that has a job takes no other.
    hold: RwLock<()>,
}

/// The workers run until this is dropped.
pub(crate) struct WaitingWorkers {
    producer: Workers,
    arrivals: Rc<Arrivals>,
    _tasks: Vec<tasks::Task<()>>,
}

async fn work(mut worker: Worker, arrivals: Rc<Arrivals>) {
    loop {
        match worker.take().await {
            Ok(true) => arrivals.jobs.add_permits(1),
            Ok(false) => continue,
            Err(error) => {
                arrivals.failure.replace(Some(error));
                return arrivals.jobs.close();
            }
        }
        drop(arrivals.hold.read().await);
    }
}

impl WaitingWorkers {
    /// Spreads the workers evenly over the nodes.
    pub(crate) async fn start(
        cluster: &Measured,
        protocol: Protocol,
        count: usize,
    ) -> Result<Self, RigError> {
        let arrivals = Rc::new(Arrivals {
            jobs: Semaphore::new(0),
            failure: RefCell::default(),
            hold: RwLock::default(),
        });
        let workers = Workers::of_node(cluster, protocol, count)
            .await?
            .idle
            .take();
        let start = |worker| tasks::spawn(work(worker, arrivals.clone()));
        Ok(Self {
            producer: Workers::of_node(cluster, protocol, 1).await?,
            _tasks: workers.into_iter().map(start).collect(),
            arrivals,
        })
    }

    async fn until_taken(&self, jobs: usize) -> Result<(), WireError> {
        let taken = async {
            let permits = self.arrivals.jobs.acquire_many(jobs as u32).await;
            let failure = |_| {
                self.arrivals
                    .failure
                    .take()
                    .unwrap_or_else(|| wrong("a worker has failed"))
            };
            permits.map(|permits| permits.forget()).map_err(failure)
        };
        within(&Glommio, CALL_DEADLINE, taken).await
    }

    /// Sends one job each for so many workers to a partition's owner, and returns the time until
    /// the last has its job.
    pub(crate) async fn send_to_all(
        &self,
        client: &Client,
        partition: PartitionIndex,
        jobs: usize,
    ) -> Result<Duration, WireError> {
        let topic = client.describe_topic(TOPIC).await?;
        let members = client.members().await?;
        let owner = &topic.partitions[partition.0 as usize].owner;
        let owner = members
            .members
            .into_iter()
            .find(|member| member.id == *owner);
        let owner = Client::new(vec![
            owner.ok_or_else(|| wrong("an owner is no member"))?.addr,
        ]);
        owner.info().await?;
        let records = vec![Record::new(BODY.to_vec()); jobs];
        let _hold = self.arrivals.hold.write().await;
        let began = Instant::now();
        for stored in owner.produce_once(TOPIC, &records, Some(partition)).await? {
            stored?;
        }
        self.until_taken(jobs).await?;
        Ok(began.elapsed())
    }
}

impl Caller for WaitingWorkers {
    async fn call(&self, _: usize) -> Result<u64, WireError> {
        self.producer.with_worker(Worker::produce).await?;
        self.until_taken(1).await.map(|()| 1)
    }

    fn record_bytes(&self) -> u64 {
        RECORD_BYTES as u64
    }
}
