//! The client commands with their help texts, and the options that no other file defines.
//!
//! Invariants: names and meanings here are an interface that scripts rely on; they
//! are only added to. Nothing here talks to a node.

use crate::children::FeedArgs;
use crate::input::ProduceArgs;
use crate::number::whole;
use crate::queues::{CancelArgs, PurgeArgs, RecordLocationArgs};
pub use crate::settings::TopicSettingArgs;
use clap::{Args, Subcommand};
use narad_text::time_parsing::parse_timestamp_or_age;
use narad_text::units::{parse_byte_rate_limit, parse_ms, parse_seconds};
use std::time::Duration;

// A doc comment here would become the first line of the help.
#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// Create, describe, pause, purge and delete topics
    #[command(subcommand)]
    Topic(TopicCommand),
    /// Append records: standard input, one a line, unless --file or --count says otherwise
    Produce(ProduceArgs),
    /// Lease records, print them one a line, and acknowledge what was printed
    ///
    /// Into a pipe, records go one at a time, and only those that its reader has read are
    /// acknowledged: `| head -n 1` takes one. A program in between, such as grep or jq, reads ahead
    /// and takes more. To look without taking, use peek.
    Consume(ConsumeArgs),
    /// Run a command for each record; acknowledge on exit code 0, else retry
    Work(crate::work::WorkArgs),
    /// Print the unfinished records that no consumer holds, without leasing them or counting a
    /// delivery
    Peek(PeekArgs),
    /// Print a topic's or a partition's records, without leases
    Replay(ReplayArgs),
    /// See and change the cluster
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Add users and say what they may do
    #[command(subcommand)]
    User(crate::user::UserCommand),
    /// Make certificates in --certs-dir (default: ./certs)
    #[command(subcommand)]
    Cert(crate::cert::CertCommand),
    /// Save servers and a login under a name
    #[command(subcommand)]
    Context(crate::contexts::ContextCommand),
    /// Copy the topics and records of a Go Narad; run it again to resume
    Import(crate::import::ImportArgs),
}

/// `narad topic`.
#[derive(Debug, Subcommand)]
pub enum TopicCommand {
    /// Create a topic
    Create(TopicCreateArgs),
    /// List the topics
    List,
    /// Show a topic's settings and where its partitions are
    Describe {
        /// The topic
        name: String,
    },
    /// Change settings of a topic while it is used; what is not named stays
    #[command(visible_alias = "set")]
    Alter(TopicAlterArgs),
    /// Have a topic receive every record of a parent
    Attach {
        /// The child
        name: String,
        /// The parent
        #[arg(long = "to", value_name = "TOPIC")]
        parent: String,
        /// How it is fed
        #[command(flatten)]
        feed: FeedArgs,
    },
    /// Stop feeding a child; records that it has not received, delayed ones too, never come
    Detach(crate::removal::TopicRemovalArgs),
    /// Show a topic's children and how far they are behind
    Children {
        /// The parent
        name: String,
        /// Refresh every second until interrupted
        #[arg(long)]
        watch: bool,
    },
    /// Give back the space of acknowledged records; they can no longer be replayed
    Trim {
        /// The topic
        name: String,
    },
    /// Show who consumes a topic, and what each one holds
    Consumers {
        /// The topic
        name: String,
        /// Refresh every second until interrupted
        #[arg(long)]
        watch: bool,
    },
    /// Stop deliveries; produce and acks go on
    Pause {
        /// The topic
        name: String,
    },
    /// Deliver again
    #[command(alias = "unpause")]
    Resume {
        /// The topic
        name: String,
    },
    /// Discard every unfinished record, also those in flight; children are left alone
    Purge(PurgeArgs),
    /// End the unfinished job that has a dedup id, and free the id; needs --dedup-until-done
    Cancel(CancelArgs),
    /// Make one record that is in flight, or delayed for a retry, ready now
    GiveBack(RecordLocationArgs),
    /// Move one record to the dead-letter topic
    DeadLetter(RecordLocationArgs),
    /// Ack one record, even if a consumer holds it
    Discard(RecordLocationArgs),
    /// Move the records of a dead-letter topic back
    Redrive(crate::redrive::RedriveArgs),
    /// Move one record of a dead-letter topic back; narad peek --ready lists them
    RedriveOne(RecordLocationArgs),
    /// Delete a topic and all its records; says first which other topics are affected
    Delete(crate::removal::TopicRemovalArgs),
}

/// `narad topic create`.
#[derive(Debug, Args)]
pub struct TopicCreateArgs {
    /// Name of the new topic
    pub name: String,
    /// Number of partitions (default: 3 or the parent's; 1 with a rate)
    #[arg(long, value_name = "N", value_parser = whole::<u32>(1..))]
    pub partitions: Option<u32>,
    /// Topic that feeds this one
    #[arg(long, value_name = "TOPIC")]
    pub parent: Option<String>,
    /// How it is fed
    #[command(flatten)]
    pub feed: FeedArgs,
    /// Its settings
    #[command(flatten)]
    pub settings: TopicSettingArgs,
}

/// `narad topic alter`.
#[derive(Debug, Args)]
pub struct TopicAlterArgs {
    /// The topic
    pub name: String,
    /// Grow to so many partitions; keys then hash over all of them
    #[arg(long, value_name = "N", value_parser = whole::<u32>(..))]
    pub partitions: Option<u32>,
    /// Set a retention or --feed-only even if that discards records now
    #[arg(long)]
    pub accept_loss: bool,
    /// Its settings
    #[command(flatten)]
    pub settings: TopicSettingArgs,
}

/// `narad consume`.
#[derive(Debug, Args)]
pub struct ConsumeArgs {
    /// The topic
    pub topic: String,
    /// Stop after this many records
    #[arg(long, value_name = "N", value_parser = whole::<u64>(1..))]
    pub count: Option<u64>,
    /// Do not acknowledge: the records are given back at the end, so a partition yields
    /// --max-leases at most. The deliveries count, and a backoff applies
    #[arg(long)]
    pub no_ack: bool,
    /// Exit with 1 if there was no record
    #[arg(long)]
    pub fail_empty: bool,
    /// Go on waiting for new records
    #[arg(long)]
    pub follow: bool,
    /// Fill a pipe as a file: faster, but what its reader leaves unread is acknowledged too
    #[arg(long)]
    pub buffered: bool,
    /// How long the leases last: ms, or as in 5m (default: the topic's)
    #[arg(long, value_name = "MS", value_parser = parse_ms::<u32>)]
    pub visibility_ms: Option<u32>,
}

/// `narad peek`.
#[derive(Debug, Args)]
pub struct PeekArgs {
    /// The topic
    pub topic: String,
    /// Stop after this many records
    #[arg(long, value_name = "N", value_parser = whole::<u64>(1..))]
    pub count: Option<u64>,
    /// Only this partition
    #[arg(long, value_name = "P", value_parser = whole::<u32>(..))]
    pub partition: Option<u32>,
    /// Show the records that consumers hold instead, with their counts, holders and times
    #[arg(long, conflicts_with = "delayed")]
    pub in_flight: bool,
    /// Show only the delayed records (retries and scheduled ones), with their counts, times and why
    /// they failed
    #[arg(long)]
    pub delayed: bool,
    /// Show only the ready records, and the blocked and spent ones, with their counts and why they
    /// failed
    #[arg(long, conflicts_with_all = ["in_flight", "delayed"])]
    pub ready: bool,
}

/// `narad replay`.
#[derive(Debug, Args)]
pub struct ReplayArgs {
    /// The topic
    pub topic: String,
    /// The partition (default: one after the other)
    #[arg(long, value_name = "P", value_parser = whole::<u32>(..))]
    pub partition: Option<u32>,
    /// First offset, in the partition that --partition names
    #[arg(long, value_name = "N", requires = "partition", value_parser = whole::<u64>(..))]
    pub from: Option<u64>,
    /// First record time: as 2026-11-29T14:30:00Z, as seconds or ms since 1970, or as an age like
    /// 15m or 2h
    #[arg(long, value_name = "TIME", value_parser = parse_timestamp_or_age)]
    pub from_time: Option<u64>,
    /// Offset before which to stop (default: the end as it is when reached)
    #[arg(long, value_name = "M", requires = "partition", value_parser = whole::<u64>(..))]
    pub to: Option<u64>,
}

/// `narad cluster`.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Members: status, drain flag, owned partitions and moves
    Members(MembersArgs),
    /// Running and latest finished moves
    Moves(MovesArgs),
    /// What the planner would move now, and what holds it back
    Plan,
    /// Move one partition to a node
    Move {
        /// Which, as TOPIC/P
        partition: PartitionName,
        /// The new owner's node id
        #[arg(long, value_name = "ID")]
        to: String,
    },
    /// Cancel the move of a partition; while rebalancing is not paused another one may begin at
    /// once
    CancelMove {
        /// Which, as TOPIC/P
        partition: PartitionName,
    },
    /// Drain a node and remove it from the cluster
    Decommission(DecommissionArgs),
    /// Give up a dead node that never comes back; --dry-run shows what is lost, --accept-loss does
    /// it
    Forget {
        /// The node's id
        node: String,
        /// Do it: its partitions begin anew, empty, on other nodes
        #[arg(long)]
        accept_loss: bool,
        /// Only show what would be lost, and exit with 0
        #[arg(long, conflicts_with = "accept_loss")]
        dry_run: bool,
        /// Only while it has been marked dead this many times, as --dry-run said
        #[arg(long, requires = "accept_loss", value_name = "N", value_parser = whole::<u64>(..))]
        deaths: Option<u64>,
    },
    /// Confirm a node's clock after a jump, so that retention resumes there
    ConfirmClock {
        /// The node's id
        node: String,
    },
    /// Start no more moves; running ones go on
    Pause,
    /// Resume rebalancing
    Resume,
    /// Show or set the rate limit of partition moves
    Throttle {
        /// A rate of each node as in 50MiB/s, unlimited (also 0), or adaptive (the default: copies
        /// yield while produce suffers and take the rest); without it the limit is shown
        #[arg(value_name = "RATE|unlimited|adaptive", value_parser = parse_limit)]
        rate: Option<ThrottleRate>,
    },
}

/// A rate limit on partition copies, as given on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThrottleRate {
    /// Each node adapts it to its own produce latency.
    Adaptive,
    /// So many bytes/s a node; 0: none.
    Fixed(u64),
}

fn parse_limit(text: &str) -> Result<ThrottleRate, String> {
    if text.trim().eq_ignore_ascii_case("adaptive") {
        return Ok(ThrottleRate::Adaptive);
    }
    parse_byte_rate_limit(text).map(ThrottleRate::Fixed)
}

/// `narad cluster members`.
#[derive(Debug, Args)]
pub struct MembersArgs {
    /// Refresh every second until interrupted
    #[arg(long)]
    pub watch: bool,
}

/// `narad cluster moves`.
#[derive(Debug, Args)]
pub struct MovesArgs {
    /// Show the finished moves with the parts of their freezes and copies. Each target remembers
    /// its last 64 until it restarts
    #[arg(long, conflicts_with_all = ["watch", "wait"])]
    pub history: bool,
    /// Refresh every second until interrupted
    #[arg(long, conflicts_with = "wait")]
    pub watch: bool,
    /// End when nothing moves and the planner wants to move nothing
    #[arg(long)]
    pub wait: bool,
    /// With --wait: give up after so many seconds, or a time as in 10m
    #[arg(long, value_name = "SECONDS", requires = "wait", value_parser = parse_seconds)]
    pub for_seconds: Option<Duration>,
}

/// `narad cluster decommission`.
#[derive(Debug, Args)]
pub struct DecommissionArgs {
    /// The node's id
    pub node: String,
    /// Cancel the drain: the node stays
    #[arg(long, conflicts_with_all = ["wait", "dry_run"])]
    pub cancel: bool,
    /// Show progress and the time left until the node is removed, or say what blocks it
    #[arg(long, conflicts_with = "dry_run")]
    pub wait: bool,
    /// Only show what would be moved where
    #[arg(long)]
    pub dry_run: bool,
    /// Start only if nothing is known to block the drain
    #[arg(long, conflicts_with_all = ["cancel", "dry_run"])]
    pub if_possible: bool,
    /// Do not ask before starting a drain that is currently blocked
    #[arg(long, conflicts_with_all = ["cancel", "dry_run", "if_possible"])]
    pub yes: bool,
}

/// A partition as a person names it: `TOPIC/P`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionName {
    /// Topic name.
    pub topic: String,
    /// Partition index.
    pub index: u32,
}

impl std::str::FromStr for PartitionName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let wrong = || format!("'{text}' is not TOPIC/P, as in orders/3");
        let (topic, index) = text.rsplit_once('/').ok_or_else(wrong)?;
        if topic.is_empty() {
            return Err(wrong());
        }
        Ok(Self {
            topic: topic.to_owned(),
            index: index.parse().map_err(|_| wrong())?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_names() {
        let name: PartitionName = "orders/3".parse().expect("a partition");
        assert_eq!((name.topic.as_str(), name.index), ("orders", 3));
        for wrong in ["orders", "orders/", "/3", "orders/x", "orders/-1", ""] {
            assert!(wrong.parse::<PartitionName>().is_err(), "{wrong}");
        }
    }
}
