//! The error for a request that exceeds a limit on a size or a count.

use narad_wire::error::{ErrorCode, WireFault};
use std::fmt;

/// What a limit applies to. Programs read its text from the error's detail, so that never changes.
#[derive(Clone, Copy, Debug)]
pub enum Quantity {
    /// Parts of a whole: `Of("bytes", "record")` is `bytes of a record`.
    Of(&'static str, &'static str),
    /// Items in a container: `In("records", "batch")` is `records in a batch`.
    In(&'static str, &'static str),
    /// A quantity with a name of its own, such as `the length of the body`.
    Named(&'static str),
}

impl Quantity {
    /// The bytes of all records of one call.
    pub const BATCH_BYTES: Self = Self::In("bytes", "batch");
    /// The records of one call.
    pub const BATCH_RECORDS: Self = Self::In("records", "batch");
}

impl fmt::Display for Quantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Of(parts, whole) => write!(f, "{parts} of a {whole}"),
            Self::In(parts, whole) => write!(f, "{parts} in a {whole}"),
            Self::Named(name) => f.write_str(name),
        }
    }
}

/// The error for a quantity over its limit.
pub fn too_large(what: Quantity, size: usize, limit: usize) -> WireFault {
    let message = match what {
        Quantity::Of(parts, whole) | Quantity::In(parts, whole) => {
            format!("the {whole} has {size} {parts}; the limit is {limit}")
        }
        Quantity::Named(name) => format!("{name} is {size}; the limit is {limit}"),
    };

    WireFault::new(ErrorCode::TooLarge, message)
        .hint("send less at once")
        .detail(format!(
            r#"{{"what":"{what}","size":{size},"limit":{limit}}}"#
        ))
}

/// Refuses a size over its limit.
pub fn check_size_limit(what: Quantity, size: usize, limit: usize) -> Result<(), WireFault> {
    if size > limit {
        return Err(too_large(what, size, limit));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exceeded_limit_is_a_sentence_and_keeps_its_detail() {
        let record = too_large(Quantity::Of("bytes", "record"), 13, 8);
        assert_eq!(record.message, "the record has 13 bytes; the limit is 8");
        assert!(record.detail.contains(r#""what":"bytes of a record""#));

        let batch = too_large(Quantity::BATCH_RECORDS, 3, 2);
        assert_eq!(batch.message, "the batch has 3 records; the limit is 2");
        assert!(batch.detail.contains(r#""what":"records in a batch""#));
    }
}
