//! TLS 1.3 on rustls, from a directory of certificates that is read again when it changes.
//!
//! A certificate names a node or a user in a URI, never an address. Every node's certificate also
//! has the DNS name [`NODE_NAME`], which clients verify, so they can follow partitions to any node
//! of the authority.

mod files;
mod formats;
mod provider;
mod stream;
mod verify;

pub use files::{Certificates, Check, Tls, signing_key};
pub use formats::File;
pub use rustls;
pub(crate) use stream::is_certificate_refused;
#[cfg(feature = "glommio")]
pub use stream::starts_handshake;
pub use stream::{Stream, is_hello};
#[cfg(feature = "glommio")]
pub(crate) use stream::{explain_handshake_error, explain_tls_error};
pub(crate) use verify::shared_tls_server_name;
pub use verify::{CertificateRejection, Side, verify};

use narad_core::access::Principal;
use narad_core::ids::NodeId;
use rustls::pki_types::CertificateDer;
use std::io::Read;
use std::path::{Path, PathBuf};

/// The DNS name in every node's certificate.
pub const NODE_NAME: &str = "node.narad.internal";
/// The file with the trusted authorities.
pub const CA_FILE: &str = "ca.crt";
/// Largest file of certificates or secrets. A system's whole trust store is a fifth of it.
const FILE_MAX_BYTES: u64 = 1 << 20;

/// Whether TLS is used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TlsMode {
    /// Clear text only.
    #[default]
    Off,
    /// Accepts both TLS and clear text. Dials TLS first, and clear text if that is refused.
    Optional,
    /// TLS only, never clear text.
    Required,
}

impl std::str::FromStr for TlsMode {
    type Err = serde::de::value::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        serde::Deserialize::deserialize(serde::de::value::StrDeserializer::new(text))
    }
}

/// The URI that identifies a node or user in its certificate.
pub fn uri(holder: &Principal) -> String {
    format!("narad:{holder}")
}

/// The paths of a node's or user's certificate and key: `node.ID.crt` or `user.NAME.crt`, and
/// `.key`.
pub fn files_of(dir: &Path, holder: &Principal) -> [PathBuf; 2] {
    let stem = holder.to_string().replace(':', ".");
    ["crt", "key"].map(|end| dir.join(format!("{stem}.{end}")))
}

/// The node or user that a certificate names. The certificate is not verified here.
pub fn holder(certificate: &CertificateDer<'_>) -> Principal {
    let Ok(parsed) = webpki::EndEntityCert::try_from(certificate) else {
        return Principal::Nobody;
    };
    let named = parsed.valid_uri_names().find_map(|uri| {
        let (kind, name) = uri.strip_prefix("narad:")?.split_once(':')?;
        let id = NodeId::parse(name).ok()?;
        match kind {
            "node" => Some(Principal::Node(id)),
            "user" => Some(Principal::User {
                name: id.0,
                secret: None,
            }),
            _ => None,
        }
    });
    named.unwrap_or_default()
}

/// The node or user that the peer's certificate identifies, after a completed TLS handshake.
pub(crate) fn peer_certificate_principal(state: &rustls::CommonState) -> Principal {
    state
        .peer_certificates()
        .and_then(<[_]>::first)
        .map(holder)
        .unwrap_or_default()
}

pub(crate) fn read_credential_file(path: &Path) -> Result<Vec<u8>, TlsError> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path)
        .and_then(|file| file.take(FILE_MAX_BYTES).read_to_end(&mut bytes));
    if read.map_err(TlsError::mapper_for_path(path))? as u64 == FILE_MAX_BYTES {
        return Err(TlsError::mapper_for_path(path)(
            "the file is larger than 1 MiB",
        ));
    }
    Ok(bytes)
}

/// A certificate, key or secret cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {why}", path.display())]
pub struct TlsError {
    /// The path of the unusable certificate, key or secret file.
    pub path: PathBuf,
    /// What is wrong with the file.
    pub why: String,
}

impl TlsError {
    pub(crate) fn mapper_for_path<E: ToString>(path: &Path) -> impl Fn(E) -> Self {
        |why| Self {
            path: path.to_owned(),
            why: why.to_string(),
        }
    }
}
