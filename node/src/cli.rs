//! The command line: picks the command and turns its result into an exit code.
//!
//! Invariants: the exit code is 0 for success, 1 for failure and 2 for wrong usage; results on standard output,
//! everything else on standard error; client commands see a cluster as any client does.

pub mod args;
pub mod backup;
pub mod cert;
pub mod children;
pub mod cluster;
mod completions;
pub mod connect;
pub mod consume;
pub mod contexts;
pub mod decommission;
mod departure;
mod dev;
mod draining;
pub mod error;
mod files;
mod forget;
mod help;
pub mod import;
mod input;
pub mod interrupt;
pub mod lines;
pub mod moves;
pub mod offline;
pub mod output;
mod peek;
mod pipe;
mod plan;
mod precheck;
pub mod produce;
pub mod queues;
pub mod redrive;
mod refused;
mod remaining;
pub mod removal;
pub mod replay;
pub mod rescue;
mod restore;
mod retention;
pub mod screen;
mod settings;
mod time_left;
pub mod topic;
pub mod totals;
mod upkeep;
pub mod user;
pub mod work;

use crate::process::memlock::MemlockBudget;
use args::{Cli, Command};
use clap::{CommandFactory, FromArgMatches};
use connect::CliSession;
use contexts::GlobalArgs;
pub use error::{CliError, CliResult};
use interrupt::Interrupt;
use std::process::ExitCode;

/// Runs the program with the arguments of the process.
#[must_use]
pub fn run() -> ExitCode {
    let matches = without_blank_variables(Cli::command()).try_get_matches();
    let cli = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(error) => return not_understood(&error),
    };
    match cli.command {
        Command::Serve { args, check: true } if dev::is_dev_mode(&args) => {
            check(dev::with_dev_defaults(*args), cli.global.json)
        }
        Command::Serve { args, check: true } => check(*args, cli.global.json),
        Command::Serve { args, .. } if !dev::is_dev_mode(&args) => serve(*args, |_| ()),
        Command::Serve { args, .. } | Command::Dev(args) => {
            serve(dev::with_dev_defaults(*args), dev::print_banner)
        }
        Command::Completions { shell, words } => {
            finish(completions::run_completions_command(shell, words), false)
        }
        Command::Man { dir } => finish(completions::write_man_pages(&dir), cli.global.json),
        Command::Restore(args) => finish(
            restore::run_restore_command(&args, cli.global.json),
            cli.global.json,
        ),
        Command::Verify(args) => finish(
            offline::run_verify_command(&args, cli.global.json),
            cli.global.json,
        ),
        Command::Dump(args) => finish(
            offline::run_dump_command(&args, cli.global.json),
            cli.global.json,
        ),
        Command::RecoverQuorum(args) => finish(
            rescue::run_recover_quorum_command(&args, &cli.global),
            cli.global.json,
        ),
        Command::Salvage(args) => finish(
            rescue::run_salvage_command(&args, &cli.global),
            cli.global.json,
        ),
        Command::Cert(command) => finish(
            cert::run_cert_command(command, &cli.global),
            cli.global.json,
        ),
        Command::Context(command) => finish(
            contexts::run_context_command(command, &cli.global),
            cli.global.json,
        ),
        Command::Work(args) => finish(work::run_work_command(&args, &cli.global), cli.global.json),
        command => {
            let json = cli.global.json;
            finish(client(cli.global, command), json)
        }
    }
}

/// Treats empty environment variables as unset, since container configurations often leave them empty.
fn without_blank_variables(command: clap::Command) -> clap::Command {
    let unset = |arg: clap::Arg| match arg.get_env().map(std::env::var) {
        Some(Ok(value)) if value.trim().is_empty() => arg.env(None),
        _ => arg,
    };
    command
        .mut_args(unset)
        .mut_subcommands(without_blank_variables)
}

/// Prints a usage error and returns exit code 2, or prints `--help` or `--version` and returns 0.
fn not_understood(error: &clap::Error) -> ExitCode {
    if let Some(page) = help::page_if_help_requested(error) {
        page.exit();
    }
    let as_json = std::env::args_os().skip(1).any(|arg| arg == "--json");
    let text = error.to_string();
    if !error.use_stderr() || (!as_json && narad_text::user_input::redact_tokens(&text) == text) {
        error.exit();
    }
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let first = lines.next().unwrap_or("a wrong command line");
    let message = first.strip_prefix("error: ").unwrap_or(first).to_owned();
    let rest: Vec<&str> = lines.collect();
    finish(Err(CliError::usage(message, rest.join("; "))), as_json)
}

fn serve(args: crate::config::ServeArgs, when_ready: fn(&crate::config::Config)) -> ExitCode {
    match crate::serve::run_node(args, when_ready) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("narad: {error}");
            ExitCode::from(error.exit_code())
        }
    }
}

/// Runs `narad serve --check`, which validates the setup without starting a node.
fn check(args: crate::config::ServeArgs, as_json: bool) -> ExitCode {
    let checked = crate::serve::run_startup_checks(args).map_err(|error| CliError {
        usage: error.exit_code() == 2,
        ..CliError::new(
            "config",
            error.to_string(),
            "correct that and check again; nothing was changed",
        )
    });
    let told = checked.and_then(|config| {
        let (node, dir) = (&config.node_id, config.data_dir.display().to_string());
        let (addr, bulk, shards) = (&config.addr, &config.bulk_addr, config.shards);
        let mut out = output::BufferedStdout::new();
        if as_json {
            out.write_json_line(&serde_json::json!({"node": node, "data_dir": dir, "addr": addr, "bulk_addr": bulk, "shards": shards}))?;
        } else {
            out.write_line(format_args!("the configuration can be used: node {node} at {addr}, bulk {bulk}, data in {dir}, shards {shards}"))?;
        }
        out.flush()
    });
    finish(told, as_json)
}

fn finish(result: CliResult, as_json: bool) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            error.print_to_stderr(as_json);
            error.exit_code()
        }
    }
}

/// Runs a command that talks to a node. It runs on tokio, so it works where io_uring is forbidden.
fn client(global: GlobalArgs, command: Command) -> CliResult {
    if let Command::Replay(args) = &command {
        replay::validate_range_args(args)?;
    }
    let interrupt = Interrupt::install_signal_handler(global.json);
    on_tokio(dispatch(global, command, interrupt))
}

fn on_tokio(command: impl Future<Output = CliResult>) -> CliResult {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.map_err(no_executor)?;
    let result = tokio::task::LocalSet::new().block_on(&runtime, command);
    // Do not wait for DNS lookups that are still running.
    runtime.shutdown_background();
    result
}

/// The locked memory of a command that opens a node's files, which takes io_uring.
fn uring() -> CliResult<MemlockBudget> {
    MemlockBudget::for_executors(1).map_err(no_executor)
}

/// An executor for a command that opens a node's files.
fn executor(name: &str) -> CliResult<glommio::LocalExecutor> {
    let memory = uring()?;
    glommio::LocalExecutorBuilder::new(glommio::Placement::Unbound)
        .io_memory(memory.request_executor_buffer_bytes())
        .name(name)
        .make()
        .map_err(|error| no_executor(format!("{error}; {memory}")))
}

fn no_executor(why: impl ToString) -> CliError {
    CliError::new(
        "executor",
        why.to_string(),
        "run it again when the system allows that",
    )
}

async fn dispatch(global: GlobalArgs, command: Command, mut interrupt: Interrupt) -> CliResult {
    let session = interrupt
        .run_abortable_query(CliSession::open(&global))
        .await?;
    let result = match command {
        Command::Topic(command) => {
            interrupt
                .run_abortable_command(topic::run_topic_command(
                    &session,
                    command,
                    &mut interrupt.clone(),
                ))
                .await
        }
        Command::User(command) => {
            interrupt
                .run_abortable_command(user::run_user_command(&session, command))
                .await
        }
        Command::Import(args) => {
            interrupt
                .run_abortable_command(import::run_import_command(&session, args))
                .await
        }
        Command::Backup(args) => {
            interrupt
                .run_abortable_command(backup::run_backup_command(&session, args))
                .await
        }
        Command::Report { file } => {
            interrupt
                .run_abortable_query(upkeep::run_bug_report_command(&session, &file))
                .await
        }
        Command::Ping => {
            interrupt
                .run_abortable_query(upkeep::run_ping_command(&session))
                .await
        }
        Command::Produce(args) => {
            produce::run_produce_command(&session, args, &mut interrupt).await
        }
        Command::Consume(args) => {
            consume::run_consume_command(&session, args, &mut interrupt).await
        }
        Command::Peek(args) => {
            interrupt
                .run_abortable_query(peek::run_peek_command(&session, args))
                .await
        }
        Command::Replay(args) => replay::run_replay_command(&session, args, &mut interrupt).await,
        Command::Cluster(command) => {
            interrupt
                .run_abortable_command(cluster::run_cluster_command(
                    &session,
                    command,
                    &mut interrupt.clone(),
                ))
                .await
        }
        Command::Serve { .. }
        | Command::Completions { .. }
        | Command::Verify(_)
        | Command::Dev(_)
        | Command::Man { .. }
        | Command::Restore(_)
        | Command::Cert(_)
        | Command::Context(_)
        | Command::Dump(_)
        | Command::Work(_)
        | Command::RecoverQuorum(_)
        | Command::Salvage(_) => unreachable!("handled before an executor is made"),
    };
    session.close().await;
    result
}
