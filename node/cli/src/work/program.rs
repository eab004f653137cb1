//! Locates the program that `narad work` runs, and detects when it cannot be started.
//!
//! Invariants: the program is looked up anew for each record, since a deployment may replace it.
//! Only text is given to the shell when it has no `#!` line: the shell would take an empty file for
//! a job that is done.

use super::launch;
use crate::error::{CliError, CliResult};
use nix::unistd::{AccessFlags, access};
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The search path when `PATH` is unset; the same as the C library's default.
const DEFAULT_PATH: &str = "/bin:/usr/bin";
/// Bytes read from the start of a file to decide whether it is text.
const HEAD_BYTES: u64 = 256;
/// Known script interpreters, named without version suffixes, and the file extensions of their
/// scripts.
const INTERPRETERS: [&str; 10] = [
    "sh", "bash", "dash", "zsh", "python", "pypy", "node", "ruby", "perl", "php",
];
const SCRIPT_ENDINGS: [&str; 9] = ["sh", "py", "js", "mjs", "cjs", "ts", "rb", "pl", "php"];

/// A program and its arguments.
pub(super) struct WorkerProgram {
    name: PathBuf,
    args: Vec<OsString>,
    /// The interpreter's script: the first non-option argument, if it named a file when the worker
    /// started.
    script: Option<PathBuf>,
    had_directory: bool,
}

impl WorkerProgram {
    /// Locates the program, and refuses one that evidently cannot run, before any record is leased.
    pub(super) fn locate_and_validate(words: &[OsString]) -> CliResult<Self> {
        let (name, args) = words.split_first().expect("the command is required");
        let first = args.iter().find(|arg| !arg.as_bytes().starts_with(b"-"));
        let program = Self {
            name: name.into(),
            args: args.to_vec(),
            script: first.map(PathBuf::from).filter(|path| path.is_file()),
            had_directory: std::env::current_dir().is_ok(),
        };
        program.locate_executable()?;
        match first.filter(|first| program.lacks_script(first)) {
            Some(script) => Err(program.cannot_start_error(
                format_args!("there is no script {script:?}"),
                "check its name, and the working directory",
            )),
            None => Ok(program),
        }
    }

    /// Whether the program is an interpreter whose script argument `first` does not exist, which
    /// would look like a failed job.
    fn lacks_script(&self, first: &OsString) -> bool {
        let name = self.name.file_name().unwrap_or_default().to_string_lossy();
        let name = name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
        // An interpreter's other options may take code, a module or a search path instead of a
        // script file.
        let mut options = self.args.iter().take_while(|arg| *arg != first);
        let is_plain = options.all(|option| option == "-u" || option == "-B");
        let path = Path::new(first);
        let ending = path.extension().and_then(OsStr::to_str);
        // Shells look for a script in PATH too.
        let is_in_path = || {
            let dirs = std::env::var_os("PATH").unwrap_or_default();
            std::env::split_paths(&dirs).any(|dir| dir.join(path).exists())
        };
        INTERPRETERS.contains(&name)
            && is_plain
            && ending.is_some_and(|ending| SCRIPT_ENDINGS.contains(&ending))
            && !path.exists()
            && !(name.ends_with("sh") && is_in_path())
    }

    /// Finds the program's file as a shell would, or says why it cannot be run.
    pub(super) fn locate_executable(&self) -> CliResult<PathBuf> {
        let candidates: Vec<PathBuf> = if self.name.as_os_str().as_bytes().contains(&b'/') {
            vec![self.name.clone()]
        } else {
            let path = std::env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into());
            let dirs = std::env::split_paths(&path);
            dirs.map(|dir| dir.join(&self.name)).collect()
        };

        let is_executable =
            |path: &&PathBuf| path.is_file() && access(*path, AccessFlags::X_OK).is_ok();
        let (why, hint) = match candidates.iter().find(is_executable) {
            Some(path) if is_empty(path) => ("it is an empty file", "deploy it again"),
            Some(path) => return Ok(path.clone()),
            None if candidates.iter().any(|path| path.is_file()) => (
                "it is not executable",
                "chmod +x it, or name its interpreter first",
            ),
            None if self.name.is_file() => (
                "it is not in PATH",
                "write ./ before a program of this directory",
            ),
            None => (
                "there is no such program",
                "check its name; for pipes or variables, use -- sh -c 'COMMAND'",
            ),
        };
        Err(self.cannot_start_error(why, hint))
    }

    pub(super) fn cannot_start_error(&self, why: impl std::fmt::Display, hint: &str) -> CliError {
        let message = format!("cannot run {:?}: {why}", self.name);
        CliError::new("command", message, hint)
    }

    /// Reports if the working directory or the script has disappeared since the start. An
    /// interpreter's exit code would not reveal that.
    pub(super) fn missing_file_reason(&self) -> Option<String> {
        if self.had_directory && std::env::current_dir().is_err() {
            return Some("the working directory is gone".into());
        }
        let script = self.script.as_ref();
        let lost = script.filter(|path| access(*path, AccessFlags::R_OK).is_err())?;
        Some(format!("{lost:?} cannot be read any more"))
    }

    /// Writes down the `execve` call that runs the file at `path`, directly or, with `by_shell`, as
    /// a shell script.
    pub(super) fn prepare_execve(
        &self,
        path: &Path,
        by_shell: bool,
        variables: &BTreeMap<OsString, OsString>,
    ) -> io::Result<File> {
        let shell = Path::new("/bin/sh");
        let (file, first) = match by_shell {
            true => (shell, vec![shell, path]),
            false => (path, vec![&*self.name]),
        };
        let first = first.into_iter().map(Path::as_os_str);
        let args = first.chain(self.args.iter().map(OsString::as_os_str));
        let variables = variables
            .iter()
            .map(|(name, value)| [name.as_bytes(), value.as_bytes()].join(&b'='));
        let variables = Vec::from_iter(variables);

        let args = Vec::from_iter(args.map(OsStr::as_bytes));
        let variables = Vec::from_iter(variables.iter().map(Vec::as_slice));
        launch::write_call(file.as_os_str().as_bytes(), &args, &variables)
    }
}

fn is_empty(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.len() == 0)
}

/// Whether a file that the kernel does not run can be a shell script.
pub(super) fn is_text_file(path: &Path) -> bool {
    let mut head = Vec::new();
    let read = File::open(path).and_then(|file| file.take(HEAD_BYTES).read_to_end(&mut head));
    let is_binary = |byte: &u8| byte.is_ascii_control() && !b"\t\n\r\x0c\x1b".contains(byte);
    matches!(read, Ok(1..)) && !head.starts_with(b"#!") && !head.iter().any(is_binary)
}
