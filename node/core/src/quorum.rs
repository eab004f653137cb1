//! The size of a majority.

/// The fewest of so many voters that are a majority.
pub const fn majority_of(voters: usize) -> usize {
    voters / 2 + 1
}
