//! Capacity hints for outgoing Cap'n Proto messages. A message that outgrows its first segment
//! needs more segments and far pointers; code that knows a batch's size avoids that.
//!
//! Invariants: a hint applies only to the one message created inside [`with_message_capacity`], and
//! is capped at the largest message size.

use crate::limits;
use std::cell::Cell;

thread_local! {
    static WORDS: Cell<u32> = const { Cell::new(0) };
}

/// Estimates the size of a message with `records` records whose keys and values total `bytes`,
/// including its envelope.
pub const fn records_message_bytes(records: usize, bytes: usize) -> usize {
    limits::MESSAGE_ENVELOPE_BYTES + records * limits::RECORD_WIRE_BYTES + bytes
}

/// Estimates the size of a response that delivers records with their leases.
pub const fn deliveries_message_bytes(records: usize, bytes: usize) -> usize {
    records_message_bytes(records, bytes + records * limits::DELIVERY_WIRE_BYTES)
}

/// Estimates the size of a response with one result per record. Errors need more, but are rare.
pub const fn results_message_bytes(records: usize) -> usize {
    limits::MESSAGE_FIRST_WORDS as usize * 8 + records * limits::OUTCOME_WIRE_BYTES
}

/// Runs `make`, which creates a request or first accesses a response, and gives that message a
/// first segment of `bytes`. The message can still grow.
pub fn with_message_capacity<T>(bytes: usize, make: impl FnOnce() -> T) -> T {
    /// Clears the capacity hint on drop, even in a panic, so that no other message uses it.
    struct Cleared;
    impl Drop for Cleared {
        fn drop(&mut self) {
            WORDS.set(0);
        }
    }
    let words = bytes
        .min(limits::MESSAGE_PREALLOCATION_MAX_BYTES)
        .div_ceil(8);
    WORDS.set(u32::try_from(words).expect("within the bound"));
    let _cleared = Cleared;
    make()
}

/// Takes and clears the capacity hint for the message being created, in words.
pub(super) fn take_hint_words() -> u32 {
    WORDS.take()
}

#[cfg(test)]
mod tests {
    use super::{take_hint_words, with_message_capacity};
    use crate::limits;

    #[test]
    fn room_serves_one_message_and_is_bounded() {
        assert_eq!(take_hint_words(), 0);
        assert_eq!(
            with_message_capacity(801, || (take_hint_words(), take_hint_words())),
            (101, 0)
        );
        with_message_capacity(800, || ());
        assert_eq!(take_hint_words(), 0, "nobody made a message");
        let most = with_message_capacity(usize::MAX, take_hint_words);
        assert_eq!(most as usize, limits::MESSAGE_PREALLOCATION_MAX_BYTES / 8);
    }
}
