//! Borrows a user's cluster for a benchmark, and gives it back as it was.
//!
//! A benchmark pauses rebalancing, sets the throttle and creates topics. It first writes what it
//! found, and what it will set, to a topic: the *journal*. So if the run is killed, the next one
//! can undo its changes, from any machine. The journal is also a lock, since only one run can
//! create it. A living run adds a record every second, which tells it from one that was killed.
//!
//! Invariants: rebalancing is paused for as long as a benchmark's partitions upset the counts, so
//! none of the user's moves. Only topics with [`SUFFIX`] are deleted. A throttle that an operator
//! has set in the meantime stays, and ends the run, as every other change of the cluster does.

use super::moves::Mover;
use super::stock::all_stored;
use crate::error::{RigError, call};
use futures::FutureExt;
use glommio::timer::sleep;
use narad_cli::stderr_line;
use narad_core::ids::{Offset, PartitionIndex};
use narad_wire::client::calls::ReplayRequest;
use narad_wire::client::{Client, MemberView, Record, Settings, TopicView};
use narad_wire::error::{ErrorCode, WireError};
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::convert::Infallible;
use std::time::{Duration, Instant};

/// How the name of every topic ends that a benchmark makes in a user's cluster.
pub(crate) const SUFFIX: &str = ".narad-bench";
const JOURNAL: &str = "journal.narad-bench";
/// Between two records of a living run.
const BEAT_EVERY: Duration = Duration::from_secs(1);
/// A run that adds no record for so long is taken for dead. That leaves room for a slow sync.
const SILENT_FOR: Duration = Duration::from_secs(10);
/// Records that were sent together can be stored in either order, so the last few are read.
const ENTRIES_READ: u32 = 16;
/// How long the undoing is repeated: enough for an election, or the restart of a node.
const UNDONE_WITHIN: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(200);
const THROTTLE_SET: &str = "someone has set the throttle";

/// One record of the journal.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Entry {
    was_paused: bool,
    /// The throttle before the run, in bytes/s, and whether it was adaptive.
    was_throttle: (u64, bool),
    /// The throttles that the run sets, in bytes/s; 0 is unlimited.
    sets_throttles: Vec<u64>,
    /// A change has had no answer, so it can still take effect after the settings were read. No
    /// change outlasts the wait of the next run.
    #[serde(skip)]
    is_change_in_doubt: bool,
}

impl Entry {
    fn has_set(&self, (bytes_per_s, is_adaptive): (u64, bool)) -> bool {
        !is_adaptive && self.sets_throttles.contains(&bytes_per_s)
    }
}

/// A cluster that a run has borrowed.
pub(crate) struct Loan {
    /// Makes all calls, so that each sees the changes of those before.
    client: Client,
    journal_id: u64,
    entry: RefCell<Entry>,
}

/// Runs `work` without a throttle and without rebalancing, and then undoes everything, also after
/// a failure or a signal.
pub(crate) async fn borrow<T>(
    mover: &Mover,
    work: impl AsyncFnOnce(&Loan) -> Result<T, RigError>,
) -> Result<T, RigError> {
    let loan = Loan::begin(mover.servers.next().clone()).await?;

    let changing = async {
        loan.write_entry().await?;
        loan.take_over().await?;
        let result = futures::select_biased! {
            change = loan.until_disturbed(&mover.nodes).fuse() => return Err(change),
            result = work(&loan).fuse() => result,
            never = loan.beat().fuse() => match never {},
        };

        // A change can end the work before the next look.
        match loan.find_change(&mover.nodes).await {
            Ok(Some(change)) => Err(disturbed(&change)),
            Ok(None) | Err(_) => result,
        }
    };
    let result = mover.stop.abandon_when_wanted(Box::pin(changing)).await;

    if result.is_err() {
        stderr_line!("narad-bench: deleting the benchmark's topics, and restoring the settings");
    }
    match (loan.end().await, result) {
        (Ok(()), result) => result,
        (Err(error), Ok(_)) => Err(error),
        (Err(error), Err(cause)) => Err(RigError::Failed(format!("{cause}; {error}"))),
    }
}

impl Loan {
    async fn begin(client: Client) -> Result<Self, RigError> {
        require_idle(&client).await?;

        // The settings are read under the lock, or they could be those of another run.
        let settings = Settings::default();
        let journal = match client.create_topic(JOURNAL, 1, None, &settings).await {
            Err(error) if error.code() == Some(ErrorCode::TopicExists) => Err(another_run()),
            created => call("creating a topic", created),
        }?;
        let entry = Entry {
            was_paused: call("reading the pause", client.pause_rebalance(None).await)?,
            was_throttle: call("reading the throttle", client.copy_limit(None).await)?,
            sets_throttles: vec![0],
            is_change_in_doubt: false,
        };

        Ok(Self {
            client,
            journal_id: journal.id,
            entry: RefCell::new(entry),
        })
    }

    async fn take_over(&self) -> Result<(), RigError> {
        let pausing = self.client.pause_rebalance(Some(true));
        self.change("pausing rebalancing", pausing).await?;
        self.set_throttle(0).await
    }

    /// Sets the throttle, in bytes/s; 0 lifts it.
    pub(crate) async fn throttle(&self, bytes_per_s: u64) -> Result<(), RigError> {
        let throttle = call("reading the throttle", self.client.copy_limit(None).await)?;
        if !self.entry.borrow().has_set(throttle) {
            return Err(disturbed(THROTTLE_SET));
        }
        self.set_throttle(bytes_per_s).await
    }

    async fn set_throttle(&self, bytes_per_s: u64) -> Result<(), RigError> {
        let is_announced = self.entry.borrow().sets_throttles.contains(&bytes_per_s);
        if !is_announced {
            self.entry.borrow_mut().sets_throttles.push(bytes_per_s);
            self.write_entry().await?;
        }

        let setting = self.client.copy_limit(Some((bytes_per_s, false)));
        self.change("setting the throttle", setting).await
    }

    /// A signal can drop this future while its call is on the way.
    async fn change<T>(
        &self,
        what: &'static str,
        changing: impl Future<Output = Result<T, WireError>>,
    ) -> Result<(), RigError> {
        self.entry.borrow_mut().is_change_in_doubt = true;
        let result = changing.await;

        let is_unknown = result.as_ref().is_err_and(WireError::outcome_unknown);
        self.entry.borrow_mut().is_change_in_doubt = is_unknown;
        call(what, result).map(drop)
    }

    async fn write_entry(&self) -> Result<(), RigError> {
        let value = serde_json::to_vec(&*self.entry.borrow()).expect("an entry is plain data");
        let records = [Record::new(value)];
        all_stored(self.client.produce_once(JOURNAL, &records, None).await)
    }

    async fn beat(&self) -> Infallible {
        loop {
            sleep(BEAT_EVERY).await;
            // The next beat makes up for one that fails.
            let _ = self.write_entry().await;
        }
    }

    /// After a change by others, the figures would be false, or the run would be in their way.
    async fn until_disturbed(&self, nodes: &[MemberView]) -> RigError {
        loop {
            sleep(LOOK_EVERY).await;
            // The run's own calls report a cluster that does not answer.
            if let Ok(Some(change)) = self.find_change(nodes).await {
                return disturbed(&change);
            }
        }
    }

    async fn find_change(&self, nodes: &[MemberView]) -> Result<Option<String>, WireError> {
        let throttle = self.client.copy_limit(None).await?;
        if !self.entry.borrow().has_set(throttle) {
            return Ok(Some(THROTTLE_SET.into()));
        }
        if !self.client.pause_rebalance(None).await? {
            return Ok(Some("someone has resumed rebalancing".into()));
        }

        let members = self.client.members().await?.members;
        Ok(members.iter().find_map(|now| member_change(nodes, now)))
    }

    async fn end(self) -> Result<(), RigError> {
        let entry = self.entry.into_inner();
        undo(&self.client, self.journal_id, Some(&entry)).await
    }
}

/// How a member differs from the nodes that were alive when the run began.
fn member_change(nodes: &[MemberView], now: &MemberView) -> Option<String> {
    let before = nodes.iter().find(|node| node.id == now.id);
    let is_alive = now.status == "alive";
    let change = match before {
        _ if now.draining => "is draining",
        None if is_alive => "has joined",
        Some(_) if !is_alive => "is dead",
        Some(before) if before.incarnation != now.incarnation => "has restarted",
        None | Some(_) => return None,
    };
    Some(format!("{} {change}", now.id))
}

fn disturbed(change: &str) -> RigError {
    RigError::Failed(format!(
        "the run has ended, because {change}; run it again when the cluster is left alone"
    ))
}

fn another_run() -> RigError {
    RigError::Failed("another narad-bench is measuring this cluster; wait until it ends".into())
}

/// Undoes the changes of a run that was killed, if there was one. Fails if that run is alive.
pub(crate) async fn recover(client: &Client) -> Result<(), RigError> {
    let Some(first_look) = call("looking for an earlier run", journal(client).await)? else {
        return Ok(());
    };
    stderr_line!("narad-bench: found the journal of another run; checking whether that has ended");

    let began = Instant::now();
    while began.elapsed() < SILENT_FOR {
        sleep(LOOK_EVERY).await;
        match call("looking for an earlier run", journal(client).await)? {
            None => return Ok(()),
            Some(look) if end_of(&look) > end_of(&first_look) => return Err(another_run()),
            Some(_) => {}
        }
    }

    let entry = last_entry(client, &first_look).await?;
    undo(client, first_look.id, entry.as_ref()).await?;
    stderr_line!(
        "narad-bench: that run was killed; its topics are deleted, and its settings undone"
    );
    Ok(())
}

async fn journal(client: &Client) -> Result<Option<TopicView>, WireError> {
    match client.describe_topic(JOURNAL).await {
        Err(error) if error.code() == Some(ErrorCode::UnknownTopic) => Ok(None),
        described => described.map(Some),
    }
}

fn end_of(journal: &TopicView) -> u64 {
    journal.partitions.first().map_or(0, |only| only.hwm)
}

/// `None` if the run has written nothing, and so has changed no setting.
async fn last_entry(client: &Client, journal: &TopicView) -> Result<Option<Entry>, RigError> {
    let unreadable = |why: String| {
        RigError::Failed(format!(
            "cannot read {JOURNAL}: {why}; start its owner, or undo the earlier run by hand with \
             narad topic delete for each topic *{SUFFIX}, narad cluster throttle and narad cluster \
             resume"
        ))
    };
    if !journal.partitions.iter().all(|only| only.known) {
        return Err(unreadable("its owner does not answer".into()));
    }

    let ask = ReplayRequest::open_ended(
        PartitionIndex(0),
        Offset(end_of(journal).saturating_sub(ENTRIES_READ.into())),
        ENTRIES_READ,
        64 << 10,
    );
    let batch = client.replay_once(JOURNAL, ask).await;
    let batch = batch.map_err(|error| unreadable(error.to_string()))?;

    let mut entries: Vec<Entry> = Vec::new();
    for stored in &batch.records {
        let entry = serde_json::from_slice(&stored.record.value);
        entries.push(entry.map_err(|error| unreadable(error.to_string()))?);
    }
    let completeness = |entry: &Entry| entry.sets_throttles.len();
    Ok(entries.into_iter().max_by_key(completeness))
}

/// Fails while the cluster has work that a benchmark would hold up, or take the throttle off.
pub(crate) async fn require_idle(client: &Client) -> Result<(), RigError> {
    let refuse = |why: String| Err(RigError::Failed(why));

    let members = call("looking at the members", client.members().await)?.members;
    if let Some(member) = members.iter().find(|member| member.draining) {
        let id = &member.id;
        return refuse(format!(
            "{id} is draining, which a benchmark would hold up; wait until it has left"
        ));
    }

    let plan = call("looking at the plan", client.plan().await)?;
    let is_moving = members.iter().any(|member| member.inbound > 0);
    if is_moving || !plan.steps.is_empty() || !plan.later.is_empty() {
        return refuse("partitions are moving; wait with narad cluster moves --wait".into());
    }

    // Without a journal, nothing shows that such a topic is a benchmark's to delete.
    let topics = call("listing the topics", client.list_topics().await)?;
    match topics.iter().find(|topic| topic.name.ends_with(SUFFIX)) {
        None => Ok(()),
        Some(_) if topics.iter().any(|topic| topic.name == JOURNAL) => Err(another_run()),
        Some(TopicView { name, .. }) => refuse(format!(
            "the benchmark needs all names that end in {SUFFIX}; delete the topic {name}"
        )),
    }
}

async fn undo(client: &Client, journal_id: u64, entry: Option<&Entry>) -> Result<(), RigError> {
    let began = Instant::now();
    loop {
        let Err(error) = try_undo(client, journal_id, entry).await else {
            return Ok(());
        };

        let may_pass = error.is_transient() || error.outcome_unknown();
        if !may_pass || began.elapsed() >= UNDONE_WITHIN {
            return Err(RigError::Failed(format!(
                "cannot restore the cluster: {error}; rebalancing may still be paused, \
                 so run narad-bench cluster again, which restores it before it asks"
            )));
        }
        sleep(LOOK_EVERY).await;
    }
}

/// Every step can be repeated, and the journal goes last.
async fn try_undo(
    client: &Client,
    journal_id: u64,
    entry: Option<&Entry>,
) -> Result<(), WireError> {
    // A run that was suspended may have been taken for dead, and another may have begun.
    let topics = client.list_topics().await?;
    let is_others = |topic: &TopicView| topic.name == JOURNAL && topic.id != journal_id;
    if topics.iter().any(is_others) {
        return Ok(());
    }

    if let Some(entry) = entry {
        let throttle = client.copy_limit(None).await?;
        if entry.has_set(throttle) || entry.is_change_in_doubt {
            client.copy_limit(Some(entry.was_throttle)).await?;
        }
    }

    // After that change, this node also knows a topic that another node has just created.
    for topic in client.list_topics().await? {
        if topic.name.ends_with(SUFFIX) && topic.name != JOURNAL {
            delete(client, &topic.name).await?;
        }
    }

    let has_paused = entry.is_some_and(|entry| !entry.was_paused);
    if has_paused && client.pause_rebalance(None).await? {
        client.pause_rebalance(Some(false)).await?;
    }
    delete(client, JOURNAL).await
}

async fn delete(client: &Client, topic: &str) -> Result<(), WireError> {
    match client.delete_topic(topic).await {
        Err(error) if error.code() == Some(ErrorCode::UnknownTopic) => Ok(()),
        deleted => deleted,
    }
}
