//! The layout of help pages: a command's own options in short form, and the global ones in
//! `narad --help` alone.
//!
//! Only help uses this layout. Parsing, usage errors, completions and manual pages use the full
//! definition.

use super::args::Cli;
use clap::error::ErrorKind;
use clap::{Arg, Command, CommandFactory};

/// The page to print instead of `error`, if `error` is a request for help.
pub(super) fn page_if_help_requested(error: &clap::Error) -> Option<clap::Error> {
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            layout().try_get_matches().err()
        }
        _ => None,
    }
}

fn layout() -> Command {
    let root = super::without_blank_variables(Cli::command()).propagate_version(false);
    let globals: Vec<Arg> = root.get_arguments().cloned().collect();
    short(root).mut_subcommands(|command| subcommand(command, &globals))
}

/// Shortens the help of a subcommand and of those below it, and hides the global options there.
fn subcommand(command: Command, globals: &[Arg]) -> Command {
    let mut command = short(command);
    match command.get_name() {
        "dev" => {
            command = command.mut_args(|arg| {
                let is_rare = arg.get_help_heading().is_some();
                arg.hide(is_rare)
            });
        }
        // The global options are for client commands, so the help of commands that start a node
        // omits them.
        "serve" => {}
        _ => {
            let flags = globals.iter().filter_map(Arg::get_long);
            let flags: Vec<_> = flags.map(|flag| format!("--{flag}")).collect();
            let note = format!("Global options (see narad --help): {}", flags.join(", "));
            command = with_paragraph(command, &note);
        }
    }

    // clap hands a global option down only to a command that has no option with its id.
    for global in globals {
        if command
            .get_arguments()
            .all(|arg_of_command| arg_of_command.get_id() != global.get_id())
        {
            command = command.arg(global.clone().hide(true));
        }
    }
    command.mut_subcommands(|inner| subcommand(inner, globals))
}

/// Moves all long help into the short form. One long text makes clap spread every option over
/// several lines.
fn short(command: Command) -> Command {
    let about = command.get_long_about().map(ToString::to_string);
    let command = command.long_about(None).mut_args(short_arg);
    match about.as_deref().and_then(|text| text.split_once("\n\n")) {
        Some((_, details)) => with_paragraph(command, details),
        None => command,
    }
}

fn short_arg(arg: Arg) -> Arg {
    let Some(text) = arg.get_long_help().or(arg.get_help()) else {
        return arg;
    };
    let text = text.to_string().replace("\n\n", "\n");
    let values = arg.get_possible_values();
    if arg.is_hide_possible_values_set() || values.iter().all(|value| value.get_help().is_none()) {
        return arg.long_help(None).help(text);
    }
    let values = values.iter().map(|value| match value.get_help() {
        Some(help) => format!("\n{}: {help}", value.get_name()),
        None => format!("\n{}", value.get_name()),
    });
    let text = text + &values.collect::<String>();
    arg.long_help(None).help(text).hide_possible_values(true)
}

/// Adds a paragraph below the options.
fn with_paragraph(command: Command, text: &str) -> Command {
    let all = match command.get_after_help() {
        Some(before) => format!("{before}\n\n{text}"),
        None => text.to_owned(),
    };
    command.after_help(all)
}
