//! Sizes and rates on the command line.
//!
//! Invariants: a unit is never guessed; what is not understood is refused.

/// Parses `4096`, `64KiB`, `16MiB`, `1GiB`, and rates as `2MiB/s`; bytes.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    let wrong = || format!("'{text}' is not understood; write 4096, 64KiB, 16MiB/s or 1GiB");
    let plain = text.strip_suffix("/s").unwrap_or(text);
    let (number, factor) = [("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30)]
        .into_iter()
        .find_map(|(unit, factor)| Some((plain.strip_suffix(unit)?, factor)))
        .unwrap_or((plain, 1_u64));
    let number: u64 = number.trim().parse().map_err(|_| wrong())?;
    number.checked_mul(factor).ok_or_else(wrong)
}

/// Parses `1Gbit/s`, `100Mbit/s`, or a rate as [`parse_bytes`] does; bytes/s.
pub fn parse_link_rate(text: &str) -> Result<u64, String> {
    let plain = text.strip_suffix("/s").unwrap_or(text);
    let bits = [("Mbit", 125_000), ("Gbit", 125_000_000)]
        .into_iter()
        .find_map(|(unit, factor)| {
            let number: u64 = plain.strip_suffix(unit)?.trim().parse().ok()?;
            number.checked_mul(factor)
        });
    // On a slower link, one large packet would hold up Raft's heartbeats.
    let rate = bits
        .or(parse_bytes(text).ok())
        .filter(|rate| *rate >= 1 << 20);
    rate.ok_or_else(|| "write a rate from 1MiB/s on, such as 16MiB/s, 100Mbit/s or 1Gbit/s".into())
}

#[cfg(test)]
mod tests {
    use super::{parse_bytes, parse_link_rate};

    #[test]
    fn units_are_taken_by_their_name() {
        assert_eq!(parse_bytes("4096"), Ok(4096));
        assert_eq!(parse_bytes("2MiB/s"), Ok(2 << 20));
        assert_eq!(parse_bytes("1 GiB"), Ok(1 << 30));
        for wrong in ["", "MiB", "2MB", "-1", "99999999999GiB"] {
            assert!(parse_bytes(wrong).is_err(), "{wrong}");
        }
        assert_eq!(parse_link_rate("1Gbit/s"), Ok(125_000_000));
        assert_eq!(parse_link_rate("16MiB/s"), Ok(16 << 20));
        for wrong in ["0Gbit/s", "1Gb/s", "100", "999999999999999Gbit/s"] {
            assert!(parse_link_rate(wrong).is_err(), "{wrong}");
        }
    }
}
