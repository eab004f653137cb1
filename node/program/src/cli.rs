//! The command line: picks the command and turns its result into an exit code.
//!
//! Invariants: the exit code is 0 for success, 1 for failure and 2 for wrong usage; results on
//! standard output, everything else on standard error; client commands see a cluster as any client
//! does.

#![deny(clippy::print_stderr, reason = "it can panic; use `stderr_line!`")]

pub mod args;
mod completions;
mod dev;
mod help;
pub mod offline;
pub mod rescue;
mod restore;

use args::{Cli, Command};
use clap::error::ErrorKind;
use clap::{ArgMatches, CommandFactory, FromArgMatches};
use narad_api::http::LINE_NAMES;
use narad_base::config::{Config, ServeArgs};
use narad_base::process::memlock::MemlockBudget;
use narad_base::process::{log, memory, signals};
use narad_cli::{BufferedStdout, CliError, CliResult, no_executor};
use narad_text::bare_numbers::forgotten_unit_warning;
use std::io::IsTerminal;
use std::process::ExitCode;

/// Runs the program with the arguments of the process.
pub fn run() -> ExitCode {
    let cli = match parse_arguments() {
        Ok(cli) => cli,
        Err(error) => return not_understood(&error),
    };

    let as_json = cli.global.json;
    match cli.command {
        Command::Serve { args, check: true } if dev::is_dev_mode(&args) => {
            check(dev::with_dev_defaults(*args), as_json)
        }
        Command::Serve { args, check: true } => check(*args, as_json),
        Command::Serve { args, .. } if !dev::is_dev_mode(&args) => serve_as_daemon(&args),
        Command::Serve { args, .. } | Command::Dev(args) => {
            serve(&dev::with_dev_defaults(*args), dev::print_banner)
        }
        Command::Completions { shell, words } => {
            finish(completions::run_completions_command(shell, words), false)
        }
        Command::Man { dir } => finish(completions::write_man_pages(&dir), as_json),
        Command::Restore(args) => finish(restore::run_restore_command(&args, as_json), as_json),
        Command::Verify(args) => finish(offline::run_verify_command(&args, as_json), as_json),
        Command::Dump(args) => finish(offline::run_dump_command(&args, as_json), as_json),
        Command::RecoverQuorum(args) => finish(
            rescue::run_recover_quorum_command(&args, &cli.global),
            as_json,
        ),
        Command::Salvage(args) => finish(rescue::run_salvage_command(&args, &cli.global), as_json),
        Command::Client(command) => {
            finish(narad_cli::run(&cli.global, command, &LINE_NAMES), as_json)
        }
        Command::Backup(args) => finish(narad_cli::run_backup(&cli.global, args), as_json),
        Command::Report { file } => finish(narad_cli::run_report(&cli.global, &file), as_json),
        Command::Ping => finish(narad_cli::run_ping(&cli.global), as_json),
    }
}

fn parse_arguments() -> Result<Cli, clap::Error> {
    let mut command = without_blank_variables(Cli::command());
    let matches = command.try_get_matches_from_mut(std::env::args_os())?;
    let cli = Cli::from_arg_matches(&matches)?;

    // A node must start after an upgrade as it did before, so its settings only cause a warning.
    let is_node = matches!(cli.command, Command::Serve { .. } | Command::Dev(_));
    for doubt in forgotten_units(&command, &matches) {
        if !is_node {
            let text = format!("{doubt}\n\nFor more information, try '--help'.\n");
            return Err(clap::Error::raw(ErrorKind::ValueValidation, text));
        }
        narad_cli::print_warning(&doubt, cli.global.json);
    }
    Ok(cli)
}

/// A sentence for each number that is implausible without a unit. It looks at the values as they
/// were typed, since a parsed one does not tell whether it had a unit.
fn forgotten_units(command: &clap::Command, matches: &ArgMatches) -> Vec<String> {
    let mut doubts = Vec::new();
    for arg in command.get_arguments() {
        let id = arg.get_id().as_str();
        let Ok(Some(mut values)) = matches.try_get_raw(id) else {
            continue;
        };

        if let Some(warning) = values.find_map(|text| forgotten_unit_warning(id, text.to_str()?)) {
            let name = match arg.get_long() {
                Some(flag) => format!("--{flag}"),
                None => format!("the {id}"),
            };
            doubts.push(format!("{name} {warning}"));
        }
    }

    if let Some((name, inner_matches)) = matches.subcommand()
        && let Some(inner) = command.find_subcommand(name)
    {
        doubts.extend(forgotten_units(inner, inner_matches));
    }
    doubts
}

/// Treats empty environment variables as unset, since container configurations often leave them
/// empty.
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

/// Runs a node that outlives SIGHUP, unless that means that its terminal has gone.
fn serve_as_daemon(args: &ServeArgs) -> ExitCode {
    if !std::io::stderr().is_terminal()
        && let Err(error) = signals::block_hangup()
    {
        log::write_last_words(&format_args!("cannot block signals: {error}"));
        return ExitCode::FAILURE;
    }
    serve(args, |_| ())
}

fn serve(args: &ServeArgs, when_ready: fn(&Config)) -> ExitCode {
    match crate::serve::run_node(args, when_ready) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            log::write_last_words(&error);
            ExitCode::from(error.exit_code())
        }
    }
}

/// Runs `narad serve --check`, which validates the setup without starting a node.
fn check(args: ServeArgs, as_json: bool) -> ExitCode {
    let config_or_error = crate::serve::run_startup_checks(args).map_err(|error| CliError {
        usage: error.exit_code() == 2,
        ..CliError::new(
            // The package's postinst stops an upgrade for this code.
            match error {
                crate::serve::ServeError::Accounts(_) => "accounts",
                _ => "config",
            },
            error.to_string(),
            "correct that and check again; nothing was changed",
        )
    });

    let printed = config_or_error.and_then(|(config, oldest_release)| {
        let node = &config.node_id;
        let dir = config.data_dir.display().to_string();
        let addr = &config.addr;
        let bulk = &config.bulk_addr;
        let shards = config.shards;

        if let Some((warning, _)) = memory::oversized_budget_warning(config.memory_bytes) {
            narad_cli::print_warning(&warning, as_json);
        }

        let mut out = BufferedStdout::new();
        if as_json {
            out.write_json_line(&serde_json::json!({"node": node, "data_dir": dir, "addr": addr, "bulk_addr": bulk, "shards": shards, "oldest_release": oldest_release, "finalizes_manually": !config.finalizes_on_use}))?;
        } else {
            out.write_line(format_args!("the configuration can be used: node {node} at {addr}, bulk {bulk}, data in {dir}, shards {shards}"))?;
            out.write_line(format_args!("the oldest release that may open this data is {oldest_release}"))?;
            if !config.finalizes_on_use {
                out.write_line(crate::serve::MANUAL_FINALIZATION)?;
            }
        }
        out.flush()
    });
    finish(printed, as_json)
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

/// The locked memory of a command that opens a node's files, which takes io_uring.
fn uring() -> CliResult<MemlockBudget> {
    MemlockBudget::for_executors(1).map_err(no_executor)
}

/// An executor for a command that opens a node's files.
fn executor(name: &str) -> CliResult<glommio::LocalExecutor> {
    let memory = uring()?;
    glommio::LocalExecutorBuilder::new(glommio::Placement::Unbound)
        .io_memory(memory.executor_buffer_bytes())
        .name(name)
        .make()
        .map_err(|error| no_executor(format!("{error}; {memory}")))
}
