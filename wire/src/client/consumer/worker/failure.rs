//! The error with which a worker's handler fails, postpones or rejects a job.

use crate::client::model::Explanation;
use crate::error::Subcode;
use narad_core::defaults::{NACK_DETAIL_MAX_BYTES, NACK_REASON_MAX_BYTES, VISIBILITY_MAX_MS};
use std::borrow::Cow;
use std::error::Error;
use std::fmt::Display;
use std::time::Duration;

/// The most sources of an error that a detail lists, since a chain can be a circle.
const SOURCES_MAX: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JobFailureKind {
    Job,
    Postpone,
    Reject,
    Stop,
    CannotStart,
    NotStarted,
}

/// Why a handler did not complete its job. Any error or string converts to it, by `?` or `into()`.
///
/// If the error has more to say than the reason's one line holds, its whole text is the detail.
/// That is its `{:#}` form, in which `anyhow` lists the causes. For the sources of other errors,
/// see [`Self::of_error`].
#[derive(Clone, Debug)]
pub struct Failure {
    pub(super) cause: JobFailureKind,
    pub(super) reason: String,
    detail: String,
    pub(super) delay: Option<Duration>,
}

impl<E: Display> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::of(JobFailureKind::Job, error)
    }
}

/// Drops a terminal's escape sequences, and turns control characters other than tabs into spaces.
fn without_controls(text: &str) -> String {
    let mut chars = text.chars().peekable();
    let mut line = String::new();
    while let Some(c) = chars.next() {
        if c != '\x1b' {
            line.push(if c.is_control() && c != '\t' { ' ' } else { c });
            continue;
        }
        // Colours and the like, strings such as links, and the rest. Each may be cut short.
        let (is_inner, last): (fn(&char) -> bool, _) =
            match chars.next_if(|kind| "[]PX^_".contains(*kind)) {
                Some('[') => (|c| matches!(c, ' '..='?'), '@'..='~'),
                Some(_) => (|c| !matches!(c, '\x07' | '\x1b'), '\x07'..='\x07'),
                None => (|c| matches!(c, ' '..='/'), '0'..='~'),
            };
        while chars.next_if(is_inner).is_some() {}
        chars.next_if(|c| last.contains(c));
    }
    line
}

/// One line of plain text, no longer than a node keeps.
fn plain_line(text: &str) -> String {
    let line = Failure::plain_text(text).replace('\t', " ");
    let line = line.trim();
    line[..line.floor_char_boundary(NACK_REASON_MAX_BYTES)].into()
}

impl Failure {
    /// The `detail` of the error with which a worker ends after [`Self::not_started`].
    pub const NOT_STARTED: &str = Subcode::NotStarted.as_str();

    fn of(cause: JobFailureKind, error: impl Display) -> Self {
        let failure = Self {
            cause,
            reason: plain_line(&error.to_string()),
            detail: String::new(),
            delay: None,
        };

        let mut failure = failure.with_detail(format_args!("{error:#}"));
        if failure.detail == failure.reason {
            failure.detail.clear();
        }
        failure
    }

    /// A failure whose detail lists the error's sources, which `?` cannot see.
    pub fn of_error(error: &(impl Error + ?Sized)) -> Self {
        let sources = std::iter::successors(error.source(), |&source| source.source());
        let lines = sources
            .take(SOURCES_MAX)
            .map(|source| format!("\nCaused by: {source}"));
        let causes = String::from_iter(lines);

        Self::from(error).with_detail(format_args!("{error}{causes}"))
    }

    /// Sets the detail, such as a backtrace, which listings and dead letters show beside the
    /// reason. Its first 4 KiB are kept, with line breaks and without colours. "" is none.
    #[must_use]
    pub fn with_detail(mut self, detail: impl Display) -> Self {
        let detail = detail.to_string();
        let text = Vec::from_iter(detail.lines().map(Self::plain_text)).join("\n");
        let text = text.trim_start_matches('\n').trim_end();

        self.detail = text[..text.floor_char_boundary(NACK_DETAIL_MAX_BYTES)].into();
        self
    }

    /// The detail that goes with the reason, if there is one.
    pub fn detail(&self) -> Option<&str> {
        (!self.detail.is_empty()).then_some(&self.detail)
    }

    /// A line as a detail has it. `narad work` reads its commands' output with this.
    #[doc(hidden)]
    pub fn plain_text(line: &str) -> Cow<'_, str> {
        match line.contains(|c: char| c.is_control() && c != '\t') {
            true => without_controls(line).into(),
            false => line.into(),
        }
    }

    pub(super) fn explanation(&self) -> Explanation {
        Explanation {
            reason: self.reason().into(),
            detail: self.detail().map(Into::into),
        }
    }

    /// The reason as the log and a dead letter show it: one line of plain text.
    pub fn reason(&self) -> &str {
        &self.reason
    }

    /// The record comes again after this time, at most 12 h, whatever the topic's backoff is.
    #[must_use]
    pub fn retry_in(mut self, delay: Duration) -> Self {
        self.delay = Some(delay);
        self
    }

    /// Postpones the job by `delay`, at most 12 h, without counting the delivery.
    pub fn postpone(delay: Duration) -> Self {
        Self::of(JobFailureKind::Postpone, "postponed").retry_in(delay)
    }

    /// Dead-letters the job at once, with this reason. If the topic has no dead-letter topic, the
    /// worker warns, and the job is retried as after any failure.
    pub fn reject(reason: impl Display) -> Self {
        Self::of(JobFailureKind::Reject, reason)
    }

    /// The handler has passed this time limit.
    pub fn timed_out(limit: Duration) -> Self {
        format!("ran longer than {}", humantime::format_duration(limit)).into()
    }

    pub(super) fn is_delay_too_long(&self) -> bool {
        self.delay > Some(Duration::from_millis(VISIBILITY_MAX_MS))
    }

    /// The delay that the handler has named. It is never 0, which would ask for the topic's
    /// backoff.
    pub(super) fn requested_retry_delay_ms(&self) -> Option<u32> {
        let ms = self.delay?.as_nanos().div_ceil(1_000_000);
        Some(ms.clamp(1, VISIBILITY_MAX_MS.into()) as u32)
    }

    /// A shutdown interrupted the handler. The record is due at once, and the delivery does not
    /// count.
    pub fn stopped() -> Self {
        Self::of(JobFailureKind::Stop, "the worker was stopped")
    }

    /// The handler cannot start for any record. The delivery does not count, and the worker stops.
    pub fn cannot_start() -> Self {
        Self::of(JobFailureKind::CannotStart, "")
    }

    /// The job failed to start, because of either the deployment or this record. The worker tries
    /// other records. If one starts, this record's later failures count as deliveries. If none
    /// does, no delivery counts and the worker exits with an error.
    pub fn not_started(reason: impl Display) -> Self {
        Self::of(JobFailureKind::NotStarted, reason)
    }

    /// The failure of a handler that has panicked with this payload.
    pub fn of_panic(payload: &(dyn std::any::Any + Send)) -> Self {
        let text = payload.downcast_ref::<String>().map(String::as_str);
        match text.or_else(|| payload.downcast_ref::<&str>().copied()) {
            Some(text) => format!("the handler panicked: {text}").into(),
            None => "the handler panicked".into(),
        }
    }
}
