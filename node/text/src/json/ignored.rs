//! The names that an SQS request carried and its action ignored, for a response header and the log.
//!
//! Invariants: no value is ever kept; names are escaped when they are noted; their number and
//! length are bounded.

use super::limits::{IGNORED_NAME_MAX_BYTES, IGNORED_NAMES_LOGGED_MAX, IGNORED_NAMES_TOLD_MAX};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

/// Stands for the names beyond the bound. Parentheses in a real name are escaped.
const MORE: &str = "(more)";
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'_').remove(b'-').remove(b'.');

/// The names that this process has reported, and how many of them each route has added. A bound for
/// each route keeps the callers of one from using up the room of the others.
static REPORTED: Mutex<(BTreeSet<String>, BTreeMap<&str, usize>)> =
    Mutex::new((BTreeSet::new(), BTreeMap::new()));

/// The ignored names of one request, percent-encoded, in the order of their first appearance.
#[derive(Default)]
pub struct IgnoredNames(RefCell<Vec<String>>);

fn escape(name: &str) -> String {
    // A pair that was encoded twice arrives as one name, with its value.
    let name = crate::user_input::redact_tokens(name.split('=').next().unwrap_or_default());
    let mut escaped = String::new();
    for char in name.chars() {
        let encoded = utf8_percent_encode(char.encode_utf8(&mut [0; 4]), ESCAPED).to_string();
        if escaped.len() + encoded.len() > IGNORED_NAME_MAX_BYTES {
            break;
        }
        escaped += &encoded;
    }
    match escaped.is_empty() {
        true => "(empty)".into(),
        false => escaped,
    }
}

impl IgnoredNames {
    pub fn note(&self, name: &str) {
        let escaped = escape(name);
        let mut names = self.0.borrow_mut();
        if names.len() <= IGNORED_NAMES_TOLD_MAX && !names.contains(&escaped) {
            let is_room = names.len() < IGNORED_NAMES_TOLD_MAX;
            names.push(if is_room { escaped } else { MORE.into() });
        }
    }

    /// The names that this process has not reported before. They count as reported from now on.
    pub fn not_yet_reported(&self, route: &'static str) -> Vec<String> {
        let names = self.0.borrow();
        let mut new = Vec::new();
        if names.is_empty() {
            return new;
        }
        let (reported, counts) = &mut *REPORTED.lock().expect("a panic ends the process");
        let count = counts.entry(route).or_default();
        for name in names.iter().take(IGNORED_NAMES_TOLD_MAX) {
            if *count < IGNORED_NAMES_LOGGED_MAX && reported.insert(name.clone()) {
                *count += 1;
                new.push(name.clone());
            }
        }
        new
    }

    /// The names, separated by commas. `None` if nothing was ignored.
    pub fn list(&self) -> Option<String> {
        let names = self.0.borrow();
        (!names.is_empty()).then(|| names.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_escaped_and_lose_their_values() {
        let ignored = IgnoredNames::default();
        for name in ["zebra", "ze\r\nbra\x1b", "zeal=hush", "zebra"] {
            ignored.note(name);
        }
        assert_eq!(ignored.list().unwrap(), "zebra, ze%0D%0Abra%1B, zeal");
    }

    #[test]
    fn the_list_is_bounded() {
        let ignored = IgnoredNames::default();
        for n in 0..20 {
            ignored.note(&format!("q{n}{}", "ä".repeat(40)));
        }

        let list = ignored.list().unwrap();
        let names: Vec<&str> = list.split(", ").collect();
        assert_eq!(names[IGNORED_NAMES_TOLD_MAX..], [MORE]);
        assert_eq!(names.iter().map(|name| name.len()).max(), Some(63));
    }

    #[test]
    fn one_route_cannot_use_up_the_log() {
        let new_names = |route, name: &str| {
            let ignored = IgnoredNames::default();
            ignored.note(name);
            ignored.not_yet_reported(route).len()
        };
        let logged: usize = (0..500).map(|n| new_names("/a", &format!("n{n}"))).sum();
        assert_eq!(logged, IGNORED_NAMES_LOGGED_MAX);
        assert_eq!([new_names("/b", "n0"), new_names("/b", "n499")], [0, 1]);
    }
}
