//! Tells UTF-16 and UTF-32, as Windows tools write them, from UTF-8 and from binary data.

/// How many leading bytes are sampled to detect the encoding: many lines, yet cheap.
pub const SAMPLE_BYTES: usize = 4 << 10;
/// The minimum number of characters for detecting an encoding without a byte order mark; fewer may
/// look like text by chance.
const EVIDENCE_CHARS: usize = 4;
const MARK: char = '\u{feff}';

/// A detected UTF-16 or UTF-32 encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WideEncoding {
    /// The encoding's name for `iconv`.
    pub name: &'static str,
    /// Whether the detected encoding is certain; false if the bytes could also be binary data.
    pub certain: bool,
}

/// Each encoding's name, bytes per code unit, and whether it is big-endian. UTF-32LE comes first,
/// because its byte order mark begins with that of UTF-16LE.
const ENCODINGS: [(&str, usize, bool); 4] = [
    ("UTF-32LE", 4, false),
    ("UTF-32BE", 4, true),
    ("UTF-16LE", 2, false),
    ("UTF-16BE", 2, true),
];

impl WideEncoding {
    /// The encoding that the first bytes of an input suggest. They may end inside a character.
    pub fn of(start: &[u8]) -> Option<Self> {
        let sample = &start[..start.len().min(SAMPLE_BYTES)];
        let found = ENCODINGS
            .into_iter()
            .filter_map(|(name, unit_bytes, big_endian)| {
                let certain = judge(sample, &decode(sample, unit_bytes, big_endian))?;
                Some(Self { name, certain })
            });
        found.min_by_key(|wide| !wide.certain)
    }

    /// A hint that tells the user how to convert the input to UTF-8.
    pub fn advice(self) -> String {
        format!("convert it with iconv -f {} -t UTF-8", self.name)
    }
}

/// Decodes UTF-16 or UTF-32. Invalid code units become NUL, which marks the input as not text.
fn decode(bytes: &[u8], unit_bytes: usize, big_endian: bool) -> Vec<char> {
    let push = |unit: u32, byte: &u8| unit << 8 | u32::from(*byte);
    let units = bytes.chunks_exact(unit_bytes).map(|unit| match big_endian {
        true => unit.iter().fold(0, push),
        false => unit.iter().rev().fold(0, push),
    });
    if unit_bytes == 4 {
        return units
            .map(|unit| char::from_u32(unit).unwrap_or_default())
            .collect();
    }
    let mut units: Vec<u16> = units.map(|unit| unit as u16).collect();
    // The sample may end between the halves of a surrogate pair.
    units.pop_if(|last| (0xd800..0xdc00).contains(last));
    char::decode_utf16(units)
        .map(Result::unwrap_or_default)
        .collect()
}

/// Judges a trial decoding: `None` if it is implausible as text, otherwise whether the encoding is
/// certain.
fn judge(sample: &[u8], chars: &[char]) -> Option<bool> {
    let is_text = chars
        .iter()
        .all(|c| !c.is_control() || c.is_whitespace() || matches!(c, '\x1a' | '\x1b'));
    if let [MARK, rest @ ..] = chars {
        return Some(is_text && rest.iter().any(char::is_ascii));
    }

    let printed = || chars.iter().filter(|c| !matches!(c, '\r' | '\n'));
    let count = printed().count();
    if !is_text || count == 0 {
        return None;
    }
    if !chars.contains(&'\n') {
        return (count >= EVIDENCE_CHARS && chars.iter().all(char::is_ascii)).then_some(false);
    }

    // In UTF-16, the high byte of an alphabet's letter is an ASCII control code. 8-bit text has
    // none, except line ends.
    let alphabetic = printed().filter(|c| matches!(**c, ..'\u{a00}' | '\u{b00}'..'\u{2000}'));
    // Any two ASCII letters decode as a UTF-16 ideograph, so ideographs suggest UTF-16 only if the
    // bytes are not UTF-8.
    let is_east_asian = count >= EVIDENCE_CHARS
        && std::str::from_utf8(sample).is_err()
        && printed().all(|c| {
            matches!(*c, ..'\u{100}' | '\u{2000}'..'\u{3100}' | '\u{4e00}'..'\u{d7a4}' | '\u{ff00}'..'\u{fff0}' | '\u{1f000}'..)
        });
    (2 * alphabetic.count() > count || is_east_asian).then_some(true)
}

/// Why an input is not UTF-8 text. The message never quotes the input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotUtf8 {
    /// The input is UTF-16 or UTF-32.
    #[error("it is {}, not UTF-8; {}", .0.name, .0.advice())]
    Wide(WideEncoding),
    /// The input is in a legacy encoding, or binary.
    #[error("line {line} is not UTF-8; save it as UTF-8, not as Latin-1 or ANSI")]
    Other {
        /// The number of the first invalid line, from 1.
        line: usize,
    },
}

/// Validates bytes as UTF-8 text, and strips a byte order mark.
///
/// # Errors
/// [`NotUtf8`] names the encoding where it can be told.
pub fn utf8(bytes: &[u8]) -> Result<&str, NotUtf8> {
    let text = std::str::from_utf8(bytes);
    // ASCII in a wide encoding is valid UTF-8, with NUL bytes.
    if (text.is_err() || bytes[..bytes.len().min(SAMPLE_BYTES)].contains(&0))
        && let Some(wide) = WideEncoding::of(bytes)
    {
        return Err(NotUtf8::Wide(wide));
    }
    text.map(|text| text.trim_start_matches(MARK))
        .map_err(|error| NotUtf8::Other {
            line: bytes[..error.valid_up_to()]
                .split(|byte| *byte == b'\n')
                .count(),
        })
}

// Programs written against earlier releases use these names.
#[doc(hidden)]
pub use self::WideEncoding as Wide;
