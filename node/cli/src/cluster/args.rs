//! The subcommands of `narad cluster` with their help texts.

use crate::number::whole;
use clap::{Args, Subcommand};
use narad_text::units::{parse_byte_rate_limit, parse_seconds};
use std::time::Duration;

/// `narad cluster`.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show the nodes, their health and their load
    #[command(visible_alias = "status")]
    Members(MembersArgs),
    /// Show running and recently finished moves
    Moves(MovesArgs),
    /// Show what the planner would move now, and what holds it back
    Plan,
    /// Move large and busy partitions off the nodes that have far more than their share
    ///
    /// It starts a few ordinary moves at a time, and the leader keeps the counts of partitions
    /// equal. You can interrupt it at any time, and run it again later.
    EvenOut {
        /// Only show the moves, the bytes to copy and the expected load
        #[arg(long)]
        dry_run: bool,
    },
    /// Move one partition to a node
    Move {
        /// The partition, as TOPIC/P
        partition: PartitionName,
        /// The new owner's node id
        #[arg(long, value_name = "ID")]
        to: String,
    },
    /// Cancel the move of a partition; unless rebalancing is paused, another one may begin at once
    CancelMove {
        /// The partition, as TOPIC/P
        partition: PartitionName,
    },
    /// Drain nodes and remove them from the cluster
    #[command(visible_alias = "drain")]
    Decommission(DecommissionArgs),
    /// Give up a dead node that will never return; --dry-run shows what is lost, --accept-loss does
    /// it
    Forget {
        /// The node's id
        node: String,
        /// Forget the node: its partitions start again, empty, on other nodes
        #[arg(long)]
        accept_loss: bool,
        /// Only show what would be lost, and exit with 0
        #[arg(long, conflicts_with = "accept_loss")]
        dry_run: bool,
        /// Only if it has been marked dead this many times, as --dry-run said
        #[arg(long, requires = "accept_loss", value_name = "N", value_parser = whole::<u64>(..))]
        deaths: Option<u64>,
    },
    /// Say whether a node may be stopped now, for an upgrade or a reboot
    ///
    /// It exits with 0 if so, and with 1 if not or if that is unknown. It probes every member, so
    /// it must reach their addresses. It reserves nothing: stop one node at a time.
    CanStop(CanStopArgs),
    /// End the time in which nodes can go back to an earlier release; this cannot be undone
    FinalizeUpgrade {
        /// Do not ask on a terminal
        #[arg(long)]
        yes: bool,
    },
    /// Confirm a node's clock after a jump, so that retention resumes there
    ConfirmClock {
        /// The node's id
        node: String,
    },
    /// Pause rebalancing and drains; running moves finish
    Pause,
    /// Resume rebalancing
    Resume,
    /// Show or set the rate limit of partition moves
    Throttle {
        /// A rate for each node, as in 50MiB/s, unlimited (also 0), or adaptive (the default:
        /// copies slow down when producers' latency rises). Omit it to show the limit
        #[arg(value_name = "RATE|unlimited|adaptive", value_parser = parse_limit)]
        rate: Option<ThrottleRate>,
    },
}

impl ClusterCommand {
    pub(crate) fn changes_cluster(&self) -> bool {
        match self {
            Self::Members(_) | Self::Moves(_) | Self::Plan | Self::CanStop(_) => false,
            Self::EvenOut { dry_run } => !dry_run,
            Self::Decommission(args) => !args.dry_run,
            Self::Forget { accept_loss, .. } => *accept_loss,
            Self::Throttle { rate } => rate.is_some(),
            Self::Move { .. }
            | Self::CancelMove { .. }
            | Self::FinalizeUpgrade { .. }
            | Self::ConfirmClock { .. }
            | Self::Pause
            | Self::Resume => true,
        }
    }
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
    /// Wait until no move is running or planned
    #[arg(long)]
    pub wait: bool,
    /// With --wait: give up after this many seconds, or a time as in 10m
    #[arg(long, value_name = "SECONDS", requires = "wait", value_parser = parse_seconds)]
    pub for_seconds: Option<Duration>,
}

/// `narad cluster can-stop`.
#[derive(Debug, Args)]
pub struct CanStopArgs {
    /// The node's id
    pub node: String,
    /// Wait until it may be stopped
    #[arg(long)]
    pub wait: bool,
    /// With --wait: give up after this many seconds, or a time as in 10m
    #[arg(long, value_name = "SECONDS", requires = "wait", value_parser = parse_seconds)]
    pub for_seconds: Option<Duration>,
}

/// `narad cluster decommission`.
#[derive(Debug, Args)]
pub struct DecommissionArgs {
    /// The nodes' ids. If one of them is refused, none is drained
    #[arg(value_name = "NODE", required = true)]
    pub nodes: Vec<String>,
    /// Cancel the drain and its copies: the nodes stay
    #[arg(long, conflicts_with_all = ["wait", "dry_run"])]
    pub cancel: bool,
    /// Show progress and the time left until the nodes are removed, or say what blocks that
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
