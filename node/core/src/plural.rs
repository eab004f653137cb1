//! Singular and plural in messages.

use alloc::format;
use alloc::string::{String, ToString};
use core::fmt::Display;

/// Formats a count with the words that agree with it, as in `1 record is` and `2 records are`. The
/// count may be formatted already, such as `1,000`.
pub fn count_with_noun(count: impl Display, singular: &str, plural: &str) -> String {
    let count = count.to_string();
    format!("{count} {}", if count == "1" { singular } else { plural })
}

#[cfg(test)]
mod tests {
    use super::count_with_noun;

    #[test]
    fn only_one_is_singular() {
        assert_eq!(count_with_noun(1, "copy is", "copies are"), "1 copy is");
        assert_eq!(count_with_noun(0, "copy is", "copies are"), "0 copies are");
        assert_eq!(count_with_noun("1", "record", "records"), "1 record");
        assert_eq!(
            count_with_noun("1,001", "record", "records"),
            "1,001 records"
        );
    }
}
