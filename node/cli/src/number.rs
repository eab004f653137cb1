//! Lets a flag take a whole number in every notation that settings and HTTP take.

use clap::builder::{RangedU64ValueParser, TypedValueParser};
use narad_text::user_input::number::parse_integer;
use std::ffi::OsStr;
use std::ops::RangeBounds;

/// Leaves the check of the range to clap.
#[derive(Clone)]
pub(crate) struct WholeNumber<T: TryFrom<u64>>(RangedU64ValueParser<T>);

pub(crate) fn whole<T: TryFrom<u64>>(range: impl RangeBounds<u64>) -> WholeNumber<T> {
    WholeNumber(RangedU64ValueParser::new().range(range))
}

impl<T> TypedValueParser for WholeNumber<T>
where
    T: TryFrom<u64, Error: std::error::Error + Send + Sync> + Clone + Send + Sync + 'static,
{
    type Value = T;

    fn parse_ref(
        &self,
        command: &clap::Command,
        arg: Option<&clap::Arg>,
        given: &OsStr,
    ) -> Result<T, clap::Error> {
        let number = parse_integer::<u64>.parse_ref(command, arg, given)?;
        self.0.parse_ref(command, arg, number.to_string().as_ref())
    }
}
