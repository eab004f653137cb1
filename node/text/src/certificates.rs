//! The chain from a certificate up to its root, as clients on OpenSSL or Go follow it.
//!
//! rustls stops at the first certificate of `ca.crt` and takes only its name, key and name
//! constraints. Other clients also check its dates and usages, and those of the authorities above
//! it.

use narad_wire::tls::Side;
use narad_wire::tls::rustls::pki_types::CertificateDer;
use std::time::{Duration, SystemTime};
use x509_parser::certificate::X509Certificate;
use x509_parser::error::X509Error;
use x509_parser::x509::X509Version;

/// Most issuers tried while building a certificate chain, since cross-signed CAs can form loops
/// with many paths.
const SEARCH_STEPS_MAX: usize = 100;

#[derive(Clone)]
struct Link<'a> {
    parsed: X509Certificate<'a>,
    der: &'a CertificateDer<'a>,
    /// Whether the certificate is in `ca.crt`.
    trusted: bool,
}

impl Link<'_> {
    fn is_signed_by(&self, issuer: &Self) -> bool {
        self.parsed.issuer().as_raw() == issuer.parsed.subject().as_raw()
            // If the signature algorithm is unsupported, a matching issuer name is enough.
            && matches!(
                self.parsed.verify_signature(Some(issuer.parsed.public_key())),
                Ok(()) | Err(X509Error::SignatureUnsupportedAlgorithm)
            )
    }

    fn is_root(&self) -> bool {
        self.is_signed_by(self)
    }

    /// Checks that this certificate may act as a CA. `authorities_below` counts the CAs between it
    /// and the leaf certificate.
    fn check_issuer(&self, side: Side, authorities_below: usize) -> Result<(), String> {
        let certificate = &self.parsed;
        let usage = certificate.key_usage().ok().flatten();
        let purposes = certificate.extended_key_usage().ok().flatten();
        let constraints = certificate.basic_constraints().ok().flatten();
        // Without basic constraints, OpenSSL decides by key usage or X.509 version whether a
        // certificate is a CA.
        let is_ca = match &constraints {
            Some(extension) => extension.value.ca,
            None => usage.is_some() || certificate.version() == X509Version::V1,
        };
        let path_length = constraints.and_then(|extension| extension.value.path_len_constraint);

        let defect = if certificate_expiry_s(certificate) < now() {
            format!(
                "expired at {}",
                format_rfc3339(certificate_expiry_s(certificate))
            )
        } else if !certificate_validity_has_begun(certificate) {
            "is not valid yet".into()
        } else if !is_ca {
            "lacks CA:TRUE".into()
        } else if path_length.is_some_and(|length_max| authorities_below > length_max as usize) {
            "has a path length that forbids the authorities below it".into()
        } else if usage.is_some_and(|usage| !usage.value.key_cert_sign()) {
            "lacks the key usage keyCertSign".into()
        } else if side == Side::Server
            && purposes.is_some_and(|extension| !extension.value.server_auth)
        {
            "lacks the extended key usage serverAuth".into()
        } else {
            return Ok(());
        };

        let name = certificate.subject().to_string();
        let place = if self.trusted { " in ca.crt" } else { "" };
        Err(format!("the authority {name:?}{place} {defect}"))
    }
}

/// A certificate and its issuers, the root last.
pub struct CertificateChain<'a>(Vec<Link<'a>>);

impl<'a> CertificateChain<'a> {
    /// Builds the chain of the leaf certificate `own[0]`; the best one, if a renewed or
    /// cross-signed CA offers several.
    pub fn build_from_leaf(
        own: &'a [CertificateDer<'a>],
        authorities: &'a [CertificateDer<'a>],
    ) -> Self {
        let link = |der: &'a CertificateDer<'a>| {
            Some(Link {
                parsed: parse_der_certificate(der)?,
                der,
                trusted: authorities.contains(der),
            })
        };
        let leaf = Vec::from_iter(own.first().and_then(link));
        let issuers = own.iter().skip(1).filter(|der| !authorities.contains(der));
        let issuers: Vec<_> = authorities.iter().chain(issuers).filter_map(link).collect();

        // Each step extends a path by every issuer of its top.
        let mut partial_paths = vec![leaf.clone()];
        let mut chains = Vec::new();
        for _ in 0..SEARCH_STEPS_MAX {
            let Some(path) = partial_paths.pop() else {
                break;
            };
            let top = path.last().filter(|top| !top.is_root());
            let next_issuers = issuers.iter().filter(|issuer| {
                top.is_some_and(|top| top.is_signed_by(issuer))
                    // Skip a root certificate that is not in `ca.crt`, because clients do not trust
                    // it.
                    && (issuer.trusted || !issuer.is_root())
                    && path.iter().all(|link| link.der != issuer.der)
            });
            // OpenSSL takes an issuer from `ca.crt` if there is one, even an expired one for which
            // the holder sends a renewal.
            let has_trusted = next_issuers.clone().any(|issuer| issuer.trusted);
            let next_issuers = next_issuers.filter(|issuer| issuer.trusted || !has_trusted);

            let paths_before = partial_paths.len();
            partial_paths.extend(
                next_issuers.map(|issuer| [&path[..], std::slice::from_ref(issuer)].concat()),
            );
            // A path that cannot be extended is a chain, up to its last certificate in `ca.crt`.
            if partial_paths.len() == paths_before
                && let Some(last_trusted) = path.iter().rposition(|link| link.trusted)
            {
                chains.push(Self(path[..=last_trusted].to_vec()));
            }
        }

        // A chain whose certificates have all begun is preferred, and then the latest expiry.
        let best = chains.into_iter().max_by_key(|chain| {
            let has_begun = chain
                .0
                .iter()
                .all(|link| certificate_validity_has_begun(&link.parsed));
            (has_begun, chain.expires_at())
        });
        best.unwrap_or(Self(leaf))
    }

    /// The earliest expiry of a certificate in the chain, in seconds since 1970.
    pub fn expires_at(&self) -> i64 {
        let ends = self.0.iter().map(|link| certificate_expiry_s(&link.parsed));
        ends.min().unwrap_or(0)
    }

    /// Checks the dates and key usages in the chain, which rustls does not check.
    pub fn check_dates_and_usages(&self, side: Side) -> Result<(), String> {
        let usage = self
            .0
            .first()
            .and_then(|leaf| leaf.parsed.key_usage().ok()?);
        if usage.is_some_and(|usage| {
            !usage.value.digital_signature() && !usage.value.key_encipherment()
        }) {
            return Err("the key usage of the certificate lacks digitalSignature".into());
        }
        let mut issuers = self.0.iter().skip(1).enumerate();
        issuers.try_for_each(|(below, issuer)| issuer.check_issuer(side, below))
    }

    /// The certificates to send in a handshake: all but the root.
    pub fn without_root(&self) -> Vec<CertificateDer<'static>> {
        let issuers = self.0.iter().skip(1).filter(|link| !link.is_root());
        let sent = self.0.first().into_iter().chain(issuers);
        sent.map(|link| link.der.clone().into_owned()).collect()
    }

    /// The topmost CA certificate of the chain.
    pub fn top_authority(&self) -> Option<&'a CertificateDer<'a>> {
        self.0.last().map(|link| link.der)
    }
}

pub fn parse_der_certificate(der: &[u8]) -> Option<X509Certificate<'_>> {
    Some(x509_parser::parse_x509_certificate(der).ok()?.1)
}

/// The certificate's expiry, in seconds since 1970.
pub fn certificate_expiry_s(certificate: &X509Certificate<'_>) -> i64 {
    certificate.validity().not_after.timestamp()
}

pub fn certificate_validity_has_begun(certificate: &X509Certificate<'_>) -> bool {
    certificate.validity().not_before.timestamp() <= now()
}

fn now() -> i64 {
    (crate::wall_clock::wall_ms().0 / 1_000).cast_signed()
}

/// Formats seconds since 1970 as an RFC 3339 timestamp.
pub fn format_rfc3339(seconds: i64) -> String {
    /// The end of the year 9999, beyond which dates cannot be written.
    const LAST: i64 = 253_402_300_799;
    let since = Duration::from_secs(seconds.clamp(0, LAST).cast_unsigned());
    humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + since).to_string()
}
