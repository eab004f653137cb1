//! The settings that exist only as environment variables, and the check of all variables' names.
//!
//! A release refuses flags and keys that it does not know, so a node that had a new setting in its
//! file or its command could not go back.

use super::ServeArgs;
use super::problems::ConfigProblemCollector;
use crate::process::log::{FORMAT_VARIABLE, LEVELS_VARIABLE, LogFormat};
use clap::Args;
use narad_text::user_input::spelling::closest_known_name;

const PREFIX: &str = "NARAD_";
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

/// Warns of each variable whose name is nearly that of a setting. An unknown flag or key is
/// refused, but the environment also has variables that are meant for other commands.
pub fn warn_of_misspelt_variables() {
    let command = ServeArgs::augment_args(clap::Command::new("serve"));
    let of_flags = command
        .get_arguments()
        .filter_map(|arg| arg.get_env()?.to_str());
    let all = of_flags.chain([FINALIZE_VARIABLE, FORMAT_VARIABLE, LEVELS_VARIABLE]);
    let known = Vec::from_iter(all.filter_map(|name| name.strip_prefix(PREFIX)));

    let set = std::env::vars_os().filter(|(_, value)| !value.is_empty());
    for name in set.filter_map(|(name, _)| name.into_string().ok()) {
        if let Some(meant) = meant_variable(&name, &known) {
            tracing::warn!("{name} is not read; did you mean {PREFIX}{meant}?");
        }
    }
}

/// `known` has the names without their prefix.
fn meant_variable<'a>(name: &str, known: &[&'a str]) -> Option<&'a str> {
    let in_capitals = name.to_ascii_uppercase();
    let given = in_capitals.strip_prefix(PREFIX)?;
    if in_capitals == name && known.contains(&given) {
        return None;
    }

    // A wrong name for `NARAD_FINALIZE` can cost the way back, so any form of the word counts.
    match given.contains("FINALI") {
        true => FINALIZE_VARIABLE.strip_prefix(PREFIX),
        false => closest_known_name(given, known.iter().copied()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_guess_at_the_variable_for_finalising_is_recognised() {
        let meant = |name| meant_variable(name, &["FINALIZE", "MEMORY"]);

        for guess in [
            "NARAD_FINALIZATION",
            "NARAD_AUTO_FINALIZE",
            "narad_finalize",
        ] {
            assert_eq!(meant(guess), Some("FINALIZE"), "{guess}");
        }
        assert_eq!(meant("NARAD_FINALIZE"), None);
    }
}
