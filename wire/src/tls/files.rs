//! From the files of a directory to rustls's configurations.
//!
//! Files that do not fit together, as in the middle of a renewal, never replace ones that work.

use super::{CA_FILE, NODE_NAME, TlsMode, files_of, holder};
use narad_core::access::Principal;
use rustls::client::{Resumption, WebPkiServerVerifier, danger::ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A handshake reads the files again if nobody has for this long. A node does it sooner, off its executors.
const FRESH: Duration = Duration::from_secs(3);

/// A certificate, key or secret cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {why}", path.display())]
pub struct TlsError {
    /// The file.
    pub path: PathBuf,
    /// What is wrong with it.
    pub why: String,
}

impl TlsError {
    pub(crate) fn at<E: ToString>(path: &Path) -> impl Fn(E) -> Self {
        |why| Self {
            path: path.to_owned(),
            why: why.to_string(),
        }
    }
}

/// One reading of the files.
pub struct Certificates {
    /// For dialing.
    pub client: Arc<ClientConfig>,
    /// For accepting; only nodes have it.
    pub server: Option<Arc<ServerConfig>>,
    /// The holder's own chain.
    pub chain: Vec<CertificateDer<'static>>,
    texts: Vec<String>,
}

/// The certificates of one process.
pub struct Tls {
    /// `Optional` or `Required`.
    pub mode: TlsMode,
    dir: PathBuf,
    holder: Principal,
    current: Mutex<(Instant, Arc<Certificates>)>,
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "TLS for {} from {}", self.holder, self.dir.display())
    }
}

impl Tls {
    /// Reads the authority, and the certificate and key of `holder` unless that is nobody.
    ///
    /// # Errors
    /// [`TlsError`] names the file.
    pub fn load(dir: &Path, holder: Principal, mode: TlsMode) -> Result<Arc<Self>, TlsError> {
        let current = Mutex::new((
            Instant::now(),
            Arc::new(build(dir, &holder, read(dir, &holder)?)?),
        ));
        Ok(Arc::new(Self {
            mode,
            dir: dir.to_owned(),
            holder,
            current,
        }))
    }

    fn lock(&self) -> MutexGuard<'_, (Instant, Arc<Certificates>)> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the files again. `true` if they have changed.
    ///
    /// # Errors
    /// [`TlsError`]; the earlier certificates stay in use.
    pub fn reload(&self) -> Result<bool, TlsError> {
        self.lock().0 = Instant::now();
        let texts = read(&self.dir, &self.holder)?;
        if texts == self.lock().1.texts {
            return Ok(false);
        }
        let built = build(&self.dir, &self.holder, texts)?;
        self.lock().1 = Arc::new(built);
        Ok(true)
    }

    /// The certificates for a new connection.
    #[must_use]
    pub fn current(&self) -> Arc<Certificates> {
        let stale = self.lock().0.elapsed() > FRESH;
        if stale && let Err(error) = self.reload() {
            tracing::warn!(%error, "the earlier certificates stay in use");
        }
        self.lock().1.clone()
    }
}

pub(super) fn node_name() -> ServerName<'static> {
    ServerName::try_from(NODE_NAME).expect("a DNS name")
}

fn read(dir: &Path, holder: &Principal) -> Result<Vec<String>, TlsError> {
    let own = files_of(dir, holder)
        .into_iter()
        .filter(|_| *holder != Principal::Nobody);
    [dir.join(CA_FILE)]
        .into_iter()
        .chain(own)
        .map(|path| crate::credentials::read_text(&path))
        .collect()
}

fn certificates(path: &Path, text: &str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    all.ok()
        .filter(|all| !all.is_empty())
        .ok_or("no certificate in PEM format")
        .map_err(TlsError::at(path))
}

fn build(dir: &Path, who: &Principal, texts: Vec<String>) -> Result<Certificates, TlsError> {
    // AES-128 first: it is faster than AES-256, which rustls prefers.
    let cipher_suites = vec![
        ring::cipher_suite::TLS13_AES_128_GCM_SHA256,
        ring::cipher_suite::TLS13_AES_256_GCM_SHA384,
        ring::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    ];
    #[allow(
        deprecated,
        reason = "ring has no post-quantum key exchange, but builds in seconds"
    )]
    let provider = Arc::new(CryptoProvider {
        cipher_suites,
        ..ring::default_provider()
    });
    let versions = [&rustls::version::TLS13];
    let (ca, [crt, key_path]) = (dir.join(CA_FILE), files_of(dir, who));
    let mut roots = RootCertStore::empty();
    for authority in certificates(&ca, &texts[0])? {
        roots.add(authority).map_err(TlsError::at(&ca))?;
    }
    let roots = Arc::new(roots);
    let nodes = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone())
        .build()
        .map_err(TlsError::at(&ca))?;
    let dialing = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&versions)
        .expect("ring has TLS 1.3")
        .with_webpki_verifier(nodes.clone());
    let (mut server, mut chain) = (None, Vec::new());
    let mut client = if let [_, crt_text, key_text] = &texts[..] {
        chain = certificates(&crt, crt_text)?;
        let named = holder(&chain[0]);
        if named != *who {
            return Err(TlsError::at(&crt)(format!(
                "wrong name: it is for {named}, not {who}"
            )));
        }
        // The parser's own error could quote the key.
        let key = PrivateKeyDer::from_pem_slice(key_text.as_bytes())
            .map_err(|_| TlsError::at(&key_path)("no unencrypted key in PEM format"))?;
        if let Principal::Node(_) = who {
            nodes
                .verify_server_cert(&chain[0], &chain[1..], &node_name(), &[], UnixTime::now())
                .map_err(|error| TlsError::at(&crt)(super::stream::words(&error)))?;
            let callers = WebPkiClientVerifier::builder_with_provider(roots, provider.clone())
                .allow_unauthenticated()
                .build()
                .map_err(TlsError::at(&ca))?;
            let mut config = ServerConfig::builder_with_provider(provider)
                .with_protocol_versions(&versions)
                .expect("ring has TLS 1.3")
                .with_client_cert_verifier(callers)
                .with_single_cert(chain.clone(), key.clone_key())
                .map_err(TlsError::at(&key_path))?;
            // A resumed session would inherit its certificate unchecked.
            config.send_tls13_tickets = 0;
            config.ignore_client_order = true;
            server = Some(Arc::new(config));
        }
        dialing
            .with_client_auth_cert(chain.clone(), key)
            .map_err(TlsError::at(&key_path))?
    } else {
        dialing.with_no_client_auth()
    };
    client.resumption = Resumption::disabled();
    Ok(Certificates {
        client: Arc::new(client),
        server,
        chain,
        texts,
    })
}
