//! The client commands of the `narad` program, and their arguments.
//!
//! This crate may touch the terminal, the user's files and child processes. It sees a cluster as
//! any client does, and names neither glommio nor a server, so its commands work where io_uring is
//! forbidden.
//!
//! Invariants: results go to standard output, and everything else to standard error.

#![allow(
    missing_docs,
    reason = "only the program and the benchmarks use this crate"
)]
#![deny(clippy::print_stderr, reason = "it can panic; use `stderr_line!`")]

/// Prints a line to standard error. `eprintln!` panics when the reader is gone, and so changes the
/// exit code.
#[macro_export]
macro_rules! stderr_line {
    ($($text:tt)*) => {{
        let _ = std::io::Write::write_fmt(&mut std::io::stderr(), format_args!("{}\n", format_args!($($text)*)));
    }};
}

// One module for each command of `narad --help`.
mod backup;
mod cert;
mod cluster;
mod consume;
mod contexts;
mod import;
mod peek;
mod ping;
mod produce;
mod replay;
mod report;
mod schedule;
mod topic;
mod user;
mod work;

// What the commands share.
mod args;
mod connect;
mod error;
mod files;
mod number;
mod records;
mod remaining;
mod terminal;

pub use args::ClientCommand;
pub use backup::BackupArgs;
pub use contexts::{
    DEFAULT_SERVER, GlobalArgs, LoginArgs, announce_default_context, narad_xdg_dir,
    resolve_servers_and_credentials,
};
pub use error::{CliError, CliResult};
pub use files::cannot_write_error;
pub use terminal::interrupt::block_stop_signals;
pub use terminal::output::{
    BufferedStdout, ProgressDisplay, print_result, print_warning, render_table, table_with_headers,
    wrap_text,
};
pub use terminal::question::read_yes;

use connect::CliSession;
use narad_text::json::options::AcceptedFieldNames;
use std::path::Path;
use std::sync::LazyLock;
use terminal::interrupt::Interrupt;

/// The names that a JSON line may carry. They depend on the options of all HTTP routes, which only
/// the program knows.
pub type LineNames = &'static LazyLock<AcceptedFieldNames>;

/// Runs a client command.
pub fn run(global: &GlobalArgs, command: ClientCommand, line_names: LineNames) -> CliResult {
    if command.changes_cluster() {
        announce_default_context(global);
        dispatch(global, command, line_names)
    } else {
        // A topic that is missing may only have been looked for in the wrong cluster.
        dispatch(global, command, line_names)
            .map_err(CliError::with_nothing_changed)
            .inspect_err(|_| announce_default_context(global))
    }
}

fn dispatch(global: &GlobalArgs, command: ClientCommand, line_names: LineNames) -> CliResult {
    match command {
        ClientCommand::Cert(command) => cert::run_cert_command(command, global),
        ClientCommand::Context(command) => contexts::run_context_command(command, global),
        ClientCommand::Work(args) => work::run_work_command(&args, global),
        ClientCommand::Topic(command) => in_session(global, async |session, interrupt| {
            let mut command_interrupt = interrupt.clone();
            interrupt
                .run_abortable_command(topic::run_topic_command(
                    session,
                    command,
                    &mut command_interrupt,
                ))
                .await
        }),
        ClientCommand::Cluster(command) => in_session(global, async |session, interrupt| {
            let mut command_interrupt = interrupt.clone();
            interrupt
                .run_abortable_command(cluster::run_cluster_command(
                    session,
                    command,
                    &mut command_interrupt,
                ))
                .await
        }),
        ClientCommand::User(command) => in_session(global, async |session, interrupt| {
            interrupt
                .run_abortable_command(user::run_user_command(session, command))
                .await
        }),
        ClientCommand::Schedule(command) => in_session(global, async |session, interrupt| {
            interrupt
                .run_abortable_command(schedule::run_schedule_command(session, command))
                .await
        }),
        ClientCommand::Import(args) => in_session(global, async |session, interrupt| {
            interrupt
                .run_abortable_command(import::run_import_command(session, args))
                .await
        }),
        ClientCommand::Produce(args) => in_session(global, async |session, interrupt| {
            produce::run_produce_command(session, args, line_names, interrupt).await
        }),
        ClientCommand::Consume(args) => in_session(global, async |session, interrupt| {
            consume::run_consume_command(session, args, interrupt).await
        }),
        ClientCommand::Peek(args) => in_session(global, async |session, interrupt| {
            interrupt
                .run_abortable_query(peek::run_peek_command(session, args))
                .await
        }),
        ClientCommand::Replay(args) => {
            replay::validate_range_args(&args)?;
            in_session(global, async |session, interrupt| {
                replay::run_replay_command(session, args, interrupt).await
            })
        }
    }
}

/// Runs `narad backup`.
pub fn run_backup(global: &GlobalArgs, args: BackupArgs) -> CliResult {
    announce_default_context(global);
    in_session(global, async |session, interrupt| {
        interrupt
            .run_abortable_command(backup::run_backup_command(session, args))
            .await
    })
}

/// Runs `narad report`.
pub fn run_report(global: &GlobalArgs, file: &Path) -> CliResult {
    in_session(global, async |session, interrupt| {
        interrupt
            .run_abortable_query(report::run_bug_report_command(session, file))
            .await
    })
}

/// Runs `narad ping`.
pub fn run_ping(global: &GlobalArgs) -> CliResult {
    in_session(global, async |session, interrupt| {
        interrupt
            .run_abortable_query(ping::run_ping_command(session))
            .await
    })
}

/// The names of the cluster's nodes, or else of its topics, for a shell's completion.
pub fn list_names(global: &GlobalArgs, of_nodes: bool) -> CliResult<Vec<String>> {
    on_tokio(async {
        let session = CliSession::open(global).await?;
        if of_nodes {
            let members = session.members().await?.members;
            return Ok(members.into_iter().map(|member| member.id).collect());
        }
        let topics = session.list_topics().await?;
        Ok(topics.into_iter().map(|topic| topic.name).collect())
    })
}

/// Runs a command that talks to a node.
fn in_session(
    global: &GlobalArgs,
    command: impl AsyncFnOnce(&CliSession, &mut Interrupt) -> CliResult,
) -> CliResult {
    let mut interrupt = Interrupt::install_signal_handler(global.json);
    on_tokio(async {
        let session = interrupt
            .run_abortable_query(CliSession::open(global))
            .await?;
        let result = command(&session, &mut interrupt).await;
        session.close().await;
        result
    })
}

fn on_tokio<T>(command: impl Future<Output = CliResult<T>>) -> CliResult<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.map_err(no_executor)?;
    let result = tokio::task::LocalSet::new().block_on(&runtime, command);
    // Do not wait for DNS lookups that are still running.
    runtime.shutdown_background();
    result
}

/// The error of a command whose executor cannot be made.
pub fn no_executor(why: impl ToString) -> CliError {
    CliError::new(
        "executor",
        why.to_string(),
        "run it again when the system allows that",
    )
}
