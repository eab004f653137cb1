//! Computes CRC32Cs, and combines those of consecutive byte ranges.
//!
//! Invariants: every processor computes the same sums; a combined sum equals the CRC of all bytes,
//! and its cost is logarithmic in their length.
//!
//! A CRC is the remainder of the bytes as a polynomial, so appending n bytes multiplies the earlier
//! remainder by x^8n (Peterson and Brown, Cyclic Codes for Error Detection, 1961). The powers with
//! exponents 2^k are computed at compile time, and the bits of n select among them.

use crc_fast::{CrcAlgorithm, Digest};

/// From this length on, carry-less multiplication repays the making of a [`Digest`] on x86-64.
#[cfg(target_arch = "x86_64")]
const MULTIPLIED_MIN_BYTES: usize = 1 << 10;

/// The CRC32C of some bytes.
#[inline]
pub fn of(bytes: &[u8]) -> u32 {
    append(0, bytes)
}

/// The CRC32C of earlier bytes whose CRC is `crc`, followed by `bytes`.
#[inline]
pub fn append(crc: u32, bytes: &[u8]) -> u32 {
    if !is_multiplying_faster(bytes.len()) {
        return crc32c::crc32c_append(crc, bytes);
    }

    // A digest's state is the sum before its final inversion.
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, (!crc).into());
    digest.update(bytes);
    digest.finalize() as u32
}

/// Whether crc-fast, which uses carry-less multiplication, beats the crate crc32c. Without that
/// instruction it would use tables.
#[cfg(target_arch = "x86_64")]
#[inline]
fn is_multiplying_faster(len_bytes: usize) -> bool {
    len_bytes >= MULTIPLIED_MIN_BYTES && std::arch::is_x86_feature_detected!("pclmulqdq")
}

/// On Arm the crate crc32c calls a function for every 8 bytes, unless the whole program is compiled
/// with `+crc`, which a manifest cannot ask for. crc-fast needs no flag, but two extensions of
/// the processor. Without AES it would use tables, which are slower than those calls. With AES it
/// also executes CRC instructions, and does not check that the processor has them.
#[cfg(target_arch = "aarch64")]
#[inline]
fn is_multiplying_faster(_len_bytes: usize) -> bool {
    std::arch::is_aarch64_feature_detected!("aes") && std::arch::is_aarch64_feature_detected!("crc")
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
const fn is_multiplying_faster(_len_bytes: usize) -> bool {
    false
}

/// The Castagnoli polynomial without its highest term, lowest power of x in the highest bit.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// The polynomial 1 in the same bit order.
const ONE: u32 = 1 << 31;

/// log2 of the bits of a byte.
const BYTE_SHIFT: usize = 3;

/// x to the power of 2^k, for each k that a length in bits may have.
const POWERS: [u32; usize::BITS as usize + BYTE_SHIFT] = {
    let mut powers = [0; usize::BITS as usize + BYTE_SHIFT];
    let mut power = ONE >> 1;
    let mut k = 0;
    while k < powers.len() {
        powers[k] = power;
        power = product(power, power);
        k += 1;
    }
    powers
};

/// Product of two polynomials of degree 31 at most, modulo the polynomial.
const fn product(mut a: u32, mut b: u32) -> u32 {
    let mut sum = 0;
    while a != 0 {
        // A mask of ones if the term is present.
        sum ^= b & ((a >> 31) as i32).wrapping_neg() as u32;
        b = (b >> 1) ^ (POLYNOMIAL & ((b & 1) as i32).wrapping_neg() as u32);
        a <<= 1;
    }
    sum
}

/// The CRC32C of two consecutive parts with the CRCs `first` and `second`; `len` is the length of
/// the second part.
pub(crate) const fn join(first: u32, second: u32, len: usize) -> u32 {
    let mut shift = ONE;
    let mut left = len;
    let mut k = BYTE_SHIFT;
    while left != 0 {
        if left & 1 == 1 {
            shift = product(POWERS[k], shift);
        }
        left >>= 1;
        k += 1;
    }
    product(shift, first) ^ second
}

/// The CRC32C that `len` bytes have from the seed `to`, given their `crc` from the seed `from`. A
/// CRC is linear, so the two differ by a value that the seeds and the length give.
pub(crate) const fn reseed(crc: u32, from: u32, to: u32, len: usize) -> u32 {
    join(from ^ to, crc, len)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::sync::LazyLock;

    #[test]
    fn an_empty_second_part_changes_nothing() {
        assert_eq!(join(0xe306_9283, 0, 0), 0xe306_9283);
    }

    #[test]
    fn a_very_long_second_part_is_joined() {
        let len = (1 << 40) + 12_345;
        assert_eq!(join(7, 9, len), crc32c::crc32c_combine(7, 9, len));
    }

    /// Bytes without a short period, so that a block that is skipped or repeated changes the sum.
    fn noise(len: usize) -> Vec<u8> {
        let byte = |index: usize| crc32c::crc32c(&index.to_le_bytes()) as u8;
        (0..len).map(byte).collect()
    }

    #[test]
    fn every_length_at_every_alignment_has_the_sum_of_the_crate_crc32c() {
        const VECTOR_BYTES: usize = 64;
        const LEN_MAX_BYTES: usize = 4_200;
        let bytes = noise(VECTOR_BYTES + LEN_MAX_BYTES);

        for start in 0..VECTOR_BYTES {
            for len in 0..=LEN_MAX_BYTES {
                let part = &bytes[start..start + len];
                let seed = len as u32;
                let expected = crc32c::crc32c_append(seed, part);
                assert_eq!(append(seed, part), expected, "{len} bytes from {start}");
            }
        }
    }

    proptest! {
        #[test]
        fn a_large_sum_is_that_of_the_crate_crc32c(
            start in 0..4_096_usize,
            len in 0..2_usize << 20,
            seed in any::<u32>(),
        ) {
            static BYTES: LazyLock<Vec<u8>> = LazyLock::new(|| noise(4_096 + (2 << 20)));
            let part = &BYTES[start..start + len];
            prop_assert_eq!(append(seed, part), crc32c::crc32c_append(seed, part));
        }

        #[test]
        fn joined_sums_are_the_sum_of_all_bytes(
            bytes in proptest::collection::vec(any::<u8>(), 0..5_000),
            at in any::<proptest::sample::Index>(),
            seed in any::<u32>(),
        ) {
            let (front, back) = bytes.split_at(at.index(bytes.len() + 1));
            let first = crc32c::crc32c_append(seed, front);
            let joined = join(first, crc32c::crc32c(back), back.len());
            prop_assert_eq!(joined, crc32c::crc32c_append(first, back));
            let reseeded = reseed(joined, first, seed, back.len());
            prop_assert_eq!(reseeded, crc32c::crc32c_append(seed, back));
        }
    }
}
