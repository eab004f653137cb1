//! Certificates and keys as tools and editors save them: PEM with text around it, or DER.

use super::TlsError;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use std::path::{Path, PathBuf};

/// The tag of an ASN.1 sequence, with which every DER file begins.
const SEQUENCE: u8 = 0x30;

/// The content of a file with certificates or a key.
#[derive(Clone, PartialEq, Eq)]
pub struct File {
    path: PathBuf,
    bytes: Vec<u8>,
}

impl File {
    /// Reads a certificate or key file.
    ///
    /// # Errors
    /// [`TlsError`] names the file.
    pub fn read(path: &Path) -> Result<Self, TlsError> {
        Ok(Self {
            path: path.to_owned(),
            bytes: super::read_credential_file(path)?,
        })
    }

    /// An error about this file.
    pub fn error(&self, why: impl ToString) -> TlsError {
        TlsError::mapper_for_path(&self.path)(why)
    }

    /// The file's text with every PEM boundary at the start of a line; `None` if it is not PEM.
    pub fn pem(&self) -> Option<String> {
        // Concatenated files keep their byte order marks, and may lack their last line end.
        let text = String::from_utf8_lossy(&self.bytes)
            .replace('\u{feff}', "")
            .replace("----------BEGIN ", "-----\n-----BEGIN ");
        text.contains("-----BEGIN ").then_some(text)
    }

    /// Parses the file's certificates, of which there must be at least one.
    ///
    /// # Errors
    /// [`TlsError`] says what the file is instead, and how to convert it.
    pub fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let Some(text) = self.pem() else {
            let der = CertificateDer::from(self.bytes.clone());
            return match webpki::anchor_from_trusted_cert(&der) {
                Ok(_) => Ok(vec![der]),
                Err(_) if self.bytes.first() == Some(&SEQUENCE) => Err(self.error(
                    "no certificate in PEM or DER format; openssl pkcs12 unpacks a .pfx, \
                     and openssl pkcs7 -print_certs a .p7b",
                )),
                Err(_) => Err(self
                    .error("no certificate in PEM or DER format; PEM must not be saved as UTF-16")),
            };
        };

        let certificates: Vec<_> = CertificateDer::pem_slice_iter(text.as_bytes())
            .collect::<Result<_, _>>()
            .map_err(|_| self.error("a PEM block is damaged or cut short"))?;
        if !certificates.is_empty() {
            return Ok(certificates);
        }

        let hint = [
            ("PKCS7", "; openssl pkcs7 -print_certs unpacks this bundle"),
            (
                "TRUSTED CERTIFICATE",
                "; openssl x509 removes its trust settings",
            ),
            ("CERTIFICATE REQUEST", ", only a request for one"),
            ("PRIVATE KEY", ", only a key"),
        ];
        let hint = hint.iter().find(|(label, _)| text.contains(label));
        let hint = hint.map_or("", |(_, words)| words);
        Err(self.error(format!("no certificate in PEM format{hint}")))
    }

    /// Parses the file's private key: PKCS #8, PKCS #1 or SEC1.
    ///
    /// # Errors
    /// [`TlsError`], which never quotes the file as the parser's own error could.
    pub fn key(&self) -> Result<PrivateKeyDer<'static>, TlsError> {
        let text = self.pem();
        let key = match &text {
            Some(text) => PrivateKeyDer::from_pem_slice(text.as_bytes()).ok(),
            None => PrivateKeyDer::try_from(self.bytes.clone()).ok(),
        };
        key.ok_or_else(|| match text {
            Some(text) if text.contains("ENCRYPTED") => {
                self.error("the key is encrypted; openssl pkey writes it without the passphrase")
            }
            _ => self
                .error("no unencrypted key in PEM or DER format; PEM must not be saved as UTF-16"),
        })
    }
}
