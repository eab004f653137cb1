//! The limits of SQS, and the bounds of the parsers.

use std::ops::RangeInclusive;

/// Largest message, and largest sum of a batch.
pub const MESSAGE_MAX_BYTES: usize = 1 << 20;
/// Largest request. An encoder may write six bytes for one, as in `\u003c`.
pub const REQUEST_MAX_BYTES: usize = 7 * MESSAGE_MAX_BYTES;
/// Entries of a batch, and messages of a receive.
pub const BATCH_MAX: usize = 10;
/// Attributes of a message.
pub const ATTRIBUTES_MAX: usize = 10;
/// Values of one request. The fullest batch has fewer than 700.
pub(crate) const VALUES_MAX: usize = 1_000;
/// Nesting of a request. An attribute's value in a batch lies six deep.
pub(crate) const DEPTH_MAX: usize = 8;
/// Queues of one page.
pub const LISTED_MAX: u32 = 1_000;
/// Tags of a queue.
pub const TAGS_MAX: usize = 50;
/// Largest policy.
pub(crate) const POLICY_MAX_BYTES: usize = 8 << 10;
/// A visibility timeout, counted from the receive.
pub const VISIBILITY_S: RangeInclusive<u32> = 0..=43_200;
/// A long poll.
pub const WAIT_S: RangeInclusive<u32> = 0..=20;
/// A message's delay.
pub const DELAY_S: RangeInclusive<u32> = 0..=900;
/// The rate that a move task may be given.
pub const MOVES_PER_S: RangeInclusive<u32> = 1..=500;
/// Messages in flight. The partitions of a new queue share them.
pub const IN_FLIGHT_MAX: u32 = 120_000;
