//! Turns a handler's error into what happens to its job.
//!
//! A handler's error type is its own, so [`Postpone`], [`Reject`] and [`Retry`] reach the worker
//! wrapped in it. Wrappers such as `anyhow::Error` and `#[error(transparent)]` hide the type of
//! what they wrap, but they pass its `source` on. So each of the three has a private source that
//! says what to do, and the worker looks for that in the chain.

use crate::Failure;
use std::error::Error;
use std::time::Duration;

type BoxError = Box<dyn Error + Send + Sync>;

/// The most sources of an error that are looked at, since a chain can be a circle.
const SOURCES_MAX: usize = 32;

#[derive(Clone, Copy, Debug, thiserror::Error)]
enum Instruction {
    #[error("this delivery does not count")]
    Postpone(Duration),
    #[error("the job becomes a dead letter")]
    Reject,
    #[error("the job is retried in {0:?}")]
    Retry(Duration),
}

/// A handler's error that means "not now". The job comes again, and this delivery does not count.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the job is postponed")]
pub struct Postpone(#[source] Instruction);

/// A handler's error that means "never". The job becomes a dead letter at once. If its topic has no
/// dead-letter topic, the job is retried instead.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{reason}")]
pub struct Reject {
    reason: String,
    source: Instruction,
}

/// A handler's error that chooses when the job is retried.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{reason}")]
pub struct Retry {
    reason: String,
    source: Instruction,
}

impl Postpone {
    /// Postpones the job by `delay`, at most 12 h.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use narad_client::Postpone;
    /// # async fn example() -> anyhow::Result<()> {
    /// return Err(Postpone::new(Duration::from_secs(30)).into());
    /// # Ok(()) }
    /// ```
    pub fn new(delay: Duration) -> Self {
        Self(Instruction::Postpone(delay))
    }
}

impl Reject {
    /// Rejects the job because of a text or an error. It must be the handler's error or one of its
    /// sources; anyhow's `context` would keep only its text.
    ///
    /// ```no_run
    /// # use narad_client::Reject;
    /// # async fn example(job: narad_client::Delivery<String>) -> anyhow::Result<()> {
    /// let cups: u32 = job.data().parse().map_err(Reject::new)?;
    /// # Ok(()) }
    /// ```
    pub fn new(reason: impl Into<BoxError>) -> Self {
        Self {
            reason: read_chain(&*reason.into()).0,
            source: Instruction::Reject,
        }
    }
}

impl Retry {
    /// Fails the job, which comes again after `delay`, at most 12 h. The delivery counts.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use narad_client::Retry;
    /// # async fn example() -> anyhow::Result<()> {
    /// return Err(Retry::new("the mail server is busy", Duration::from_secs(60)).into());
    /// # Ok(()) }
    /// ```
    pub fn new(reason: impl Into<BoxError>, delay: Duration) -> Self {
        Self {
            reason: read_chain(&*reason.into()).0,
            source: Instruction::Retry(delay),
        }
    }
}

/// The texts of an error and its sources, as in `sending failed: connection refused`, and what the
/// chain asks for.
fn read_chain(error: &(dyn Error + 'static)) -> (String, Option<Instruction>) {
    let mut reason = error.to_string();
    let sources = std::iter::successors(error.source(), |&source| source.source());

    for source in sources.take(SOURCES_MAX) {
        if let Some(instruction) = source.downcast_ref() {
            return (reason, Some(*instruction));
        }

        // Many errors repeat their source in their own text.
        let text = source.to_string();
        if !reason.ends_with(&text) {
            reason = format!("{reason}: {text}");
        }
    }
    (reason, None)
}

fn failure_of(error: &(dyn Error + 'static)) -> Failure {
    match read_chain(error) {
        (reason, None) => Failure::from(reason),
        (_, Some(Instruction::Postpone(delay))) => Failure::postpone(delay),
        (reason, Some(Instruction::Reject)) => Failure::reject(reason),
        (reason, Some(Instruction::Retry(delay))) => Failure::from(reason).retry_in(delay),
    }
}

/// The errors that a handler may return: any [`Error`] that is `Send` and `Sync`, anyhow's, a boxed
/// one, a string, or a [`Failure`].
///
/// The compiler infers `Kind`. It exists because no single bound covers all of these.
#[diagnostic::on_unimplemented(
    message = "a handler cannot fail with `{Self}`",
    note = "implement `std::error::Error` for it, or return `anyhow::Result<()>`"
)]
pub trait HandlerError<Kind> {
    /// What the worker makes of this error.
    ///
    /// ```
    /// # use narad_client::HandlerError;
    /// let error = anyhow::anyhow!("connection refused").context("sending failed");
    /// assert_eq!(error.into_failure().reason(), "sending failed: connection refused");
    /// ```
    fn into_failure(self) -> Failure;
}

impl<E: Into<BoxError>> HandlerError<BoxError> for E {
    fn into_failure(self) -> Failure {
        failure_of(&*self.into())
    }
}

impl HandlerError<Self> for Box<dyn Error> {
    fn into_failure(self) -> Failure {
        failure_of(&*self)
    }
}

impl HandlerError<Self> for Failure {
    fn into_failure(self) -> Failure {
        self
    }
}
