//! The settings that exist only as environment variables.
//!
//! Release 0.19.0 refuses flags and keys that it does not know, so a node that had such a setting
//! in its file or its command could not go back.

use super::problems::ConfigProblemCollector;
use crate::process::log::{FORMAT_VARIABLE, LogFormat};

const FINALIZE_VARIABLE: &str = "NARAD_FINALIZE";

pub(super) fn finalizes_on_use(problems: &mut ConfigProblemCollector) -> bool {
    let value = std::env::var_os(FINALIZE_VARIABLE).unwrap_or_default();

    match value.to_string_lossy().trim() {
        "" | "auto" => true,
        "manual" => false,
        other => {
            let message = format!("is {other:?}; it can be auto or manual");
            problems.add(FINALIZE_VARIABLE, message);
            false
        }
    }
}

pub(super) fn check_log_format(problems: &mut ConfigProblemCollector) {
    if let Err(other) = LogFormat::from_env() {
        let message = format!("is {other:?}; it can be text or json");
        problems.add(FORMAT_VARIABLE, message);
    }
}
