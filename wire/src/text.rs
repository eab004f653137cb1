//! Reads bytes as text, for files and bodies that must be UTF-8.

/// An input is not UTF-8 text. The message never quotes the input, which may be a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not UTF-8; save it as UTF-8, not as UTF-16, Latin-1 or ANSI")]
pub struct NotUtf8 {
    /// The number of the first invalid line, from 1.
    pub line: usize,
}

/// Validates bytes as UTF-8 text, and strips a byte order mark.
///
/// # Errors
/// [`NotUtf8`] names the first invalid line.
pub fn utf8(bytes: &[u8]) -> Result<&str, NotUtf8> {
    let text = str::from_utf8(bytes).map_err(|error| {
        let valid = &bytes[..error.valid_up_to()];
        let line = valid.split(|byte| *byte == b'\n').count();
        NotUtf8 { line }
    })?;
    Ok(text.trim_start_matches('\u{feff}'))
}
