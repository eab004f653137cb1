//! The hash that places keys and partitions. It is part of the data format, and never changes.

/// FNV-1a over the bytes, 64 bits, then the finaliser of MurmurHash3 (two rounds of
/// xor-shift and multiply), because FNV alone leaves the high bits of short keys poorly mixed.
pub fn stable_hash(bytes: &[u8]) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for byte in bytes {
        hash ^= u64::from(*byte);
        hash = hash.wrapping_mul(0x0000_0100_0000_01b3);
    }
    hash ^= hash >> 33;
    hash = hash.wrapping_mul(0xff51_afd7_ed55_8ccd);
    hash ^= hash >> 33;
    hash = hash.wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    hash ^ (hash >> 33)
}

/// Maps a hash onto `0..buckets` by its high bits: `floor(hash * buckets / 2^64)`.
pub(crate) fn bucket(hash: u64, buckets: u32) -> u32 {
    let scaled = (u128::from(hash) * u128::from(buckets)) >> 64;
    u32::try_from(scaled).expect("below the number of buckets")
}
