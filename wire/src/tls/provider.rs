//! Chooses the library that does the cryptography of TLS.
//!
//! The provider is handed to each configuration, and never installed for the process, since that
//! choice belongs to the program.
//!
//! aws-lc-rs knows more kinds of keys and signatures than ring, which the Rust client uses by
//! default. A node that took those would start, and then be refused by such clients. So a process's
//! own certificates must be *portable*: of the kinds that both libraries know.

use rustls::SignatureScheme;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{SignatureVerificationAlgorithm, alg_id};
use rustls::sign::SigningKey;

/// The library of the feature `aws-lc-rs`, or else that of `ring`.
#[cfg(any(feature = "ring", feature = "aws-lc-rs"))]
pub(super) fn provider() -> Result<CryptoProvider, &'static str> {
    #[cfg(feature = "aws-lc-rs")]
    use rustls::crypto::aws_lc_rs as library;
    #[cfg(not(feature = "aws-lc-rs"))]
    use rustls::crypto::ring as library;

    // AES-128 first: it is faster than AES-256, which rustls prefers.
    let cipher_suites = vec![
        library::cipher_suite::TLS13_AES_128_GCM_SHA256,
        library::cipher_suite::TLS13_AES_256_GCM_SHA384,
        library::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    ];

    // The hybrid exchange keeps recorded traffic from a later quantum computer. Its first message
    // serves a peer that knows only X25519 too, so that costs no round trip. P-384, which rustls
    // prefers, takes milliseconds.
    let kx_groups = vec![
        #[cfg(feature = "aws-lc-rs")]
        library::kx_group::X25519MLKEM768,
        library::kx_group::X25519,
        library::kx_group::SECP256R1,
        library::kx_group::SECP384R1,
    ];

    #[allow(
        deprecated,
        reason = "ring has no post-quantum key exchange, but builds in seconds"
    )]
    Ok(CryptoProvider {
        cipher_suites,
        kx_groups,
        ..library::default_provider()
    })
}

/// The provider that the program has installed.
#[cfg(not(any(feature = "ring", feature = "aws-lc-rs")))]
pub(super) fn provider() -> Result<CryptoProvider, &'static str> {
    let installed = CryptoProvider::get_default()
        .ok_or("TLS needs the feature ring or aws-lc-rs, or a provider installed in rustls")?;
    Ok(CryptoProvider::clone(installed))
}

/// Whether every peer can verify what this key signs.
pub(super) fn is_portable_key(key: &dyn SigningKey) -> bool {
    let schemes = [
        SignatureScheme::ECDSA_NISTP256_SHA256,
        SignatureScheme::ECDSA_NISTP384_SHA384,
        SignatureScheme::ED25519,
        SignatureScheme::RSA_PSS_SHA256,
    ];
    key.choose_scheme(&schemes).is_some()
}

/// The signatures in a chain that every peer can verify. Without a provider there are none.
pub(super) fn portable_signature_algorithms() -> Vec<&'static dyn SignatureVerificationAlgorithm> {
    let keys = [
        alg_id::ECDSA_P256,
        alg_id::ECDSA_P384,
        alg_id::ED25519,
        alg_id::RSA_ENCRYPTION,
    ];
    let known = provider().map(|provider| provider.signature_verification_algorithms.all);

    let mut algorithms = known.unwrap_or_default().to_vec();
    algorithms.retain(|algorithm| keys.contains(&algorithm.public_key_alg_id()));
    algorithms.retain(|algorithm| algorithm.signature_alg_id() != alg_id::ECDSA_SHA512);
    algorithms
}
