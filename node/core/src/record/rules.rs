//! Validates a record's headers, due time and dedup id on the node that accepts the record.

use super::dead_letter::LATE_HEADER;
use super::extras::{ExtrasRef, PER_HEADER_OVERHEAD_BYTES, RESERVED_HEADER_PREFIX};
use crate::defaults::{CLOCK_JUMP_MS, DELAY_MAX_MS, NACK_DETAIL_MAX_BYTES, NACK_REASON_MAX_BYTES};
use crate::ids::WallMs;
use alloc::string::String;
use core::fmt;

/// The limits on the number and total bytes of a producer's headers: at least what other queues
/// allow.
const HEADERS_MAX: (usize, usize) = (64, 64 << 10);
/// Separate limits for Narad's own headers, so that every record has room for dead-letter headers.
const OWN_HEADERS_MAX: (usize, usize) = (32, 8 << 10);
// A dead letter's other headers, with two names of topics and an operator's, take under 2 KiB.
const _: () =
    assert!(NACK_DETAIL_MAX_BYTES + NACK_REASON_MAX_BYTES + (2 << 10) <= OWN_HEADERS_MAX.1);
/// The longest name of an attribute in SQS.
const NAME_MAX_BYTES: usize = 256;
/// The longest dedup id, as in SQS.
const DEDUP_ID_MAX_BYTES: usize = 128;
/// The earliest valid due time. A smaller value is before 2001, and was probably meant as seconds
/// or as a delay.
const AT_MIN: WallMs = WallMs(1_000_000_000_000);

/// The most that extras add to the [size of a record](super::RecordRef::bytes). Lengths and fields
/// take the last KiB.
pub const EXTRAS_MAX_BYTES: usize = HEADERS_MAX.1
    + OWN_HEADERS_MAX.1
    + (HEADERS_MAX.0 + OWN_HEADERS_MAX.0) * PER_HEADER_OVERHEAD_BYTES
    + (1 << 10);

/// Who sends a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    /// A producer sends a new record.
    Producer,
    /// An already accepted record is forwarded with all its extras.
    Forwarder,
}

/// Why a record is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InvalidExtras {
    /// The record has more headers than the limit.
    Count {
        /// The most headers that a record may have.
        limit: usize,
    },
    /// The record's headers are too large.
    Size {
        /// The total bytes of the headers' names and values.
        bytes: usize,
        /// The most bytes that a record's headers may take.
        limit: usize,
    },
    /// A header name is empty, too long or not plain text.
    Name(String),
    /// A header name begins with [`RESERVED_HEADER_PREFIX`].
    Reserved(String),
    /// Two headers have this name.
    Twice(String),
    /// The dedup id has this invalid length in bytes.
    DedupId(usize),
    /// The record has both a delay and an absolute due time.
    DelayAndTime,
    /// The due time is before 2001, so its unit is probably wrong.
    TooEarly,
    /// The record is due in this many ms, which is more than a year.
    TooFar(u64),
    /// The record's delay is at least as long as its topic's retention.
    BeyondRetention {
        /// The time until the record is due.
        wait_ms: u64,
        /// The topic's retention by age.
        retention_ms: u64,
    },
}

impl ExtrasRef<'_> {
    /// Checks the headers and the dedup id.
    ///
    /// # Errors
    /// The first [`InvalidExtras`].
    pub fn check(self, sender: Sender) -> Result<(), InvalidExtras> {
        if let Some(id) = self
            .fields()
            .dedup_id
            .filter(|id| !(1..=DEDUP_ID_MAX_BYTES).contains(&id.len()))
        {
            return Err(InvalidExtras::DedupId(id.len()));
        }

        // The number of headers so far, and their bytes.
        let mut producer_usage = (0, 0);
        let mut reserved_usage = (0, 0);
        for (index, (name, value)) in self.raw_headers().enumerate() {
            let printable_name =
                || String::from_utf8_lossy(&name[..name.len().min(NAME_MAX_BYTES)]).into();
            let is_text = name.iter().all(u8::is_ascii_graphic)
                || str::from_utf8(name).is_ok_and(|name| !name.contains(char::is_control));
            if !is_text || !(1..=NAME_MAX_BYTES).contains(&name.len()) {
                return Err(InvalidExtras::Name(printable_name()));
            }

            // Match the reserved prefix in any letter case: people and case-folding tools would
            // take such a header for Narad's.
            let prefix = name.get(..RESERVED_HEADER_PREFIX.len()).unwrap_or_default();
            let ((count, bytes), (count_max, bytes_max)) = match sender {
                _ if !prefix.eq_ignore_ascii_case(RESERVED_HEADER_PREFIX.as_bytes()) => {
                    (&mut producer_usage, HEADERS_MAX)
                }
                Sender::Forwarder if prefix == RESERVED_HEADER_PREFIX.as_bytes() => {
                    (&mut reserved_usage, OWN_HEADERS_MAX)
                }
                Sender::Forwarder | Sender::Producer => {
                    return Err(InvalidExtras::Reserved(printable_name()));
                }
            };

            *count += 1;
            *bytes += name.len() + value.len();
            if *count > count_max {
                return Err(InvalidExtras::Count { limit: count_max });
            }
            if *bytes > bytes_max {
                return Err(InvalidExtras::Size {
                    bytes: *bytes,
                    limit: bytes_max,
                });
            }

            let mut earlier = self.raw_headers().take(index);
            if earlier.any(|(other, _)| other == name) {
                return Err(InvalidExtras::Twice(printable_name()));
            }
        }

        Ok(())
    }

    /// Checks that a record of a replacing topic has room for the header that marks it as late, in
    /// case it becomes a dead letter.
    ///
    /// # Errors
    /// [`InvalidExtras::Count`] or [`InvalidExtras::Size`], with the limit that is left.
    pub fn check_room_for_late_header(self) -> Result<(), InvalidExtras> {
        let (late_name, late_value) = LATE_HEADER;
        let others = self.producers_headers();
        let others = others.filter(|(name, _)| *name != late_name.as_bytes());
        let (count, bytes) = others.fold((0, 0), |(count, bytes), (name, value)| {
            (count + 1, bytes + name.len() + value.len())
        });

        let limit = HEADERS_MAX.0 - 1;
        if count > limit {
            return Err(InvalidExtras::Count { limit });
        }

        let limit = HEADERS_MAX.1 - late_name.len() - late_value.len();
        if bytes > limit {
            return Err(InvalidExtras::Size { bytes, limit });
        }
        Ok(())
    }

    /// When a record that is accepted at `now` is due.
    ///
    /// # Errors
    /// [`InvalidExtras`].
    pub fn due(
        self,
        sender: Sender,
        now: WallMs,
        retention_ms: Option<u64>,
    ) -> Result<Option<WallMs>, InvalidExtras> {
        let fields = self.fields();
        let (due, wait_ms) = match (fields.at, fields.delay_ms) {
            (None, 0) => return Ok(None),
            // Another node accepted the record, so allow for clock skew.
            (Some(at), 0) if sender == Sender::Forwarder => {
                (at, at.0.saturating_sub(now.0 + CLOCK_JUMP_MS))
            }
            (Some(at), 0) if at < AT_MIN => return Err(InvalidExtras::TooEarly),
            (Some(at), 0) => (at, at.0.saturating_sub(now.0)),
            // Add 1 ms, because `now` is rounded down and the record must not be early.
            (None, delay_ms) => (WallMs((now.0 + 1).saturating_add(delay_ms)), delay_ms),
            (Some(_), _) => return Err(InvalidExtras::DelayAndTime),
        };

        // Forwarded records skip this check: retention may have been lowered since they were
        // accepted, and still keeps them.
        match retention_ms.filter(|_| sender == Sender::Producer) {
            _ if wait_ms > DELAY_MAX_MS => Err(InvalidExtras::TooFar(wait_ms)),
            Some(retention_ms) if wait_ms >= retention_ms => Err(InvalidExtras::BeyondRetention {
                wait_ms,
                retention_ms,
            }),
            _ => Ok(Some(due)),
        }
    }
}

impl InvalidExtras {
    /// Whether the record was refused for too many or too large headers.
    pub const fn is_too_large(&self) -> bool {
        matches!(self, Self::Count { .. } | Self::Size { .. })
    }

    /// Advice to the user on how to fix the record.
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::Count { .. } | Self::Size { .. } => {
                "move large data from the headers into the value"
            }
            Self::Name(_) => "a name is 1 to 256 bytes of UTF-8, without control characters",
            Self::Reserved(_) => {
                "choose another name; narad topic redrive sends dead letters back without them"
            }
            Self::Twice(_) => "give each name once",
            Self::DedupId(0) => "give an id, or leave the option out",
            Self::DedupId(_) => "use a shorter id, such as a hash of this one",
            Self::DelayAndTime => "give one of them",
            Self::TooEarly => "count ms since 1970 in UTC, or give a delay",
            Self::TooFar(_) => "check the unit, or produce the job when it is due within 365 days",
            Self::BeyondRetention { .. } => {
                "choose an earlier time, or raise it with narad topic alter --retention-ms"
            }
        }
    }
}

impl fmt::Display for InvalidExtras {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Count { limit } => write!(f, "a record has more than {limit} headers"),
            Self::Size { bytes, limit } => write!(
                f,
                "the names and values of a record's headers have at least {bytes} bytes; the limit is {limit}"
            ),
            Self::Name(name) => write!(f, "{name:?} is not a valid header name"),
            Self::Reserved(name) => write!(
                f,
                "the header {name:?} begins with {RESERVED_HEADER_PREFIX}, which is reserved"
            ),
            Self::Twice(name) => write!(f, "a record has the header {name:?} twice"),
            Self::DedupId(bytes) => write!(
                f,
                "a dedup id has 1 to {DEDUP_ID_MAX_BYTES} bytes, not {bytes}"
            ),
            Self::DelayAndTime => write!(f, "a record has both a delay and a time to run at"),
            Self::TooEarly => write!(f, "a record's time to run at is before 2001"),
            Self::TooFar(wait_ms) => write!(
                f,
                "a record is due in {wait_ms} ms; the limit is {DELAY_MAX_MS} (365 days)"
            ),
            Self::BeyondRetention {
                wait_ms,
                retention_ms,
            } => write!(
                f,
                "a record is due in {wait_ms} ms, and the topic keeps records for {retention_ms} ms"
            ),
        }
    }
}
