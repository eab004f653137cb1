//! The error types of RPC calls.
//!
//! Invariants: an error says whether the call may still have taken effect
//! ([`WireError::outcome_unknown`]); an unknown outcome is never reported as a failure.

mod subcode;

use narad_core::release::Release;
use std::fmt;
use std::time::Duration;

pub use narad_schema::common_capnp::ErrorCode;
pub use subcode::Subcode;

/// The reason in the `Abort` message with which a stopping node ends a connection. It promises that
/// no unanswered call was started, so the client may send those to another node. An `Abort` has no
/// other field that libraries pass on.
pub const GOODBYE: &str = "narad:goodbye";

/// The reason in the `Abort` with which a closing client says that it has read none of the answers
/// which it has not confirmed. Their deliveries then do not count.
pub(crate) const UNREAD: &str = "narad:unread";

/// The hint for a record that is too large for any topic.
pub const LARGE_PAYLOAD_HINT: &str = "no topic takes more than 1MiB: keep it elsewhere and send its \
                                      name, as \"Large payloads\" in records.md of the manual shows";

/// The name of an error code, as the Cap'n Proto schema spells it.
pub fn code_name(code: ErrorCode) -> &'static str {
    match code {
        ErrorCode::Ok => "ok",
        ErrorCode::Invalid => "invalid",
        ErrorCode::UnknownTopic => "unknownTopic",
        ErrorCode::UnknownPartition => "unknownPartition",
        ErrorCode::TopicExists => "topicExists",
        ErrorCode::TooLarge => "tooLarge",
        ErrorCode::Busy => "busy",
        ErrorCode::DiskFull => "diskFull",
        ErrorCode::NotOwner => "notOwner",
        ErrorCode::Frozen => "frozen",
        ErrorCode::Closed => "closed",
        ErrorCode::StaleLease => "staleLease",
        ErrorCode::NotLeader => "notLeader",
        ErrorCode::UnknownOutcome => "unknownOutcome",
        ErrorCode::Unavailable => "unavailable",
        ErrorCode::Refused => "refused",
        ErrorCode::Timeout => "timeout",
        ErrorCode::NotMember => "notMember",
        ErrorCode::Unsupported => "unsupported",
        ErrorCode::Internal => "internal",
        ErrorCode::Dead => "dead",
        ErrorCode::ShuttingDown => "shuttingDown",
        ErrorCode::Corrupt => "corrupt",
    }
}

/// Whether a call that failed with this code may still have taken effect.
pub fn code_outcome_unknown(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::UnknownOutcome | ErrorCode::Timeout | ErrorCode::Internal
    )
}

/// Whether a call that failed with this code may succeed if it is retried later or on another node.
pub fn code_is_transient(code: ErrorCode) -> bool {
    match code {
        ErrorCode::Busy
        | ErrorCode::DiskFull
        | ErrorCode::NotOwner
        | ErrorCode::Frozen
        | ErrorCode::Closed
        | ErrorCode::NotLeader
        | ErrorCode::UnknownOutcome
        | ErrorCode::Unavailable
        | ErrorCode::Timeout
        | ErrorCode::Internal
        | ErrorCode::ShuttingDown => true,
        ErrorCode::Ok
        | ErrorCode::Invalid
        | ErrorCode::UnknownTopic
        | ErrorCode::UnknownPartition
        | ErrorCode::TopicExists
        | ErrorCode::TooLarge
        | ErrorCode::StaleLease
        | ErrorCode::Refused
        | ErrorCode::NotMember
        | ErrorCode::Dead
        | ErrorCode::Unsupported
        | ErrorCode::Corrupt => false,
    }
}

/// A structured error response from a node, with a code, a message and retry advice.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct WireFault {
    /// The machine-readable error code, which is stable across releases.
    pub code: ErrorCode,
    /// One sentence for a person: what happened.
    pub message: String,
    /// One sentence: what to do next. May be empty.
    pub hint: String,
    /// Wait this long before asking again, in ms; 0 is no advice.
    pub retry_after_ms: u32,
    /// A [subcode](Self::subcode), or further facts such as JSON; may be empty.
    pub detail: String,
    /// `host:port` of the node to ask instead; may be empty.
    pub node: String,
}

impl fmt::Display for WireFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.message, code_name(self.code))?;
        if !self.hint.is_empty() {
            write!(f, "; {}", self.hint)?;
        }
        if !self.node.is_empty() {
            write!(f, " [ask {}]", self.node)?;
        }
        Ok(())
    }
}

impl WireFault {
    /// Creates an error response with a code and a message.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            hint: String::new(),
            retry_after_ms: 0,
            detail: String::new(),
            node: String::new(),
        }
    }

    /// The error response to a request that cannot be decoded.
    pub fn malformed(error: impl Into<WireError>) -> Self {
        match error.into() {
            WireError::Fault(fault) => fault,
            error => Self::new(ErrorCode::Invalid, format!("malformed request: {error}"))
                .hint("check the client against the interface files of this version"),
        }
    }

    /// Adds a hint to the error, which tells the user what to do next.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = hint.into();
        self
    }

    /// Adds how long to wait before asking again, in ms.
    #[must_use]
    pub fn retry_after_ms(mut self, ms: u32) -> Self {
        self.retry_after_ms = ms;
        self
    }

    /// The cause, if `detail` is a word that this release knows.
    pub fn subcode(&self) -> Option<Subcode> {
        Subcode::parse(&self.detail)
    }

    /// Adds a [`Subcode`], or other machine-readable facts.
    #[must_use]
    pub fn detail(mut self, detail: impl Into<String>) -> Self {
        self.detail = detail.into();
        self
    }

    /// The refusal of a node whose release is older than [`Release::OLDEST_PEER`]. `refuser` is
    /// what cannot work with it, such as "client".
    #[doc(hidden)]
    pub fn too_old(node: &str, version: &str, refuser: &str) -> Self {
        let oldest = Release::OLDEST_PEER;
        let version = version.escape_debug();

        let message = format!("{node} runs {version}, and this {refuser} needs {oldest} or later");
        Self::new(ErrorCode::Unsupported, message).hint(Release::upgrade_step())
    }

    /// Adds a redirect to the error: the `host:port` of the node to call instead.
    #[must_use]
    pub fn node(mut self, node: impl Into<String>) -> Self {
        self.node = node.into();
        self
    }
}

/// Why a call gave no result.
#[derive(Clone, Debug, thiserror::Error)]
pub enum WireError {
    /// No connection could be made: nothing was sent.
    #[error(
        "cannot connect to {addr}: {message}; check that the node runs and the address is right"
    )]
    Connect {
        /// The address that was dialed.
        addr: String,
        /// The operating system's error text.
        message: String,
        /// When the next attempt makes sense, in ms; 0: at once.
        retry_after_ms: u32,
    },
    /// The deadline passed. A write may or may not have taken effect.
    #[error("no answer within {after_ms} ms")]
    Timeout {
        /// The timeout that the call exceeded, in ms.
        after_ms: u64,
    },
    /// The connection ended before the response. A write may or may not have taken effect.
    #[error("the connection ended before the answer: {message}")]
    Disconnected {
        /// The RPC layer's error text.
        message: String,
    },
    /// The other side answered with a typed error.
    #[error(transparent)]
    Fault(#[from] WireFault),
    /// The answer could not be understood, or the other side failed without a typed error.
    #[error(
        "unexpected answer: {message}; if the address is right, the two programs may be of different versions"
    )]
    Protocol {
        /// A description of the protocol violation.
        message: String,
    },
}

impl WireError {
    /// A timeout after `deadline`.
    pub fn timeout(deadline: Duration) -> Self {
        Self::Timeout {
            after_ms: u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX),
        }
    }

    /// Whether the failed call may still have taken effect. Check the actual state before undoing
    /// anything.
    pub fn outcome_unknown(&self) -> bool {
        match self {
            Self::Connect { .. } => false,
            Self::Timeout { .. } | Self::Disconnected { .. } | Self::Protocol { .. } => true,
            Self::Fault(fault) => code_outcome_unknown(fault.code),
        }
    }

    /// Whether the same call may succeed later or at another node.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Connect { .. } | Self::Timeout { .. } | Self::Disconnected { .. } => true,
            Self::Protocol { .. } => false,
            Self::Fault(fault) => code_is_transient(fault.code),
        }
    }

    /// Whether a replay has met records that it cannot have. It can go on after them.
    pub fn is_replay_gap(&self) -> bool {
        use Subcode::{BeyondEnd, RecordsDamaged, RecordsDeleted, TopicReplaced};
        matches!(
            self.subcode(),
            Some(RecordsDeleted | RecordsDamaged | BeyondEnd | TopicReplaced)
        )
    }

    /// Whether the connection that the call used is of no more use.
    pub fn connection_lost(&self) -> bool {
        matches!(self, Self::Connect { .. } | Self::Disconnected { .. })
    }

    /// The typed error, if the other side gave one.
    pub fn fault(&self) -> Option<&WireFault> {
        match self {
            Self::Fault(fault) => Some(fault),
            _ => None,
        }
    }

    /// The error code, if the peer sent a typed error.
    pub fn code(&self) -> Option<ErrorCode> {
        self.fault().map(|fault| fault.code)
    }

    /// The cause, if the peer sent a typed error with a subcode.
    pub fn subcode(&self) -> Option<Subcode> {
        self.fault()?.subcode()
    }

    /// Converts the error of a forwarded call into a response for the original caller. A timeout or
    /// a lost connection becomes an unknown outcome.
    pub fn into_fault(self) -> WireFault {
        match self {
            Self::Fault(fault) => fault,
            Self::Connect { retry_after_ms, .. } => {
                WireFault::new(ErrorCode::Unavailable, self.to_string())
                    .retry_after_ms(retry_after_ms.max(1))
            }
            Self::Timeout { .. } | Self::Disconnected { .. } => {
                WireFault::new(ErrorCode::UnknownOutcome, self.to_string())
                    .hint("it may have taken effect; look before doing it again")
            }
            Self::Protocol { .. } => WireFault::new(ErrorCode::Internal, self.to_string()),
        }
    }
}

impl From<capnp::Error> for WireError {
    fn from(error: capnp::Error) -> Self {
        use capnp::ErrorKind as K;
        // Only this text prefix tells a remote exception from a local error in capnp-rpc.
        let reason = error.extra.strip_prefix("remote exception: ");
        let is_remote = reason.is_some();
        match error.kind {
            K::Disconnected if reason == Some(GOODBYE) => Self::Fault(
                WireFault::new(ErrorCode::ShuttingDown, "this node is shutting down")
                    .hint("use another node"),
            ),
            // The library reports ETIMEDOUT of a dead socket as "overloaded" and a stream that ends
            // inside a message as "premature end"; both are the end of the connection.
            K::Disconnected | K::PrematureEndOfFile => Self::Disconnected {
                message: error.to_string(),
            },
            // The whole error would begin with "Overloaded", which the node is not.
            K::Overloaded if !is_remote => Self::Disconnected {
                message: error.extra,
            },
            K::Overloaded => Self::Fault(
                WireFault::new(ErrorCode::Busy, error.to_string()).hint("try again shortly"),
            ),
            K::Unimplemented => Self::Fault(
                WireFault::new(ErrorCode::Unsupported, error.to_string())
                    .hint("the other node runs an older version; upgrade it first"),
            ),
            _ => Self::Protocol {
                message: error.to_string(),
            },
        }
    }
}

impl From<std::str::Utf8Error> for WireError {
    fn from(error: std::str::Utf8Error) -> Self {
        Self::Protocol {
            message: format!("text is not UTF-8: {error}"),
        }
    }
}

impl From<capnp::NotInSchema> for WireError {
    fn from(error: capnp::NotInSchema) -> Self {
        Self::Protocol {
            message: format!("unknown union member or code {}", error.0),
        }
    }
}

impl From<capnp::Error> for WireFault {
    fn from(error: capnp::Error) -> Self {
        Self::malformed(error)
    }
}

impl From<std::str::Utf8Error> for WireFault {
    fn from(error: std::str::Utf8Error) -> Self {
        Self::malformed(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dead_socket_is_not_called_overloaded() {
        let error = capnp::Error::overloaded("Connection timed out".into());
        assert_eq!(
            WireError::from(error).to_string(),
            "the connection ended before the answer: Connection timed out"
        );
    }
}
