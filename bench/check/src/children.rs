//! The children of a check: each must end up with every acknowledged record, by content.

use crate::error::{RigError, call};
use crate::limits::RETRY_PAUSE;
use crate::load::Load;
use crate::own_topic::child_prefix;
use crate::replay;
use crate::servers::Servers;
use narad_wire::client::{Attach, Client, Settings, TopicView};
use std::time::Instant;

/// Of every second child: long enough for records to be pending when their partition moves.
const DELAY_MS: u64 = 3_000;

/// What a child holds at the end.
#[derive(Debug, serde::Serialize)]
pub struct Received {
    /// The child.
    pub name: String,
    /// Records in its logs.
    pub records: u64,
    /// Acknowledged records that are not among them as they were sent.
    pub lost: u64,
}

/// The children `PARENT-child-1` to `-count`; makes those that are missing.
pub(crate) async fn create(
    servers: &Servers,
    parent: &TopicView,
    count: u64,
) -> Result<Vec<TopicView>, RigError> {
    let mut children = Vec::new();
    for n in 1..=count {
        let name = format!("{}{n}", child_prefix(&parent.name));
        let attach = Attach {
            parent: parent.name.clone(),
            delay_ms: (n - 1) % 2 * DELAY_MS,
            from_start: false,
        };
        let child = if parent.children.iter().any(|child| child.name == name) {
            servers.next().describe_topic(&name).await
        } else {
            servers
                .next()
                .create_child(&name, 0, &Settings::default(), &attach)
                .await
                .map(|attached| attached.topic)
        };
        children.push(call("creating a child", child)?);
    }
    Ok(children)
}

/// Records that a child lacks, if every owner answers.
pub async fn lag(client: &Client, parent: &str, name: &str) -> Option<u64> {
    let children = client.describe_topic(parent).await.ok()?.children;
    children
        .iter()
        .find(|child| child.name == name && child.lag_complete)
        .map(|child| child.lag_records)
}

/// Gives the children until a deadline to catch up, and reads them back. The ledger forgets what
/// earlier replays found.
pub(crate) async fn read_back(
    load: &Load,
    servers: &Servers,
    children: Vec<TopicView>,
    until: Instant,
) -> Result<Vec<Received>, RigError> {
    let mut received = Vec::new();
    for TopicView {
        name, partitions, ..
    } in children
    {
        while lag(servers.next(), &load.topic, &name).await != Some(0) && Instant::now() < until {
            glommio::timer::sleep(RETRY_PAUSE).await;
        }
        load.ledger.borrow_mut().forget_logged();
        let records = replay::topic(load, servers, &name, partitions.len() as u32)
            .await?
            .records;
        received.push(Received {
            name,
            records,
            lost: load.ledger.borrow().totals(true).lost_in_log,
        });
    }
    Ok(received)
}
