//! Parses user-typed addresses, lists, headers and paths, for nodes and clients alike.
//!
//! Invariants: extra white space is ignored, and common mistakes get a specific error message.

pub(crate) mod durations;
pub mod number;
pub mod spelling;

use std::path::{Path, PathBuf};

pub use narad_wire::addresses::{is_valid_host, parse_ip, split_host_and_port, split_list};

/// Signals within this time of the first count as one: `timeout` signals a process and its group.
pub const SIGNAL_DEBOUNCE: std::time::Duration = std::time::Duration::from_secs(1);

/// A boolean as people and libraries spell it.
pub fn parse_boolean(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "t" | "yes" | "y" | "on" | "1" => Some(true),
        "false" | "f" | "no" | "n" | "off" | "0" => Some(false),
        _ => None,
    }
}

/// The name and the value of a header that is written as `NAME=VALUE`, `NAME = VALUE` or
/// `Name: value`. A colon without a blank is a part of the name if `=` follows, as in
/// `app:tenant=7`, unless a blank comes before that.
pub fn header(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let equals = text.iter().position(|byte| *byte == b'=');
    let before = &text[..equals.unwrap_or(text.len())];
    let colon = before
        .windows(2)
        .position(|two| matches!(two, [b':', b' ' | b'\t']));
    let tight = before.iter().position(|byte| *byte == b':');
    let is_sentence = |at: &usize| equals.is_none() || before[*at..].trim_ascii().contains(&b' ');
    let at = colon.or(tight.filter(is_sentence));
    // Do not split JSON at a colon as if it were a header.
    let is_json = matches!(text.trim_ascii().first(), Some(b'{' | b'[' | b'"'));
    let at = at.filter(|_| !is_json).or(equals)?;
    let name = &text[..at];
    let value = &text[at + 1..];
    let is_spaced = text[at] == b':' || name.ends_with(b" ");
    Some((
        name.trim_ascii(),
        if is_spaced { value.trim_ascii() } else { value },
    ))
}

/// Parses the text of a TOML file.
pub fn parse_toml(text: &str) -> Result<toml::Table, String> {
    toml::from_str(text).map_err(|error| {
        // A no-break space pasted from a web page looks like a normal space.
        let blank = if text.contains('\u{a0}') {
            "the file has a no-break space (U+00A0); use plain ones"
        } else {
            ""
        };
        format!("{error}{blank}")
    })
}

/// A path whose leading `~` is the home directory: no shell expands it in a file, a variable or
/// behind `=`.
///
/// # Errors
/// A sentence for the user when it is unclear what the tilde stands for.
pub fn expand_tilde(given: PathBuf) -> Result<PathBuf, String> {
    let Some(name) = given.to_str().filter(|name| name.starts_with('~')) else {
        return Ok(given);
    };
    // The tilde is part of a file name such as `~orders.txt`, and does not mean a home directory.
    if !given.starts_with("~") && given.exists() {
        return Ok(given);
    }
    if given.exists() {
        return Err(format!(
            "a directory named ~ is here: write ./{name} for it, or the full path of the home directory"
        ));
    }
    let home = std::env::home_dir().filter(|home| home.is_absolute() && home.is_dir());
    match (Path::new(name).strip_prefix("~"), home) {
        (Ok(below), Some(home)) => Ok(home.join(below)),
        _ => Err(format!(
            "no home directory is known for the ~ in {name}: write the full path"
        )),
    }
}

/// A parser for command line paths that applies [`expand_tilde`].
pub fn tilde_path_parser() -> impl clap::builder::TypedValueParser<Value = PathBuf> {
    use clap::builder::{PathBufValueParser, TypedValueParser};
    PathBufValueParser::new().try_map(expand_tilde)
}

/// Redacts login tokens that were typed in the wrong place from a message.
pub fn redact_tokens(text: &str) -> String {
    let mut parts = text.split("narad~");
    let mut shown = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        shown += "(a token)";
        shown += part.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "~._-".contains(c));
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blanks_in_lists_do_not_matter() {
        let typed = [" a = x:1", "", "b=y:2 c=z:3\r\n", "d=w:4, "].map(String::from);
        assert_eq!(split_list(&typed), ["a=x:1", "b=y:2", "c=z:3", "d=w:4"]);
    }

    #[test]
    fn a_header_is_split_where_its_writer_has_split_it() {
        for (text, name, value) in [
            ("a=b: c ", "a", "b: c "),
            ("a = b", "a", "b"),
            ("Authorization: Basic YQ==\r", "Authorization", "Basic YQ=="),
            ("Link:http://h/", "Link", "http://h/"),
            ("app:tenant=7", "app:tenant", "7"),
            ("a:", "a", ""),
            ("Authorization:Basic YQ==", "Authorization", "Basic YQ=="),
        ] {
            assert_eq!(
                header(text.as_bytes()),
                Some((name.as_bytes(), value.as_bytes())),
                "{text}"
            );
        }
        assert_eq!(header(b"a"), None);
        assert_eq!(header(br#"{"a":"b"}"#), None);
    }

    #[test]
    fn an_address_has_a_host_and_a_port() {
        for good in [
            "10.0.0.1:7420",
            "[::1]:1",
            "[fe80::1%2]:7420",
            "narad_1.example:65535",
        ] {
            assert!(split_host_and_port(good).is_ok(), "{good}");
        }

        for bad in [
            "",
            "host",
            ":7420",
            "host:0",
            "host:65536",
            "::1",
            "a=host:1",
            "h:1:2",
            "h:1/",
        ] {
            assert!(
                split_host_and_port(bad)
                    .unwrap_err()
                    .contains("not HOST:PORT"),
                "{bad}"
            );
        }
        assert!(
            split_host_and_port("http://h:1")
                .unwrap_err()
                .contains("without http://")
        );
    }
}
