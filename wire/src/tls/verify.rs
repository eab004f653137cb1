//! Verifies a certificate as its peers will, and says why they would refuse it.

use super::{NODE_NAME, holder, uri};
use narad_core::access::Principal;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use webpki::{EndEntityCert, Error, KeyUsage};

/// The identifier of RSA-PSS, 1.2.840.113549.1.1.10, in DER.
const RSA_PSS: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0a";
/// The X.509 extensions (OID 2.5.29.N, listed by N) that webpki rejects if they are marked
/// critical.
const UNSUPPORTED_EXTENSIONS: [(u8, &str); 7] = [
    (14, "subjectKeyIdentifier"),
    (18, "issuerAltName"),
    (32, "certificatePolicies"),
    (33, "policyMappings"),
    (35, "authorityKeyIdentifier"),
    (36, "policyConstraints"),
    (54, "inhibitAnyPolicy"),
];

/// Names a certificate's unsupported critical extension, which webpki's error does not. Only a
/// message depends on it, so a search for the identifier and the flag does in place of a parser.
fn critical_extension(der: &CertificateDer<'_>) -> Option<&'static str> {
    let is_critical = |number| {
        let start = [0x06, 0x03, 0x55, 0x1d, number, 0x01, 0x01, 0xff];
        der.windows(start.len()).any(|bytes| bytes == start)
    };
    UNSUPPORTED_EXTENSIONS
        .iter()
        .find_map(|&(number, name)| is_critical(number).then_some(name))
}

/// The side of a connection on which a certificate is shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The certificate is shown as a TLS server's, by a node that accepts a connection.
    Server,
    /// The certificate is shown as a TLS client's, by a node or user that opens a connection.
    Client,
}

/// Why peers refuse a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateRejection {
    error: Error,
    side: Side,
    /// Whether the fault is in the leaf certificate itself, regardless of the authority.
    in_leaf: bool,
    /// The name of the certificate's unsupported critical extension; see [`critical_extension`].
    extension: Option<&'static str>,
}

impl CertificateRejection {
    /// Whether the certificate was rejected because no trusted authority has issued it.
    pub fn is_of_another_authority(&self) -> bool {
        matches!(
            self.error,
            Error::UnknownIssuer | Error::InvalidSignatureForPublicKey
        )
    }

    /// Whether peers reject the certificate even if they trust other authorities, or their clock is
    /// ahead.
    pub(super) fn applies_to_all_peers(&self) -> bool {
        self.in_leaf && !matches!(self.error, Error::CertNotValidYet { .. })
    }
}

impl std::fmt::Display for CertificateRejection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let which = if self.in_leaf {
            "the certificate"
        } else {
            "an intermediate certificate"
        };
        let usage = match self.side {
            Side::Server => "serverAuth, which is needed to accept connections",
            Side::Client => "clientAuth, which is needed to call nodes",
        };

        match &self.error {
            _ if self.is_of_another_authority() => f.write_str(
                "unknown authority: the certificate is not signed by ca.crt; \
                 intermediate certificates belong after it, in the same file",
            ),
            Error::CertExpired { .. } | Error::InvalidCertValidity => {
                write!(f, "{which} has expired; renew it")
            }
            Error::CertNotValidYet { .. } => {
                write!(f, "{which} is not valid yet; compare the clocks")
            }
            Error::RequiredEkuNotFoundContext(_) | Error::EmptyEkuExtension => {
                write!(f, "the extended key usage of {which} lacks {usage}")
            }
            Error::CertNotValidForName(_) => write!(
                f,
                "wrong name: the subject alternative names lack DNS:{NODE_NAME}"
            ),
            Error::NameConstraintViolation => write!(
                f,
                "the name constraints of an authority forbid a name of the certificate; they must permit \
                 all its hosts, for a node also {NODE_NAME}, and cannot restrict URIs or directory names"
            ),
            Error::CaUsedAsEndEntity => {
                f.write_str("the certificate is that of an authority; it needs CA:FALSE")
            }
            Error::EndEntityUsedAsCa => write!(f, "{which} lacks CA:TRUE"),
            Error::PathLenConstraintViolated => {
                write!(f, "the path length of {which} forbids the chain below it")
            }
            Error::UnsupportedCertVersion => write!(
                f,
                "{which} is not X.509 v3; it was signed without its extensions"
            ),
            Error::UnsupportedCriticalExtension => write!(
                f,
                "{which} has a critical extension that is not supported{}; only keyUsage, extendedKeyUsage, \
                 subjectAltName, basicConstraints, nameConstraints and crlDistributionPoints may be critical",
                self.extension
                    .map(|name| format!(": {name}"))
                    .unwrap_or_default()
            ),
            Error::UnsupportedSignatureAlgorithmContext(used)
                if used.signature_algorithm_id.starts_with(RSA_PSS) =>
            {
                f.write_str(
                    "a signature in the chain is RSA-PSS with an unsupported salt length or hash; it needs SHA-256, \
                     SHA-384 or SHA-512 and a salt as long as the hash: openssl's -sigopt rsa_pss_saltlen:digest",
                )
            }
            Error::UnsupportedSignatureAlgorithmContext(_)
            | Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => f.write_str(
                "a signature in the chain is of an unsupported kind, such as SHA-1 or P-521",
            ),
            other => write!(f, "the chain cannot be verified: {other}"),
        }
    }
}

/// Verifies `leaf` for one side of a connection.
///
/// # Errors
/// [`CertificateRejection`].
pub fn verify(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    authorities: &[CertificateDer<'_>],
    side: Side,
    now: UnixTime,
) -> Result<(), CertificateRejection> {
    let rejection = |error, in_leaf| CertificateRejection {
        error,
        side,
        in_leaf,
        extension: if in_leaf {
            critical_extension(leaf)
        } else {
            intermediates.iter().find_map(critical_extension)
        },
    };

    let leaf = EndEntityCert::try_from(leaf).map_err(|error| rejection(error, true))?;
    let anchors: Vec<_> = authorities
        .iter()
        .filter_map(|der| webpki::anchor_from_trusted_cert(der).ok())
        .collect();
    let usage = match side {
        Side::Server => KeyUsage::server_auth(),
        Side::Client => KeyUsage::client_auth(),
    };
    let algorithms = super::provider::portable_signature_algorithms();
    let refusal = |anchors, intermediates| {
        leaf.verify_for_usage(&algorithms, anchors, intermediates, now, usage, None, None)
            .err()
    };

    if let Some(error) = refusal(&anchors, intermediates) {
        // The leaf is checked before its issuer is looked for.
        let in_leaf = refusal(&[], &[]) != Some(Error::UnknownIssuer);
        return Err(rejection(error, in_leaf));
    }

    if side == Side::Server {
        leaf.verify_is_valid_for_subject_name(&shared_tls_server_name())
            .map_err(|error| rejection(error, true))?;
    }
    Ok(())
}

/// Moves the certificate of `who` to the front of a chain, since tools export chains in either
/// order.
pub(super) fn move_leaf_to_front(
    chain: &mut [CertificateDer<'_>],
    who: &Principal,
) -> Result<(), String> {
    if let Some(index) = chain.iter().position(|der| holder(der) == *who) {
        chain[..=index].rotate_right(1);
        return Ok(());
    }

    if let Err(error) = EndEntityCert::try_from(&chain[0]) {
        let unreadable = CertificateRejection {
            error,
            side: Side::Client,
            in_leaf: true,
            extension: critical_extension(&chain[0]),
        };
        return Err(unreadable.to_string());
    }

    Err(match holder(&chain[0]) {
        Principal::Nobody => format!(
            "wrong name: the subject alternative names lack URI:{}",
            uri(who)
        ),
        named => format!("wrong name: it is for {named}, not {who}"),
    })
}

pub(crate) fn shared_tls_server_name() -> ServerName<'static> {
    ServerName::try_from(NODE_NAME).expect("a DNS name")
}
