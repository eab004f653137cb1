//! The environment variables that describe a record to the child process that handles it.
//!
//! Invariants: no key or header makes a variable that Linux refuses; what does not fit is
//! named; no variable of another record is inherited.

use narad_core::record::{RESERVED_HEADER_PREFIX, Record};
use narad_wire::client::Task;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};

/// Largest value of an environment variable. Linux refuses one of 128 KiB, including its name.
const VALUE_MAX_BYTES: usize = 127 << 10;
const OMITTED: &str = "NARAD_OMITTED";

/// The child's environment variables, and the size in bytes of those derived from the record's key
/// and headers.
pub(super) fn variables_for_job(task: &Task) -> (BTreeMap<OsString, OsString>, usize) {
    let inherited = std::env::vars_os().filter(|(name, _)| {
        let begins = |start: &str| name.as_bytes().starts_with(start.as_bytes());
        !(name == "NARAD_KEY" || name == OMITTED || begins("NARAD_HEADER_") || begins("NARAD_HEX_"))
    });
    let place = [
        ("NARAD_TOPIC", task.topic().to_owned()),
        ("NARAD_PARTITION", task.lease.partition.0.to_string()),
        ("NARAD_OFFSET", task.lease.offset.0.to_string()),
        ("NARAD_DELIVERIES", task.deliveries.to_string()),
    ];
    let own = of_record(&task.record);
    let bytes = own
        .iter()
        .map(|(name, value)| name.len() + value.len())
        .sum();
    let mut variables: BTreeMap<_, _> = inherited.collect();
    variables.extend(place.map(|(name, value)| (name.into(), value.into())));
    variables.extend(own.into_iter().map(|(name, value)| (name.into(), value)));
    (variables, bytes)
}

/// The variables for a record's key and headers. Those that are too large, or whose name is taken,
/// are listed in [`OMITTED`].
fn of_record(record: &Record) -> BTreeMap<String, OsString> {
    let mut headers: Vec<_> = record.extras.headers().collect();
    // A producer's header `narad_reason` must not spoof the variable of the system header
    // `narad.reason`.
    headers.sort_by_key(|(name, _)| !name.starts_with(RESERVED_HEADER_PREFIX));
    let headers = headers.into_iter().map(|(name, value)| {
        let name = name.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        (format!("HEADER_{}", name.to_ascii_uppercase()), value)
    });
    let key = record.key.as_deref().map(|key| ("KEY".to_owned(), key));

    let mut variables = BTreeMap::new();
    let mut used_names = BTreeSet::new();
    let mut omitted = Vec::new();
    for (name, value) in key.into_iter().chain(headers) {
        // A variable cannot hold a zero byte.
        let (prefix, value) = if value.contains(&0) {
            (
                "NARAD_HEX",
                data_encoding::HEXLOWER.encode(value).into_bytes(),
            )
        } else {
            ("NARAD", value.to_vec())
        };
        if used_names.insert(name.clone()) && value.len() <= VALUE_MAX_BYTES {
            variables.insert(format!("{prefix}_{name}"), OsString::from_vec(value));
        } else {
            omitted.push(format!("NARAD_{name}"));
        }
    }

    if !omitted.is_empty() {
        variables.insert(OMITTED.into(), omitted.join(" ").into());
    }
    variables
}
