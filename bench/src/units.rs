//! Sizes and rates on the command line.
//!
//! Invariants: a unit is never guessed; what is not understood is refused.

// Sizes are parsed as rates, so `/s` may follow either.
pub use narad_text::units::parse_byte_rate as parse_bytes;

/// Parses `1Gbit/s`, `100Mbit/s`, or a rate as [`parse_bytes`] does; bytes/s.
pub fn parse_link_rate(text: &str) -> Result<u64, String> {
    let plain = text.strip_suffix("/s").unwrap_or(text);

    // The parser of sizes ignores case, so it would take `1Gb/s` for bytes.
    if plain.trim_end().ends_with('b') {
        return Err("write Mbit/s or Gbit/s for bits, and MiB/s or GiB/s for bytes".into());
    }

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
        assert_eq!(parse_bytes("+64KiB"), Ok(64 << 10));
        assert_eq!(parse_bytes("0"), Ok(0));
        assert_eq!(parse_bytes("2MB"), Ok(2_000_000));
        for wrong in ["", "MiB", "2M", "-1", "99999999999GiB"] {
            assert!(parse_bytes(wrong).is_err(), "{wrong}");
        }
        assert_eq!(parse_link_rate("1Gbit/s"), Ok(125_000_000));
        assert_eq!(parse_link_rate("16MiB/s"), Ok(16 << 20));
        for wrong in ["0Gbit/s", "1Gb/s", "100", "999999999999999Gbit/s"] {
            assert!(parse_link_rate(wrong).is_err(), "{wrong}");
        }
    }
}
