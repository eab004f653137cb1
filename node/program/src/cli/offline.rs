//! `narad verify` and `narad dump`: inspect the files of a stopped node.
//!
//! Invariants: nothing on the disk is changed; damage is a failure with exit code 1, a torn tail is
//! not: recovery removes it and no acknowledged record is in it.

use clap::Args;
use narad_cli::{BufferedStdout, CliError, CliResult, render_table, table_with_headers};
use narad_core::plural::count_with_noun;
use narad_storage::StorageError;
use narad_storage::offline::{self, LogReport, Report};
use narad_text::units;
use narad_text::user_input::tilde_path_parser;
use serde_json::json;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// Runs `narad verify`.
///
/// # Errors
/// [`CliError`] when the directory cannot be read, is none of a node's, or holds damage.
pub fn run_verify_command(args: &VerifyArgs, as_json: bool) -> CliResult {
    if !args.dir.is_dir() {
        return Err(CliError::new(
            "file",
            format!("{} is not a directory", args.dir.display()),
            "name a node's data directory (--data-dir), or one below it",
        ));
    }

    let report = offline::verify(&args.dir).map_err(storage_to_cli_error)?;
    // A node without logs is fine, but a directory with none of a node's files is probably a wrong
    // path.
    let node_entries = ["node.json", "partitions", "shards", "raft"];
    if report.logs.is_empty() && !node_entries.iter().any(|name| args.dir.join(name).exists()) {
        return Err(CliError::new(
            "file",
            format!("{} is not a node's data directory", args.dir.display()),
            "name the --data-dir of a node, the directory of one partition below it, or DIR/ID of narad backup DIR",
        ));
    }

    let mut out = BufferedStdout::new();
    if as_json {
        out.write_json_line(&report)?;
    } else {
        out.write_line(text(&report, &args.dir))?;
    }
    out.flush()?;

    check_backup_complete(&args.dir)?;
    if report.is_clean() {
        if !as_json {
            narad_cli::stderr_line!("narad: no damage found");
        }
        return Ok(());
    }

    let damaged_logs = report
        .logs
        .iter()
        .filter(|log| !log.problems.is_empty())
        .count();
    Err(CliError::new(
        "corrupt",
        format!(
            "damage in {damaged_logs} of {}",
            count_with_noun(report.logs.len(), "log", "logs")
        ),
        "the readable records are still served; keep the directory, and look at the disk (kernel log, SMART)",
    ))
}

/// Fails for a backup that lacks files which it was made with.
pub(super) fn check_backup_complete(dir: &Path) -> CliResult {
    match narad_base::data_dir::contents::describe_missing_backup_files(dir) {
        None => Ok(()),
        Some(missing) => Err(CliError::new(
            "corrupt",
            missing,
            "copy it again; a node that is restored from it serves only what is there",
        )),
    }
}

/// Runs `narad dump`.
///
/// # Errors
/// [`CliError`] when the file cannot be read or is none of ours.
pub fn run_dump_command(args: &DumpArgs, as_json: bool) -> CliResult {
    let mut out = BufferedStdout::new();
    if as_json {
        let mut lines = JsonLines {
            out: out.writer(),
            line: Vec::new(),
        };
        offline::dump(&args.file, &mut lines).map_err(storage_to_cli_error)?;
    } else {
        offline::dump(&args.file, out.writer()).map_err(storage_to_cli_error)?;
    }
    out.flush()
}

/// Writes each line as a separate JSON object, since a dump may not fit in memory.
struct JsonLines<'a> {
    out: &'a mut dyn Write,
    line: Vec<u8>,
}

impl Write for JsonLines<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(end) = bytes.iter().position(|&byte| byte == b'\n') else {
            self.line.extend(bytes);
            return Ok(bytes.len());
        };
        self.line.extend(&bytes[..end]);
        let line = String::from_utf8_lossy(&self.line);
        serde_json::to_writer(&mut *self.out, &json!({ "line": line }))?;
        self.out.write_all(b"\n")?;
        self.line.clear();
        Ok(end + 1)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

pub(super) fn storage_to_cli_error(error: StorageError) -> CliError {
    if let StorageError::Io { source, .. } = &error
        && source.kind() == std::io::ErrorKind::BrokenPipe
    {
        return CliError::broken_pipe();
    }
    CliError::new(
        "storage",
        error.to_string(),
        "check the path, that you may read it, and that this program is not older than the node's",
    )
}

/// Renders a report as a table of its logs, followed by their damage and notes.
fn text(report: &Report, dir: &Path) -> String {
    if report.logs.is_empty() {
        return "no logs: this node holds no partition and has nothing to deliver".to_owned();
    }

    let headers = [
        "log",
        ">segments",
        ">records",
        ">bytes",
        ">start",
        ">frontier",
        ">end",
        ">damaged",
        ">torn",
    ];
    let mut table = table_with_headers(&headers);
    let relative_path = |log: &LogReport| {
        let path = log.path.strip_prefix(dir).unwrap_or(&log.path);
        path.display().to_string()
    };

    for log in &report.logs {
        table.add_row(vec![
            relative_path(log),
            log.segments.to_string(),
            units::format_count(log.records),
            units::format_size(log.bytes),
            log.start.to_string(),
            log.frontier.to_string(),
            log.end.to_string(),
            units::format_count(log.missing),
            units::format_size(log.torn_bytes),
        ]);
    }

    let mut text = render_table(&table);
    for log in &report.logs {
        for problem in &log.problems {
            text.push_str(&format!("\ndamage: {}: {problem}", relative_path(log)));
        }
        for note in &log.notes {
            text.push_str(&format!("\nnote: {}: {note}", relative_path(log)));
        }
    }

    // The problems' own words stay as they are, because scripts read them in the JSON.
    if !report.is_clean() {
        text.push_str("\nA range of offsets excludes its end: \"5 to 8\" means 5, 6 and 7.");
    }
    text
}

/// The arguments of `narad verify`.
#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// A node's data directory, or any directory inside it
    #[arg(value_parser = tilde_path_parser())]
    pub dir: PathBuf,
}

/// The arguments of `narad dump`.
#[derive(Debug, Args)]
pub struct DumpArgs {
    /// A segment (.seg) or WAL file
    #[arg(value_parser = tilde_path_parser())]
    pub file: PathBuf,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_is_named_with_its_log() {
        let report = Report {
            logs: vec![LogReport {
                path: "/data/partitions/t1-p0-e1".into(),
                records: 1_200,
                missing: 3,
                problems: vec!["frame at 4096: checksum".into()],
                ..LogReport::default()
            }],
        };
        let text = text(&report, Path::new("/data"));
        assert!(
            text.contains("damage: partitions/t1-p0-e1: frame at 4096"),
            "{text}"
        );
        assert!(text.contains("1,200"), "{text}");
    }

    #[test]
    fn a_report_of_damage_says_that_ranges_exclude_their_ends() {
        let mut report = Report {
            logs: vec![LogReport::default()],
        };
        let explains = |report: &Report| text(report, Path::new("/")).contains("excludes its end");
        assert!(!explains(&report));

        let problem = "offsets 10 to 12 are missing at the end";
        report.logs[0].problems.push(problem.into());
        assert!(explains(&report));
    }
}
