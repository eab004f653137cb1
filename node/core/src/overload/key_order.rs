//! Keeps the waiting calls of an ordered topic from overtaking a refused record of their key.
//!
//! It goes by key, because one connection from another node carries the calls of many producers.

use alloc::collections::BTreeSet;

/// The waiting calls of one connection to one topic. Keys are given as hashes.
#[derive(Debug, Default)]
pub struct KeyOrder {
    /// Each key with the numbers of the calls that may still store it.
    allowed: BTreeSet<(u64, u64)>,
    next_number: u64,
}

impl KeyOrder {
    /// Adds a call behind all others, and returns its number.
    pub fn add(&mut self, keys: &[u64]) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        self.allowed.extend(keys.iter().map(|key| (*key, number)));
        number
    }

    /// Whether an earlier call with one of these keys has left without being admitted.
    pub fn would_overtake(&self, number: u64, keys: &[u64]) -> bool {
        keys.iter()
            .any(|key| !self.allowed.contains(&(*key, number)))
    }

    /// Removes a call. Unless it is admitted, the calls behind it lose its keys.
    pub fn remove(&mut self, number: u64, keys: &[u64], is_admitted: bool) {
        let last_number = if is_admitted { number } else { u64::MAX };
        for key in keys {
            let range = (*key, number)..=(*key, last_number);
            while let Some(entry) = self.allowed.range(range.clone()).next().copied() {
                self.allowed.remove(&entry);
            }
        }
    }
}
