//! The client commands with their help texts. Each command defines its own arguments.
//!
//! Invariants: the names and meanings of commands and arguments are an interface that scripts rely
//! on; they are only added to. Nothing here talks to a node.

use crate::cluster::ClusterCommand;
use crate::consume::ConsumeArgs;
use crate::peek::PeekArgs;
use crate::produce::ProduceArgs;
use crate::replay::ReplayArgs;
use crate::topic::TopicCommand;
use clap::Subcommand;

// A doc comment here would become the first line of the help.
#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// Create, describe, pause, purge and delete topics
    #[command(subcommand)]
    Topic(TopicCommand),
    /// Store records, by default one for each line of standard input
    ///
    /// The input is text: UTF-8, or UTF-16 with a byte order mark. That mark, the CR of CRLF and
    /// empty lines are not stored. If the command fails on a pipe, it saves the lines that were not
    /// confirmed in a file, and names it.
    Produce(ProduceArgs),
    /// Lease records, print one on each line, and ack those that were printed
    ///
    /// Into a pipe, records go one at a time, and only those that its reader has read are acked: `|
    /// head -n 1` takes one. A program in between, such as grep or jq, reads ahead and takes more.
    /// A file is synced before its records are acked. To look without taking, use peek.
    Consume(ConsumeArgs),
    /// Run a command for each record; exit code 0 acks it, and any other retries it
    Work(crate::work::WorkArgs),
    /// Print the unfinished records that no consumer holds, without leasing them or counting a
    /// delivery
    Peek(PeekArgs),
    /// Print a topic's or a partition's records, without leases
    Replay(ReplayArgs),
    /// Store a job periodically, by a cron expression or at an interval
    #[command(subcommand)]
    Schedule(crate::schedule::ScheduleCommand),
    /// Show and manage nodes and partition moves
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Manage users and their grants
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

impl ClientCommand {
    /// Whether the command may change anything in a cluster, including its records and leases.
    pub(crate) fn changes_cluster(&self) -> bool {
        match self {
            Self::Topic(command) => command.changes_cluster(),
            Self::Cluster(command) => command.changes_cluster(),
            Self::Schedule(command) => command.changes_cluster(),
            Self::User(command) => !matches!(command, crate::user::UserCommand::List),
            Self::Produce(_) | Self::Consume(_) | Self::Work(_) | Self::Import(_) => true,
            Self::Peek(_) | Self::Replay(_) | Self::Cert(_) | Self::Context(_) => false,
        }
    }
}
