//! Signs with `ca.key`, which may be a company's, and verifies each certificate as its peers will.

use super::{CA_KEY_FILE, params};
use crate::error::{CliError, CliResult};
use base64::prelude::{BASE64_STANDARD, Engine};
use narad_core::access::Principal;
use narad_text::certificates::{self, CertificateChain};
use narad_wire::tls::rustls::SignatureScheme;
use narad_wire::tls::rustls::pki_types::{CertificateDer, UnixTime};
use narad_wire::tls::rustls::sign::SigningKey;
use narad_wire::tls::{self, CA_FILE, CertificateRejection, File, Side, TlsError};
use rcgen::{
    CertificateParams, ExtendedKeyUsagePurpose, IsCa, KeyIdMethod, KeyPair, KeyUsagePurpose,
    SanType, SignatureAlgorithm,
};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use x509_parser::extensions::ParsedExtension;

/// A node's names beside those asked for: the first list that the name constraints of the authority
/// permit.
pub(super) const LOOPBACK: [&[&str]; 4] = [
    &["localhost", "127.0.0.1", "::1"],
    &["127.0.0.1", "::1"],
    &["localhost"],
    &[],
];
/// The place of the issuer in a TBSCertificate (RFC 5280, section 4.1).
const ISSUER_FIELD: usize = 3;

static ALGORITHMS: [(SignatureScheme, &SignatureAlgorithm); 4] = [
    (
        SignatureScheme::ECDSA_NISTP256_SHA256,
        &rcgen::PKCS_ECDSA_P256_SHA256,
    ),
    (
        SignatureScheme::ECDSA_NISTP384_SHA384,
        &rcgen::PKCS_ECDSA_P384_SHA384,
    ),
    (SignatureScheme::ED25519, &rcgen::PKCS_ED25519),
    (SignatureScheme::RSA_PKCS1_SHA256, &rcgen::PKCS_RSA_SHA256),
];

/// The authority's key. rustls reads it, because rcgen takes only PKCS #8.
struct Key {
    private: Arc<dyn SigningKey>,
    public: Vec<u8>,
    scheme: SignatureScheme,
    algorithm: &'static SignatureAlgorithm,
}

impl rcgen::PublicKeyData for Key {
    fn der_bytes(&self) -> &[u8] {
        &self.public
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

impl rcgen::SigningKey for Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let signer = self.private.choose_scheme(&[self.scheme]);
        let signature = signer.and_then(|signer| signer.sign(message).ok());
        signature.ok_or(rcgen::Error::RemoteKeyError)
    }
}

/// The certificate authority loaded from a certificates directory.
pub(super) struct CertificateIssuer {
    signer: rcgen::Issuer<'static, Key>,
    /// The certificate authority's subject name in DER.
    name: Vec<u8>,
    authorities: Vec<CertificateDer<'static>>,
}

/// A new certificate.
pub(super) struct IssuedCertificate {
    /// The certificate with its intermediates, for clients that have only the root.
    pub(super) chain_pem: String,
    pub(super) key_pem: String,
    pub(super) notes: Vec<String>,
}

impl CertificateIssuer {
    pub(super) fn load(dir: &Path) -> CliResult<Self> {
        Self::read(dir).map_err(|error| {
            let hint = "run this where ca.crt and its ca.key are; narad cert ca makes them";
            CliError::new("file", error.to_string(), hint)
        })
    }

    /// Loads `ca.key`, and the certificate in `ca.crt` that belongs to it.
    fn read(dir: &Path) -> Result<Self, TlsError> {
        let key_file = File::read(&dir.join(CA_KEY_FILE))?;
        let private_key = tls::signing_key(&key_file)?;
        let authorities = File::read(&dir.join(CA_FILE))?.certificates()?;

        let public_key = private_key.public_key();
        // Of several certificates for this key, one that has begun is preferred, and then the
        // latest expiry.
        let ca = authorities
            .iter()
            .filter_map(|der| certificates::parse_der_certificate(der))
            .filter(|ca| public_key.as_deref() == Some(ca.public_key().raw))
            .max_by_key(|ca| {
                (
                    certificates::certificate_validity_has_begun(ca),
                    certificates::certificate_expiry_s(ca),
                )
            })
            .ok_or_else(|| key_file.error("it belongs to no certificate in ca.crt"))?;
        let &(scheme, algorithm) = ALGORITHMS
            .iter()
            .find(|(scheme, _)| private_key.choose_scheme(&[*scheme]).is_some())
            .ok_or_else(|| key_file.error("this kind of key cannot sign certificates"))?;

        // New certificates name their issuer by the key identifier that its certificate has.
        let mut identity = CertificateParams::default();
        for extension in ca.extensions() {
            if let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() {
                identity.key_identifier_method = KeyIdMethod::PreSpecified(id.0.into());
            }
        }
        let key = Key {
            private: private_key.clone(),
            public: ca.public_key().subject_public_key.data.to_vec(),
            scheme,
            algorithm,
        };

        Ok(Self {
            signer: rcgen::Issuer::new(identity, key),
            name: ca.subject().as_raw().to_vec(),
            authorities,
        })
    }

    /// Peers compare an issuer's name byte for byte, and rcgen cannot write every name: not
    /// `DC=corp, DC=example`, for one. So the name is put into rcgen's certificate, which is then
    /// signed again.
    fn sign(
        &self,
        params: &CertificateParams,
        key: &KeyPair,
    ) -> CliResult<CertificateDer<'static>> {
        let decode_fields = |der: &[u8]| {
            yasna::parse_der(der, |reader| {
                reader.collect_sequence_of(|field| field.read_der())
            })
            .expect("rcgen writes sequences in DER")
        };
        let encode_sequence = |fields: &[Vec<u8>]| {
            yasna::construct_der(|writer| {
                writer.write_sequence(|sequence| {
                    for field in fields {
                        sequence.next().write_der(field);
                    }
                })
            })
        };

        // A certificate has three fields: the content that is signed, the algorithm and the
        // signature.
        let draft = decode_fields(params.signed_by(key, &self.signer)?.der());
        let mut content = decode_fields(&draft[0]);
        content[ISSUER_FIELD].clone_from(&self.name);
        let content = encode_sequence(&content);

        let signature = rcgen::SigningKey::sign(self.signer.key(), &content)?;
        let signature = yasna::construct_der(|writer| {
            writer.write_bitvec_bytes(&signature, signature.len() * 8)
        });
        Ok(encode_sequence(&[content, draft[1].clone(), signature]).into())
    }

    /// Makes a key and a certificate for `holder`, unless its peers would refuse that certificate.
    pub(super) fn issue(
        &self,
        holder: &Principal,
        hosts: &[String],
        lifetime: Duration,
    ) -> CliResult<IssuedCertificate> {
        let (sides, loopback_choices): (&[Side], &[&[&str]]) = match holder {
            Principal::Node(_) => (&[Side::Server, Side::Client], &LOOPBACK),
            _ => (&[Side::Client], &[&[]]),
        };

        let key = KeyPair::generate()?;
        let now = UnixTime::now();
        let mut drafts = Vec::new();
        for &loopback in loopback_choices {
            let mut hosts = hosts.to_vec();
            hosts.extend(loopback.iter().map(|host| host.to_string()));
            let leaf = self.sign(&leaf_params(holder, &hosts, lifetime)?, &key)?;
            drafts.push((self.verify(&leaf, sides, now), leaf, loopback));
        }

        // The first draft that all peers accept wins, or else the first that passes with `ca.crt`.
        let (verdict, leaf, loopback) = drafts
            .into_iter()
            .min_by_key(|(verdict, ..)| {
                let is_refused = verdict.is_err();
                let has_objection = verdict != &Ok(None);
                (is_refused, has_objection)
            })
            .expect("there is a list of names");

        let refusal = |why: String| {
            CliError::new(
                "certificate",
                format!("the certificate of {holder} would be refused: {why}"),
                "nothing was changed; use other names or another authority, as security.md describes",
            )
        };
        let root_objection = verdict.map_err(|why| refusal(why.to_string()))?;
        let mut notes = Vec::new();
        if let Some(why) = root_objection {
            notes.push(format!(
                "peers that have only the root of ca.crt will refuse it: {why}"
            ));
        }

        let chain =
            CertificateChain::build_from_leaf(std::slice::from_ref(&leaf), &self.authorities);
        chain.check_dates_and_usages(sides[0]).map_err(refusal)?;
        if sides.contains(&Side::Server) && loopback != LOOPBACK[0] {
            let mut left_out = LOOPBACK[0].to_vec();
            left_out.retain(|host| !loopback.contains(host));
            let left_out = left_out.join(", ");
            notes.push(format!(
                "left out, as the authority's name constraints demand: {left_out}"
            ));
        }
        if certificates::parse_der_certificate(&leaf)
            .is_some_and(|leaf| chain.expires_at() < certificates::certificate_expiry_s(&leaf))
        {
            let expiry = certificates::format_rfc3339(chain.expires_at());
            notes.push(format!(
                "the authority expires first, at {expiry}; replace it before then"
            ));
        }

        Ok(IssuedCertificate {
            chain_pem: encode_certificates_as_pem(&chain.without_root()),
            key_pem: key.serialize_pem(),
            notes,
        })
    }

    /// Verifies against `ca.crt`. If that passes, returns the objection of a peer that has only the
    /// root.
    fn verify(
        &self,
        leaf: &CertificateDer<'static>,
        sides: &[Side],
        now: UnixTime,
    ) -> Result<Option<CertificateRejection>, CertificateRejection> {
        let chain =
            CertificateChain::build_from_leaf(std::slice::from_ref(leaf), &self.authorities);
        let sent = chain.without_root();
        let root = Vec::from_iter(chain.top_authority().cloned());
        let against = |authorities: &[CertificateDer<'_>]| {
            let verify = |&side| tls::verify(leaf, &sent, authorities, side, now);
            sides.iter().try_for_each(verify)
        };
        against(&self.authorities)?;
        Ok(against(&root).err())
    }
}

fn leaf_params(
    holder: &Principal,
    hosts: &[String],
    lifetime: Duration,
) -> CliResult<CertificateParams> {
    let mut params = params(holder.to_string(), hosts, lifetime)?;
    params
        .subject_alt_names
        .push(SanType::URI(tls::uri(holder).try_into()?));
    params.use_authority_key_identifier_extension = true;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if let Principal::Node(_) = holder {
        params
            .extended_key_usages
            .push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    Ok(params)
}

pub(super) fn encode_certificates_as_pem(certificates: &[CertificateDer<'_>]) -> String {
    /// 48 bytes make one base64 line of 64 characters.
    const LINE_BYTES: usize = 48;
    let block = |der: &CertificateDer<'_>| {
        let lines = der.chunks(LINE_BYTES);
        let lines: String = lines
            .map(|line| BASE64_STANDARD.encode(line) + "\n")
            .collect();
        format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
    };
    certificates.iter().map(block).collect()
}
