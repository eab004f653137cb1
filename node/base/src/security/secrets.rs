//! Tokens, passwords and access keys.
//!
//! A token is 256 random bits, so SHA-256 protects it. A password is hashed with Argon2id, one at a
//! time on a thread of its own: on a shard it would stall produce. An access key is stored as it
//! is, since checking a signature takes the secret.

use super::verified::VerifiedPasswords;
use crate::faults;
use argon2::{Argon2, PasswordHash, PasswordHasher, PasswordVerifier};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use narad_core::access::Secret;
use narad_wire::client::AccessKey;
use narad_wire::error::{ErrorCode, Subcode, WireFault};
use rand::distr::{Alphanumeric, SampleString};
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use subtle::ConstantTimeEq;
use tokio::sync::oneshot;

const TOKEN_PREFIX: &str = "narad~";
const TOKEN_HASH_PREFIX: &str = "sha256:";
const KEY_PREFIX: &str = "access-key:";
/// The allowed lengths of a password, in bytes.
pub const PASSWORD_LENGTH_RANGE: std::ops::RangeInclusive<usize> = 8..=1_024;
/// Most passwords that may wait for the hashing thread: some seconds of work.
const QUEUE_MAX: usize = 256;
/// Most failed or pending password attempts for one user from one address, within [`WINDOW_MS`]. A
/// pool of 64 connections can log in at once.
const ATTEMPTS_MAX: u32 = 64;
/// The limit on password attempts from one IP address, over all users. It is higher, so that one
/// user's wrong password locks nobody else out.
const ADDRESS_ATTEMPTS_MAX: u32 = 2 * ATTEMPTS_MAX;
const WINDOW_MS: u64 = 10_000;
const _: () = assert!(ADDRESS_ATTEMPTS_MAX as usize <= QUEUE_MAX / 2);
/// Most IP addresses whose login attempts are counted separately in one time window. Further ones
/// share a counter.
const ADDRESSES_MAX: usize = 4_096;

/// A new token and its hash. The token contains its user's name.
pub fn new_token(user: &str) -> (Secret, Secret) {
    let random = BASE64_URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>());
    let token = format!("{TOKEN_PREFIX}{user}~{random}");
    let hash = token_hash(&token);
    (Secret(token), Secret(hash))
}

fn token_hash(token: &str) -> String {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, token.as_bytes());
    format!(
        "{TOKEN_HASH_PREFIX}{}",
        BASE64_URL_SAFE_NO_PAD.encode(digest)
    )
}

/// The user that a secret names, if it has the form of a token.
pub fn token_user(secret: &str) -> Option<&str> {
    Some(secret.strip_prefix(TOKEN_PREFIX)?.split_once('~')?.0)
}

pub fn token_matches(token: &str, hash: &Secret) -> bool {
    token_hash(token).as_bytes().ct_eq(hash.0.as_bytes()).into()
}

/// Generates an access key, and its stored form. Its id and secret are as long as AWS's, and need
/// no escape in a URL.
pub fn new_access_key() -> (AccessKey, Secret) {
    let random = |len| Alphanumeric.sample_string(&mut rand::rng(), len);
    let id = format!("NRD{}", random(17).to_ascii_uppercase());
    let secret = random(40);
    let stored = Secret(format!("{KEY_PREFIX}{id}:{secret}"));
    (
        AccessKey {
            id,
            secret: Secret(secret),
        },
        stored,
    )
}

/// Returns the secret of a stored access key, if the key has this id.
pub fn secret_of_access_key<'a>(stored: &'a Secret, id: &str) -> Option<&'a str> {
    let (own, secret) = stored.0.strip_prefix(KEY_PREFIX)?.split_once(':')?;
    bool::from(own.as_bytes().ct_eq(id.as_bytes())).then_some(secret)
}

/// The name of the login method that a user's stored credential is for.
pub fn login_method_name(hash: Option<&Secret>) -> &'static str {
    match hash {
        None => "certificate",
        Some(hash) if hash.0.starts_with(TOKEN_HASH_PREFIX) => "token",
        Some(hash) if hash.0.starts_with(KEY_PREFIX) => "access key",
        Some(_) => "password",
    }
}

pub fn too_many_logins_error() -> WireFault {
    WireFault::new(ErrorCode::Busy, "too many logins")
        .hint("check the password or token, and connect again in a moment")
        .detail(Subcode::TooManyLogins)
        .retry_after_ms(WINDOW_MS as u32)
}

fn hash(password: &str) -> Secret {
    let salt = rand::random::<[u8; 16]>();
    Secret(
        Argon2::default()
            .hash_password_with_salt(password.as_bytes(), &salt)
            .expect("its length is checked")
            .to_string(),
    )
}

/// Takes equally long without a stored hash.
fn verify_slowly(password: &Secret, stored: &Secret) -> bool {
    let Ok(stored) = PasswordHash::new(&stored.0) else {
        std::hint::black_box(hash(&password.0));
        return false;
    };

    let verified = Argon2::default().verify_password(password.0.as_bytes(), &stored);
    verified.is_ok()
}

type Job = Box<dyn FnOnce() + Send>;

/// The login attempts from one IP address, by the checksum of the user's name. They are too few to
/// be worth a map.
type Attempts = Vec<u32>;

/// The thread that hashes passwords, started when it is first needed.
#[derive(Default)]
pub struct PasswordHashThread {
    jobs: OnceLock<mpsc::SyncSender<Job>>,
    attempts: Mutex<(u64, HashMap<Option<IpAddr>, Attempts>)>,
    /// Only the thread asks these, so that guesses from all addresses still wait for each other.
    verified: Arc<Mutex<VerifiedPasswords>>,
}

impl PasswordHashThread {
    /// Runs `work` on the hashing thread, which the first call starts.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, WireFault> {
        if self.jobs.get().is_none() {
            let (jobs, queue) = mpsc::sync_channel::<Job>(QUEUE_MAX);
            let thread = std::thread::Builder::new()
                .name("passwords".into())
                .spawn(move || {
                    narad_storage::unpin_thread();
                    queue.into_iter().for_each(|job| job());
                });
            thread.map_err(|error| faults::internal("starting a thread", error))?;
            // If another shard started a hashing thread first, this one exits when its queue is
            // dropped.
            let _ = self.jobs.set(jobs);
        }

        let (result_sender, result_receiver) = oneshot::channel();
        let job = Box::new(move || {
            // Hashing is slow, so it is skipped if the caller has gone.
            if !result_sender.is_closed() {
                let _ = result_sender.send(work());
            }
        });
        self.jobs
            .get()
            .expect("set above")
            .try_send(job)
            .map_err(|_| too_many_logins_error())?;
        result_receiver.await.map_err(|_| faults::shutting_down())
    }

    /// Updates an IP address's login attempts in the current rate limit window.
    fn attempts<T>(&self, from: IpAddr, change: impl FnOnce(&mut Attempts) -> T) -> T {
        let mut attempts = self
            .attempts
            .lock()
            .expect("no holder of this lock can panic");
        let window = crate::clock::mono_ms().0 / WINDOW_MS;
        if attempts.0 != window {
            *attempts = (window, HashMap::new());
        }
        let key = (attempts.1.len() < ADDRESSES_MAX || attempts.1.contains_key(&Some(from)))
            .then_some(from);
        change(attempts.1.entry(key).or_default())
    }

    pub async fn hash(&self, password: Secret) -> Result<Secret, WireFault> {
        if !PASSWORD_LENGTH_RANGE.contains(&password.0.len()) || token_user(&password.0).is_some() {
            let (least, most) = PASSWORD_LENGTH_RANGE.into_inner();
            return Err(faults::invalid(
                format!("a password must have {least} to {most} bytes, and not be a token"),
                "choose another one",
            ));
        }
        self.run(move || hash(&password.0)).await
    }

    /// Verifies a password. Takes equally long without a stored hash, so that timing does not
    /// reveal which users exist.
    pub async fn matches(
        &self,
        password: Secret,
        stored: Option<Secret>,
        (from, name): (IpAddr, &str),
    ) -> Result<bool, WireFault> {
        let user_checksum = crc32c::crc32c(name.as_bytes());
        // The attempt is counted before it is checked, so that parallel guesses cannot pass the
        // limit.
        let may_try = self.attempts(from, |attempts| {
            let user_attempts = attempts
                .iter()
                .filter(|attempt| **attempt == user_checksum)
                .count();
            let may_try = user_attempts < ATTEMPTS_MAX as usize
                && attempts.len() < ADDRESS_ATTEMPTS_MAX as usize;
            if may_try {
                attempts.push(user_checksum);
            }
            may_try
        });
        if !may_try {
            return Err(too_many_logins_error());
        }

        let verified = self.verified.clone();
        let name = name.to_owned();
        let stored = stored.unwrap_or(Secret(String::new()));
        let verify = move || {
            let mut verified = verified.lock().expect("no holder of this lock can panic");
            verified.verify(&name, &password, &stored, || {
                verify_slowly(&password, &stored)
            })
        };
        let outcome = self.run(verify).await;

        // Only a wrong password stays counted. One that found the queue full was never checked.
        if !matches!(outcome, Ok(false)) {
            self.attempts(from, |attempts| {
                let index = attempts
                    .iter()
                    .position(|attempt| *attempt == user_checksum);
                index.map(|index| attempts.swap_remove(index))
            });
        }
        outcome
    }
}
