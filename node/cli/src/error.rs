//! The error of a CLI command: a message, a hint on what to do next, and the exit code.
//!
//! Invariants: every error has a hint; an unknown outcome is never reported as a failure.

use narad_wire::error::{ErrorCode, WireError, WireFault, code_is_transient, code_name};
use serde_json::json;
use std::io;
use std::process::ExitCode;

/// How every hint about an unknown outcome begins.
const MAY_HAVE_CHANGED: &str = "the change may have been made: check before you repeat it";

/// The error of a failed CLI command.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct CliError {
    /// The error message, which says what happened.
    pub message: String,
    /// A hint that tells the user what to do next.
    pub hint: String,
    /// A stable error code for scripts.
    pub code: String,
    /// Whether the command line was at fault (exit code 2 instead of 1).
    pub usage: bool,
    /// Whether the same call may succeed later, or at another node.
    pub transient: bool,
    /// Whether to exit silently, because the reader of standard output has closed it.
    pub quiet: bool,
    /// If the hint warns that a change may have been made: the advice that follows that warning,
    /// which also holds for a request that changes nothing.
    pub advice_in_doubt: Option<&'static str>,
}

/// The result of a CLI command.
pub type CliResult<T = ()> = Result<T, CliError>;

impl CliError {
    /// Creates an error from a code, a message and a hint on what to do next.
    pub fn new(code: &str, message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            hint: hint.into(),
            code: code.to_owned(),
            usage: false,
            transient: false,
            quiet: false,
            advice_in_doubt: None,
        }
    }

    /// The error for a request whose outcome is unknown. `advice` continues the hint's sentence.
    pub(crate) fn in_doubt(code: &str, message: impl Into<String>, advice: &'static str) -> Self {
        Self {
            advice_in_doubt: Some(advice),
            ..Self::new(code, message, format!("{MAY_HAVE_CHANGED}{advice}"))
        }
    }

    /// Replaces the hint with one that holds whether or not the request changes anything.
    pub(crate) fn set_hint(&mut self, hint: String) {
        self.hint = hint;
        self.advice_in_doubt = None;
    }

    /// A usage error: the arguments are invalid.
    pub fn usage(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self {
            usage: true,
            ..Self::new("usage", message, hint)
        }
    }

    /// The error for a local file that could not be accessed.
    pub fn file_access(path: &std::path::Path, error: &io::Error) -> Self {
        Self::new(
            "file",
            format!("cannot read {}: {error}", path.display()),
            "check the path and that you may read it",
        )
    }

    /// The error for a command that a signal interrupted.
    pub fn interrupted(so_far: &str, hint: impl Into<String>) -> Self {
        Self::new("interrupted", format!("interrupted; {so_far}"), hint)
    }

    /// The error for a broken pipe: the reader of standard output has closed it.
    pub fn broken_pipe() -> Self {
        Self {
            quiet: true,
            ..Self::new(
                "reader_gone",
                "nobody reads the output any more",
                "nothing to do",
            )
        }
    }

    /// Corrects the hint of a read-only request, whose lost response leaves nothing in doubt.
    pub(crate) fn with_nothing_changed(mut self) -> Self {
        const TRY_AGAIN: &str = "nothing was changed: run it again";

        if let Some(advice) = self.advice_in_doubt.take() {
            self.hint = format!("{TRY_AGAIN}{advice}");
        } else if self.code == code_name(ErrorCode::UnknownOutcome) {
            self.hint = TRY_AGAIN.into();
        }
        self
    }

    /// The process exit code for this error.
    pub fn exit_code(&self) -> ExitCode {
        ExitCode::from(if self.usage { 2 } else { u8::from(!self.quiet) })
    }

    /// Prints the error to standard error.
    pub fn print_to_stderr(&self, as_json: bool) {
        if self.quiet {
            return;
        }
        let [message, hint] =
            [&self.message, &self.hint].map(|text| narad_text::user_input::redact_tokens(text));
        if as_json {
            let body = json!({"error": {"code": self.code, "message": message, "hint": hint}});
            stderr_line!("{body}");
        } else {
            stderr_line!("narad: {message}\n  hint: {hint}");
        }
    }
}

impl From<io::Error> for CliError {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Self::broken_pipe();
        }
        Self::new(
            "output",
            format!("cannot write the output: {error}"),
            "check the disk or pipe that the output goes to",
        )
    }
}

impl From<serde_json::Error> for CliError {
    fn from(error: serde_json::Error) -> Self {
        match error.io_error_kind() {
            Some(kind) => io::Error::from(kind).into(),
            None => Self::new(
                "output",
                format!("cannot print as JSON: {error}"),
                "leave --json out",
            ),
        }
    }
}

impl From<narad_wire::tls::TlsError> for CliError {
    fn from(error: narad_wire::tls::TlsError) -> Self {
        Self::new(
            "file",
            error.to_string(),
            "check the file and that you may read it",
        )
    }
}

impl From<WireFault> for CliError {
    fn from(fault: WireFault) -> Self {
        let is_in_doubt = fault.hint.is_empty()
            && matches!(fault.code, ErrorCode::UnknownOutcome | ErrorCode::Timeout);
        let hint = if fault.hint.is_empty() {
            default_hint(fault.code).to_owned()
        } else {
            fault.hint
        };
        Self {
            transient: code_is_transient(fault.code),
            advice_in_doubt: is_in_doubt.then_some(""),
            ..Self::new(code_name(fault.code), fault.message, hint)
        }
    }
}

impl From<WireError> for CliError {
    fn from(error: WireError) -> Self {
        let message = error.to_string();
        let transient = error.is_transient();
        let cli_error = match error {
            WireError::Fault(fault) => Self::from(fault),
            WireError::Connect { addr, message, .. } => Self::new(
                "connect",
                format!("cannot connect to {addr}: {message}"),
                "check that the node runs, and name the right one: --server HOST:PORT or NARAD_SERVER",
            ),
            WireError::Timeout { .. } => {
                Self::in_doubt("timeout", message, "; --timeout allows more time")
            }
            WireError::Disconnected { .. } => {
                Self::in_doubt("disconnected", message, ", at this node or another")
            }
            WireError::Protocol { .. } => Self::new(
                "protocol",
                message,
                "check that --server names a narad node's --listen address and that the versions match",
            ),
        };
        Self {
            transient,
            ..cli_error
        }
    }
}

/// The hint for an error code when the server sent none.
fn default_hint(code: ErrorCode) -> &'static str {
    match code {
        ErrorCode::Ok | ErrorCode::Invalid | ErrorCode::Unsupported => {
            "check the command with --help; the node may be of another version"
        }
        ErrorCode::UnknownTopic => {
            "narad topic list shows the topics; narad topic create makes one"
        }
        ErrorCode::UnknownPartition => "narad topic describe TOPIC shows the partitions",
        ErrorCode::TopicExists => "choose another name, or narad topic describe it",
        ErrorCode::TooLarge => "send smaller records; narad topic describe shows the limit",
        ErrorCode::Busy | ErrorCode::Frozen | ErrorCode::Unavailable => {
            "try again shortly; narad cluster members shows who is alive"
        }
        ErrorCode::DiskFull => "free space on the node's disk or add a node, then try again",
        ErrorCode::NotOwner | ErrorCode::NotLeader => "try again; the cluster is changing",
        ErrorCode::Closed | ErrorCode::Internal | ErrorCode::Corrupt => {
            "look into the node's log; narad verify checks its files while it is stopped"
        }
        ErrorCode::StaleLease => "the record will be delivered again; use a longer --visibility-ms",
        ErrorCode::UnknownOutcome | ErrorCode::Timeout => MAY_HAVE_CHANGED,
        ErrorCode::Refused => "narad cluster members and narad cluster plan show what prevents it",
        ErrorCode::NotMember => "narad cluster members shows who belongs to the cluster",
        ErrorCode::Dead => "start the node again; its partitions wait on its disk",
        ErrorCode::ShuttingDown => "use another node: --server HOST:PORT",
    }
}

/// The error of a call to one node, with that node's id before its message.
pub(crate) fn prefix_error_with_node(id: &str, error: WireError) -> CliError {
    let error = CliError::from(error);
    CliError {
        message: format!("{id}: {}", error.message),
        ..error
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_failure_has_a_hint_and_a_code() {
        let faults = [
            ErrorCode::UnknownTopic,
            ErrorCode::Refused,
            ErrorCode::Internal,
        ];
        for code in faults {
            let error = CliError::from(WireFault::new(code, "it went wrong"));
            assert_eq!(error.code, code_name(code));
            assert!(!error.hint.is_empty());
        }
        let given = CliError::from(WireFault::new(ErrorCode::Busy, "full").hint("wait a little"));
        assert_eq!(given.hint, "wait a little");
    }

    #[test]
    fn a_gone_reader_is_no_failure() {
        let error = CliError::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert!(error.quiet);
        assert_eq!(
            format!("{:?}", error.exit_code()),
            format!("{:?}", ExitCode::SUCCESS)
        );
    }

    #[test]
    fn a_read_that_gets_no_response_has_changed_nothing() {
        let timeout = WireError::timeout(std::time::Duration::from_secs(1));
        let disconnect = WireError::Disconnected {
            message: "reset".into(),
        };

        for lost in [timeout, disconnect] {
            let of_change = CliError::from(lost);
            assert!(of_change.hint.contains("may have been made"));

            let of_read = of_change.clone().with_nothing_changed();
            assert!(of_read.hint.starts_with("nothing was changed"));
            assert_eq!(of_read.code, of_change.code);
        }

        let other = CliError::new("timeout", "moves still run", "see them");
        assert_eq!(other.with_nothing_changed().hint, "see them");
    }

    #[test]
    fn a_replaced_hint_stays() {
        let mut error = CliError::from(WireError::timeout(std::time::Duration::from_secs(1)));
        error.set_hint("start n2".into());

        assert_eq!(error.with_nothing_changed().hint, "start n2");
    }
}
