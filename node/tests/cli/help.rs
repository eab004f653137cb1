//! Help pages are short, and the options that they leave out still work and are in completions and
//! manual pages. The reference page on the command line lists every command.

use crate::setup::fails;
use crate::support::commands::{narad, ok};
use clap::{Command, CommandFactory};
use narad_program::cli::args::Cli;
use std::collections::BTreeSet;

const COLUMNS: usize = 100;
const GLOBALS: [(&str, &[&str]); 10] = [
    ("--server", &["127.0.0.1:1"]),
    ("--json", &[]),
    ("--timeout", &["1"]),
    ("--context", &["c"]),
    ("--certs-dir", &["certs"]),
    ("--tls", &["off"]),
    ("--user", &["u"]),
    ("--password-file", &["password"]),
    ("--token-file", &["token"]),
    ("--as-node", &["n1"]),
];

/// Every command below the program, with the words that name it. Each has its own options only.
fn commands() -> Vec<(Vec<String>, Command)> {
    let mut all = vec![(Vec::new(), Cli::command())];
    let mut next = 0;
    while let Some((words, command)) = all.get(next).cloned() {
        for inner in command.get_subcommands() {
            let name = inner.get_name().to_owned();
            all.push(([&words[..], &[name]].concat(), inner.clone()));
        }
        next += 1;
    }
    all.split_off(1)
}

fn own_flags(command: &Command) -> BTreeSet<String> {
    let shown = command.get_arguments().filter(|arg| !arg.is_hide_set());
    shown
        .filter_map(|arg| Some(format!("--{}", arg.get_long()?)))
        .collect()
}

fn page(words: &[&str]) -> String {
    let mut command = narad("", words);
    let output = command
        .env("COLUMNS", COLUMNS.to_string())
        .output()
        .unwrap();
    assert!(output.status.success(), "{words:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn listed_flags(page: &str) -> Vec<String> {
    let entries = page
        .lines()
        .filter_map(|line| line.strip_prefix("      --"));
    entries
        .map(|entry| format!("--{}", entry.split([' ', '[']).next().unwrap()))
        .collect()
}

fn names_a_release(page: &str) -> bool {
    let mut numbers = page.split(|c: char| !c.is_ascii_digit() && c != '.');
    numbers.any(|number| {
        number.starts_with("0.") && number.trim_end_matches('.').split('.').count() == 3
    })
}

#[test]
fn a_page_lists_the_own_options_of_its_command_and_fits_a_screen() {
    for (words, command) in commands() {
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let help = page(&[&words[..], &["--help"]].concat());
        assert_eq!(help, page(&[&words[..], &["-h"]].concat()));
        assert_eq!(help, page(&[&["help"], &words[..]].concat()));
        // Only serve, with more than forty settings, needs several screens.
        let lines_max = if words == ["serve"] { 130 } else { 40 };
        assert!(help.lines().count() <= lines_max, "{help}");
        let widest = help.lines().map(|line| line.chars().count()).max();
        assert!(widest <= Some(COLUMNS), "{help}");
        assert!(!names_a_release(&help), "{help}");

        let mut listed = listed_flags(&help);
        listed.sort();
        if words == ["dev"] {
            let main = ["--config", "--data-dir", "--http", "--listen", "--node-id"];
            assert_eq!(listed, main);
            assert!(help.contains("narad serve --help"), "{help}");
            continue;
        }
        assert_eq!(listed, Vec::from_iter(own_flags(&command)), "{help}");
        if words != ["serve"] {
            let last = help.rsplit("\n\n").next().unwrap();
            assert!(last.starts_with("Global options (see narad --help)"));
            assert!(GLOBALS.iter().all(|(flag, _)| last.contains(flag)));
        }
    }
}

#[test]
fn the_first_page_explains_the_global_options_after_the_commands() {
    let help = page(&["--help"]);
    assert_eq!(listed_flags(&help), GLOBALS.map(|(flag, _)| flag));
    assert!(help.find("Commands:").unwrap() < help.find("Global options").unwrap());
    // A command that lacks its subcommand prints its page as a usage error.
    let output = narad("", &["topic"])
        .env("COLUMNS", COLUMNS.to_string())
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert_eq!(output.stderr, page(&["topic", "-h"]).into_bytes());
}

#[test]
fn the_short_form_keeps_long_explanations() {
    for (command, text) in [
        ("consume", "To look without taking, use peek"),
        ("produce", "use topic redrive --to"),
        ("serve", "log: Calls without them are counted"),
    ] {
        let help = page(&[command, "-h"]);
        let words: Vec<_> = help.split_whitespace().collect();
        assert!(words.join(" ").contains(text), "{help}");
    }
}

#[test]
fn options_that_a_page_leaves_out_are_accepted_completed_and_in_the_manual_pages() {
    let dir = tempfile::tempdir().unwrap();
    ok("", &["man", dir.path().to_str().unwrap()]);
    let bash = ok("", &["completions", "bash"]);
    for (words, command) in commands() {
        let mut flags = own_flags(&command);
        flags.extend(GLOBALS.map(|(flag, _)| flag.to_owned()));

        let file = dir.path().join(format!("narad-{}.1", words.join("-")));
        let manual = std::fs::read_to_string(file).unwrap().replace('\\', "");
        // The script has a `case` branch for each command, whose first line lists the words to
        // offer.
        let branch = format!("narad__{})", words.join("__").replace('-', "__"));
        let mut lines = bash.lines().map(|line| line.trim().replace("subcmd__", ""));
        let offered = lines
            .find(|line| *line == branch)
            .and_then(|_| lines.next());
        let offered = offered.unwrap_or_else(|| panic!("no branch {branch}"));
        for flag in flags {
            assert!(manual.contains(&flag), "{words:?} {flag}");
            assert!(offered.contains(&format!("{flag} ")), "{words:?} {flag}");
        }

        let mut args: Vec<&str> = words.iter().map(String::as_str).collect();
        for (flag, value) in GLOBALS {
            args.push(flag);
            args.extend(value);
        }
        page(&[&args[..], &["--help"]].concat());
    }
    page(&["dev", "--shards", "2", "--segment-bytes", "16MiB", "--help"]);
    // A final --help does not hide an unknown option, so the calls above prove something.
    fails("", 2, &["dev", "--no-such-option", "--help"]);
}

#[test]
fn a_flag_without_effect_is_accepted_but_not_listed() {
    for command in ["create", "alter"] {
        let help = page(&["topic", command, "t", "--max-acked-ahead", "2", "--help"]);
        assert!(!help.contains("acked-ahead"), "{help}");
    }
}

#[test]
fn the_manual_lists_every_command() {
    let manual = include_str!("../../docs/reference/cli.md");
    let (_, rest) = manual.split_once("\n## Commands\n").unwrap();
    let (table, _) = rest.split_once("\n## ").unwrap();

    // The first cell of each row names its commands between backticks.
    let listed: BTreeSet<String> = table
        .lines()
        .filter_map(|row| row.split('|').nth(1))
        .flat_map(|cell| cell.split('`').skip(1).step_by(2))
        .map(str::to_owned)
        .collect();

    let offered: BTreeSet<String> = commands()
        .into_iter()
        .filter(|(_, command)| !command.has_subcommands() && !command.is_hide_set())
        .map(|(words, _)| words.join(" "))
        .collect();

    assert_eq!(listed, offered);
}
