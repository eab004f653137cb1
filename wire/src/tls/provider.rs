//! Chooses the library that does the cryptography of TLS.
//!
//! The provider is handed to each configuration, and never installed for the process, since that
//! choice belongs to the program.

use rustls::crypto::CryptoProvider;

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

    // X25519 first: it matches AES-128, and P-384, which rustls prefers, takes milliseconds.
    let kx_groups = vec![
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
