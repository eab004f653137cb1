//! Errors with the shapes, codes and status of AWS, on which frameworks branch.

use crate::text::shown;

/// What a call to this crate returns.
pub type Result<T> = std::result::Result<T, Error>;

macro_rules! kinds {
    ($($name:ident = $status:literal $(, shape $shape:literal)? $(, code $code:expr)?;)*) => {
        /// The kind of an [`Error`].
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[allow(missing_docs, reason = "they are the names of AWS")]
        pub enum Kind { $($name,)* }

        impl Kind {
            /// The HTTP status.
            pub const fn status(self) -> u16 {
                match self { $(Self::$name => $status,)* }
            }

            /// The name by which an SDK of the JSON protocol chooses its class.
            pub const fn shape(self) -> &'static str {
                match self { $(Self::$name => [$($shape,)? stringify!($name)][0],)* }
            }

            /// The code of the Query protocol, which both protocols send.
            pub const fn code(self) -> &'static str {
                match self { $(Self::$name => [$($code,)? stringify!($name)][0],)* }
            }
        }
    };
}

kinds! {
    QueueDoesNotExist = 400, code "AWS.SimpleQueueService.NonExistentQueue";
    QueueNameExists = 400, code "QueueAlreadyExists";
    EmptyBatchRequest = 400, code "AWS.SimpleQueueService.EmptyBatchRequest";
    TooManyEntriesInBatchRequest = 400, code "AWS.SimpleQueueService.TooManyEntriesInBatchRequest";
    BatchEntryIdsNotDistinct = 400, code "AWS.SimpleQueueService.BatchEntryIdsNotDistinct";
    InvalidBatchEntryId = 400, code "AWS.SimpleQueueService.InvalidBatchEntryId";
    BatchRequestTooLong = 400, code "AWS.SimpleQueueService.BatchRequestTooLong";
    UnsupportedOperation = 400, code "AWS.SimpleQueueService.UnsupportedOperation";
    InvalidParameterValue = 400, shape "InvalidParameterValueException";
    MissingParameter = 400, shape "MissingRequiredParameterException";
    InvalidAttributeName = 400;
    InvalidAttributeValue = 400;
    InvalidMessageContents = 400;
    ReceiptHandleIsInvalid = 404;
    ResourceNotFoundException = 404;
    OverLimit = 403;
    InvalidAction = 400;
    MissingAction = 400;
    MalformedQueryString = 400;
    SerializationException = 400;
    IncompleteSignature = 400;
    MissingAuthenticationToken = 403;
    InvalidClientTokenId = 403;
    SignatureDoesNotMatch = 403;
    InvalidSecurity = 403;
    AccessDenied = 403, shape "AccessDeniedException";
    InternalError = 500;
    ServiceUnavailable = 503;
}

impl Kind {
    /// Whether the caller has to change something. SDKs repeat the other calls.
    pub const fn is_senders_fault(self) -> bool {
        self.status() < 500
    }

    /// The party at fault, as errors name it.
    pub const fn party(self) -> &'static str {
        if self.is_senders_fault() {
            "Sender"
        } else {
            "Receiver"
        }
    }

    /// An error of this kind.
    pub fn says(self, message: impl Into<String>) -> Error {
        Error {
            kind: self,
            message: message.into(),
        }
    }
}

/// Why a call, or one entry of a batch, was not carried out.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {message}", kind.code())]
pub struct Error {
    /// For programs.
    pub kind: Kind,
    /// For people.
    pub message: String,
}

impl Error {
    /// A parameter has a value that is not taken.
    pub fn invalid(name: &str, value: &str, reason: impl std::fmt::Display) -> Self {
        let value = shown(value);
        Kind::InvalidParameterValue.says(format!(
            "Value {value} for parameter {name} is invalid. Reason: {reason}."
        ))
    }

    /// A parameter that is needed is absent or empty.
    pub fn missing(name: &str) -> Self {
        Kind::MissingParameter.says(format!("The request must contain the parameter {name}."))
    }
}
