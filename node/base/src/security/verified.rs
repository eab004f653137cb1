//! The passwords that were found right, so that the many clients of one user cost one slow hash.
//!
//! Invariants: a wrong password always costs the slow hash, so guessing gets no faster. Nothing is
//! kept but a digest in memory, under a key that ends with the process.

use aws_lc_rs::hmac;
use narad_core::access::Secret;
use std::collections::HashMap;
use subtle::ConstantTimeEq;

/// Twice the users that a cluster may have, so only deleted ones can fill the map.
const REMEMBERED_MAX: usize = 2_000;

pub(super) struct VerifiedPasswords {
    key: hmac::Key,
    by_user: HashMap<String, hmac::Tag>,
}

impl Default for VerifiedPasswords {
    fn default() -> Self {
        Self {
            key: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
            by_user: HashMap::new(),
        }
    }
}

impl VerifiedPasswords {
    /// Whether the password belongs to the stored hash. Asks `verify_slowly` unless that is known.
    pub(super) fn verify(
        &mut self,
        user: &str,
        password: &Secret,
        stored: &Secret,
        verify_slowly: impl FnOnce() -> bool,
    ) -> bool {
        // The stored hash is part of the digest, so a new password ends the old one at once.
        let mut digest = hmac::Context::with_key(&self.key);
        digest.update(&stored.0.len().to_le_bytes());
        digest.update(stored.0.as_bytes());
        digest.update(password.0.as_bytes());
        let digest = digest.sign();

        let known_digest = self.by_user.get(user);
        if known_digest
            .is_some_and(|known_digest| known_digest.as_ref().ct_eq(digest.as_ref()).into())
        {
            return true;
        }
        if !verify_slowly() {
            return false;
        }

        if self.by_user.len() >= REMEMBERED_MAX {
            self.by_user.clear();
        }
        self.by_user.insert(user.to_owned(), digest);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of 5,000 logins succeed, and how many slow hashes they take.
    fn log_in(verified: &mut VerifiedPasswords, password: &str, stored: &str) -> (usize, usize) {
        let password = Secret(password.into());
        let stored = Secret(stored.into());
        let mut hashes = 0;

        let logins = (0..5_000).filter(|_| {
            verified.verify("app", &password, &stored, || {
                hashes += 1;
                password == stored
            })
        });
        (logins.count(), hashes)
    }

    #[test]
    fn a_right_password_is_hashed_once_and_a_wrong_one_each_time() {
        let mut verified = VerifiedPasswords::default();

        assert_eq!(log_in(&mut verified, "right", "right"), (5_000, 1));
        assert_eq!(log_in(&mut verified, "wrong", "right"), (0, 5_000));
        assert_eq!(log_in(&mut verified, "right", "right"), (5_000, 0));
    }

    #[test]
    fn a_replaced_password_is_refused() {
        let mut verified = VerifiedPasswords::default();

        assert_eq!(log_in(&mut verified, "old", "old"), (5_000, 1));
        assert_eq!(log_in(&mut verified, "old", "new"), (0, 5_000));
        assert_eq!(log_in(&mut verified, "new", "new"), (5_000, 1));
    }
}
