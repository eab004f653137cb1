//! The top of the command line: the commands that need the node's code, and the order of all
//! commands in the help.
//!
//! Invariants: names and meanings here are an interface that scripts rely on; they are only added
//! to.

use super::offline::{DumpArgs, VerifyArgs};
use super::rescue::{RecoverQuorumArgs, SalvageArgs};
use clap::{Parser, Subcommand};
use narad_base::config::ServeArgs;
use narad_cli::{ClientCommand, GlobalArgs};
use narad_text::user_input::tilde_path_parser;
use std::path::PathBuf;

/// Narad: a durable work queue whose partitions move between machines while it runs.
#[derive(Debug, Parser)]
#[command(
    name = "narad",
    version,
    max_term_width = 100,
    propagate_version = true
)]
#[command(arg_required_else_help = true)]
pub struct Cli {
    /// The global options.
    #[command(flatten)]
    pub global: GlobalArgs,
    /// The command.
    #[command(subcommand)]
    pub command: Command,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run one node on loopback, with defaults for everything
    #[command(
        after_help = "By default the node is dev, at 127.0.0.1:7420, with HTTP two ports higher and its data in \
                      ~/.local/share/narad, even if jobs cannot last there. It takes every setting of narad serve; \
                      see narad serve --help."
    )]
    Dev(Box<ServeArgs>),
    /// Run a node; without any settings, the same as dev
    #[command(
        after_help = "MS is ms or a time with a unit (30s, 7d); BYTES is bytes or a size with a unit (256MiB). \
                      The manual's narad.toml gives every default."
    )]
    Serve {
        /// Check the settings, the data directory, io_uring and the connected accounts, and start
        /// nothing; takes --json
        #[arg(long)]
        check: bool,
        /// Its settings
        #[command(flatten)]
        args: Box<ServeArgs>,
    },
    /// The commands that the client crate defines.
    #[command(flatten)]
    Client(ClientCommand),
    /// Check the files of a stopped node; changes nothing
    Verify(VerifyArgs),
    /// Print the frames of one segment, WAL or deliveries file; changes nothing
    Dump(DumpArgs),
    /// Rebuild a lost quorum from the disk of a stopped, surviving node
    RecoverQuorum(RecoverQuorumArgs),
    /// Recover records from the disk of a forgotten node into the cluster
    Salvage(SalvageArgs),
    /// Copy the data of the running cluster: each node writes DIR/ID on its own machine
    Backup(narad_cli::BackupArgs),
    /// Make a node's data directory from its backup
    Restore(super::restore::RestoreArgs),
    /// Write one file for a bug report; it holds no record and no secret
    Report {
        /// Output file; - is standard output
        #[arg(default_value = "narad-report.json", value_parser = tilde_path_parser())]
        file: PathBuf,
    },
    /// Exit with 0 if a node answers; needs no login
    Ping,
    /// Write the manual pages
    Man {
        /// Output directory
        #[arg(value_parser = tilde_path_parser())]
        dir: PathBuf,
    },
    /// Print a completion script for a shell
    Completions {
        /// The shell
        shell: clap_complete::Shell,
        /// Print the topics or nodes that may follow these words instead
        #[arg(last = true, hide = true)]
        words: Vec<String>,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn a_key_and_a_partition_exclude_each_other() {
        let wrong = ["narad", "produce", "t", "--key", "k", "--partition", "1"];
        assert!(Cli::try_parse_from(wrong).is_err());
        let right = [
            "narad", "produce", "t", "--count", "5", "--size", "1KiB", "--rate", "2MiB/s",
        ];
        let Command::Client(ClientCommand::Produce(args)) =
            Cli::try_parse_from(right).expect("parses").command
        else {
            panic!("not a produce");
        };
        assert_eq!(
            (args.count, args.size, args.rate),
            (Some(5), Some(1024), Some(2 << 20))
        );
    }
}
