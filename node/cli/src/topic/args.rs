//! The subcommands of `narad topic` with their help texts.

use super::children::FeedArgs;
use super::keys::KeysArgs;
use super::purge::PurgeArgs;
use super::queues::{CancelArgs, RecordLocationArgs};
use super::settings::TopicSettingArgs;
use crate::number::whole;
use clap::{Args, Subcommand};

/// `narad topic`.
#[derive(Debug, Subcommand)]
pub enum TopicCommand {
    /// Create a topic
    Create(Box<TopicCreateArgs>),
    /// List the topics
    List,
    /// Show a topic's settings and where its partitions are
    Describe {
        /// The topic
        name: String,
    },
    /// Change the given settings of a topic, and keep the others
    #[command(visible_alias = "set")]
    Alter(Box<TopicAlterArgs>),
    /// Make a topic a child, which receives every record of its parent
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
    /// Stop feeding a child; it never gets the outstanding records, delayed ones included
    Detach(super::removal::TopicRemovalArgs),
    /// Show a topic's children and how far they are behind
    Children {
        /// The parent
        name: String,
        /// Refresh every second until interrupted
        #[arg(long)]
        watch: bool,
    },
    /// Free the disk space of acked records; they can no longer be replayed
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
    /// List the keys that have the most jobs, in a fair, ordered or replacing topic
    Keys(KeysArgs),
    /// Stop deliveries; produce and acks go on
    Pause {
        /// The topic
        name: String,
    },
    /// Resume deliveries
    #[command(alias = "unpause")]
    Resume {
        /// The topic
        name: String,
    },
    /// Discard every unfinished record, or one key's, even those in flight; children keep theirs
    Purge(PurgeArgs),
    /// End the unfinished job that has a dedup id, and free the id; needs --dedup-until-done
    Cancel(CancelArgs),
    /// Retry one record now, if it is in flight or waits for a retry
    GiveBack(RecordLocationArgs),
    /// Move one record to the dead-letter topic
    DeadLetter(RecordLocationArgs),
    /// Ack one record, even if a consumer holds it
    Discard(RecordLocationArgs),
    /// Move the records of a dead-letter topic back
    Redrive(super::redrive::RedriveArgs),
    /// Move one record of a dead-letter topic back; narad peek --ready lists them
    RedriveOne(RecordLocationArgs),
    /// Delete a topic and all its records; on a terminal, asks first if jobs are unfinished
    Delete(super::removal::TopicDeleteArgs),
}

impl TopicCommand {
    pub(crate) fn changes_cluster(&self) -> bool {
        match self {
            Self::List
            | Self::Describe { .. }
            | Self::Children { .. }
            | Self::Consumers { .. }
            | Self::Keys(_) => false,
            Self::Detach(args) => !args.dry_run,
            Self::Delete(args) => !args.removal.dry_run,
            Self::Purge(args) => !args.dry_run,
            Self::Redrive(args) => !args.dry_run,
            Self::Create(_)
            | Self::Alter(_)
            | Self::Attach { .. }
            | Self::Trim { .. }
            | Self::Pause { .. }
            | Self::Resume { .. }
            | Self::Cancel(_)
            | Self::GiveBack(_)
            | Self::DeadLetter(_)
            | Self::Discard(_)
            | Self::RedriveOne(_) => true,
        }
    }
}

/// `narad topic create`.
#[derive(Debug, Args)]
pub struct TopicCreateArgs {
    /// Name of the new topic
    // The usage line shows it, and a section of its own would push the help beyond one screen.
    #[arg(hide = true)]
    pub name: String,
    /// Number of partitions (default: 3 or the parent's; 1 with a rate)
    #[arg(long, value_name = "N", value_parser = whole::<u32>(1..))]
    pub partitions: Option<u32>,
    /// Topic that feeds this one
    #[arg(long, value_name = "TOPIC")]
    pub parent: Option<String>,
    /// Leave a topic that exists as it is; fail if its order differs
    #[arg(long)]
    pub if_not_exists: bool,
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
    /// Grow to this many partitions; keys then hash over all of them
    #[arg(long, value_name = "N", value_parser = whole::<u32>(..))]
    pub partitions: Option<u32>,
    /// Set a retention or --feed-only even if that deletes records or loses jobs
    #[arg(long)]
    pub accept_loss: bool,
    /// Its settings
    #[command(flatten)]
    pub settings: TopicSettingArgs,
}
