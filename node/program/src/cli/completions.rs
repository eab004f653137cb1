//! Shell completions and manual pages, both from the command line's definition.

use super::args::Cli;
use clap::{CommandFactory, FromArgMatches};
use clap_complete::Shell;
use narad_cli::{BufferedStdout, CliResult, GlobalArgs};
use narad_core::ids::TopicName;
use std::path::Path;
use std::time::Duration;

/// A placeholder for the command-line word that is being completed.
const CURSOR: &str = "cursor/0";
/// Timeout for fetching completions, so that the tab key never hangs.
const PATIENCE: Duration = Duration::from_secs(2);

const BASH: &str = r#"
_narad_with_names() {
    local -a words
    read -ra words <<<"${COMP_LINE:0:COMP_POINT-${#2}}"
    mapfile -t COMPREPLY < <(compgen -W "$("$1" completions bash -- "${words[@]}" 2>/dev/null)" -- "$2")
    ((${#COMPREPLY[@]})) || _narad "$@"
}
complete -F _narad_with_names -o bashdefault -o default narad"#;
const ZSH: &str = r#"
_narad_with_names() {
    local -a names=(${(f)"$($words[1] completions zsh -- $words[1,CURRENT-1] 2>/dev/null)"})
    compadd -a names || _narad "$@"
}
compdef _narad_with_names narad"#;
const FISH: &str =
    "complete -c narad -a '(narad completions fish -- (commandline -opc) 2>/dev/null)'";

pub(super) fn run_completions_command(shell: Shell, words: Vec<String>) -> CliResult {
    let mut out = BufferedStdout::new();
    if words.is_empty() {
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut Cli::command(), "narad", &mut script);
        out.write_unescaped(&script)?;
        out.write_line(match shell {
            Shell::Bash => BASH,
            Shell::Zsh => ZSH,
            Shell::Fish => FISH,
            _ => "",
        })?;
    } else if let Some((global, nodes)) = wanted(words) {
        let global = GlobalArgs {
            timeout: Some(PATIENCE),
            ..global
        };
        // A shell expands these words, so only plain names may reach it.
        narad_cli::list_names(&global, nodes)?
            .iter()
            .filter(|name| TopicName::parse(name).is_ok())
            .try_for_each(|name| out.write_line(name))?;
    }
    out.flush()
}

/// The connection options, and whether the next word is a node or else a topic. `None` if it is
/// neither.
fn wanted(words: Vec<String>) -> Option<(GlobalArgs, bool)> {
    // A placeholder stands for the next word, and the parser tells which argument it lands in.
    let root_matches = super::without_blank_variables(Cli::command())
        .ignore_errors(true)
        .try_get_matches_from(words.into_iter().chain([CURSOR.into()]))
        .ok()?;

    let (command, matches) = root_matches.subcommand()?;
    let (action, matches) = matches.subcommand().unwrap_or(("", matches));
    let is_at_cursor = |id: &&str| {
        matches
            .try_get_raw(id)
            .ok()
            .flatten()
            .is_some_and(|mut values| values.any(|value| value == CURSOR))
    };

    let completable = [
        "node",
        "to",
        "topic",
        "parent",
        "dead_letter",
        "partition",
        "name",
    ];
    let argument = completable.into_iter().find(is_at_cursor)?;

    let wants_node = match (command, action, argument) {
        (_, _, "node") | ("cluster", _, "to") => true,
        // A new topic, a user or a context is not among the names that are offered.
        ("topic", "create", "name") | ("user" | "context", ..) => return None,
        _ => false,
    };
    Some((
        GlobalArgs::from_arg_matches(&root_matches).ok()?,
        wants_node,
    ))
}

pub(super) fn write_man_pages(dir: &Path) -> CliResult {
    std::fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), dir))
        .map_err(|error| narad_cli::cannot_write_error(dir, &error))
}
