//! Consumers that wait at one node, each on a connection of its own.

use crate::error::{RigError, call, wrong};
use crate::limits::CALL_DEADLINE;
use crate::rig::callers::CONSUME_ROUND;
use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures::{FutureExt, StreamExt};
use narad_wire::client::calls::{self, ConsumeRequest};
use narad_wire::client::{Client, TopicView};
use narad_wire::error::WireError;
use narad_wire::limits::WAIT_MAX_MS;
use narad_wire::runtime::{Glommio, tasks, within};
use std::rc::Rc;
use std::time::Duration;

const LONGEST_POLL: ConsumeRequest = ConsumeRequest {
    max_records: 1,
    wait_ms: WAIT_MAX_MS,
    ..CONSUME_ROUND
};

/// They wait until this is dropped. Each ends with its first job or failure, and reports that.
pub(super) struct WaitingConsumers {
    ended: UnboundedReceiver<Result<(), WireError>>,
    _tasks: Vec<tasks::Task<()>>,
}

impl WaitingConsumers {
    /// Spreads so many consumers evenly over the topics.
    pub(super) async fn start(
        addr: &str,
        topics: &[TopicView],
        count: usize,
    ) -> Result<Self, RigError> {
        let (report, ended) = unbounded();
        let mut tasks = Vec::new();

        for topic in topics.iter().cycle().take(count) {
            let client = Client::new(vec![addr.into()]);
            call("connecting", client.connect(addr, CALL_DEADLINE).await)?;

            let waiting = wait(client, addr.into(), topic.name.clone(), report.clone());
            tasks.push(tasks::spawn(waiting));
        }

        Ok(Self {
            ended,
            _tasks: tasks,
        })
    }

    /// Fails unless all still wait, since a figure would then be of fewer than it says.
    pub(super) fn check(&mut self) -> Result<(), RigError> {
        let ended = self.ended.next().now_or_never().flatten();
        call("waiting for jobs", ended.unwrap_or(Ok(())))
    }

    /// Waits until one of them has a job.
    pub(super) async fn next_job(&mut self) -> Result<(), RigError> {
        let ended = async {
            let ended = self.ended.next().await;
            ended.unwrap_or_else(|| Err(wrong("no consumer waits")))
        };
        call(
            "waiting for a job",
            within(&Glommio, CALL_DEADLINE, ended).await,
        )
    }
}

/// Uses single calls, because the client's own would also ask for the members now and then.
async fn wait(
    client: Client,
    addr: Rc<str>,
    topic: String,
    report: UnboundedSender<Result<(), WireError>>,
) {
    let deadline = CALL_DEADLINE + Duration::from_millis(WAIT_MAX_MS.into());
    let first_job = async {
        let node = client.connect(&addr, CALL_DEADLINE).await?;
        let poll = || calls::consume(&Glommio, &node, &addr, deadline, &topic, LONGEST_POLL);
        while poll().await?.is_empty() {}
        Ok(())
    };

    let _ = report.unbounded_send(first_job.await);
}
