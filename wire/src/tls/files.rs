//! Builds rustls configurations from a certificate directory, and reloads them when the files
//! change.
//!
//! Files that do not fit together, as in the middle of a renewal, never replace ones that work.

use super::provider::{is_portable_key, provider};
use super::verify::{CertificateRejection, Side, move_leaf_to_front, verify};
use super::{CA_FILE, File, TlsError, TlsMode, files_of};
use narad_core::access::Principal;
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::{CertifiedKey, SigningKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A handshake reloads the certificate files if they were last read this long ago. A node reloads
/// them sooner, outside its executors.
const FRESH: Duration = Duration::from_secs(3);

/// The certificates and rustls configurations from one load of the directory.
pub struct Certificates {
    /// The configuration for outgoing connections.
    pub client: Arc<ClientConfig>,
    /// The configuration for incoming connections; only nodes have one.
    pub server: Option<Arc<ServerConfig>>,
    /// This node's or user's own certificate chain.
    pub chain: Vec<CertificateDer<'static>>,
    /// The certificates of `ca.crt`.
    pub authorities: Vec<CertificateDer<'static>>,
    files: Vec<File>,
}

impl Certificates {
    /// Checks that nodes accept this certificate for client authentication. A node without peers
    /// works even if they do not.
    ///
    /// # Errors
    /// The reason why nodes would reject the certificate.
    pub fn check_client_auth(&self) -> Result<(), String> {
        let Some((leaf, rest)) = self.chain.split_first() else {
            return Ok(());
        };
        match verify(leaf, rest, &self.authorities, Side::Client, UnixTime::now()) {
            Err(unfit) if !unfit.is_of_another_authority() => Err(unfit.to_string()),
            _ => Ok(()),
        }
    }
}

/// A non-fatal check of certificates. Files that fail it are loaded at the start, but never replace
/// files that pass it.
pub type Check = fn(&Certificates) -> Result<(), String>;

/// The certificates of one process.
pub struct Tls {
    /// The TLS mode: `Optional` or `Required`.
    pub mode: TlsMode,
    dir: PathBuf,
    holder: Principal,
    checks: Vec<Check>,
    current: Mutex<(Instant, Arc<Certificates>)>,
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "TLS for {} from {}", self.holder, self.dir.display())
    }
}

impl Tls {
    /// Loads the CA certificates and, if `holder` is a node or a user, its certificate and key.
    ///
    /// # Errors
    /// [`TlsError`] names the file.
    pub fn load(dir: &Path, holder: Principal, mode: TlsMode) -> Result<Arc<Self>, TlsError> {
        Self::load_with(dir, holder, mode, &[])
    }

    /// As [`Self::load`], with checks for renewed files beside [`Certificates::check_client_auth`].
    ///
    /// # Errors
    /// [`TlsError`] names the file.
    pub fn load_with(
        dir: &Path,
        holder: Principal,
        mode: TlsMode,
        checks: &[Check],
    ) -> Result<Arc<Self>, TlsError> {
        let built = build(&holder, mode, read(dir, &holder)?)?;
        let current = Mutex::new((Instant::now(), Arc::new(built)));
        Ok(Arc::new(Self {
            mode,
            dir: dir.to_owned(),
            holder,
            checks: [&[Certificates::check_client_auth as Check], checks].concat(),
            current,
        }))
    }

    /// Runs a check on the certificates in use.
    ///
    /// # Errors
    /// [`TlsError`] names the holder's certificate.
    pub fn check(&self, check: Check) -> Result<(), TlsError> {
        let current = self.lock().1.clone();
        check(&current).map_err(|why| self.unfit(why))
    }

    fn unfit(&self, why: String) -> TlsError {
        let [path, _] = files_of(&self.dir, &self.holder);
        TlsError { path, why }
    }

    fn lock(&self) -> MutexGuard<'_, (Instant, Arc<Certificates>)> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reloads the certificate and key files. Returns `true` if they have changed.
    ///
    /// # Errors
    /// [`TlsError`]; the earlier certificates stay in use.
    pub fn reload(&self) -> Result<bool, TlsError> {
        self.lock().0 = Instant::now();
        let files = read(&self.dir, &self.holder)?;
        if files == self.lock().1.files {
            return Ok(false);
        }
        let built = build(&self.holder, self.mode, files)?;
        for &check in &self.checks {
            if let Err(why) = check(&built)
                && self.check(check).is_ok()
            {
                return Err(self.unfit(why));
            }
        }
        self.lock().1 = Arc::new(built);
        Ok(true)
    }

    /// The certificates for a new connection.
    pub fn current(&self) -> Arc<Certificates> {
        let stale = self.lock().0.elapsed() > FRESH;
        if stale && let Err(error) = self.reload() {
            tracing::warn!(
                %error,
                "failed to reload the certificates; the earlier ones stay in use"
            );
        }
        self.lock().1.clone()
    }
}

fn read(dir: &Path, holder: &Principal) -> Result<Vec<File>, TlsError> {
    let own = files_of(dir, holder)
        .into_iter()
        .filter(|_| *holder != Principal::Nobody);
    [dir.join(CA_FILE)]
        .into_iter()
        .chain(own)
        .map(|path| File::read(&path))
        .collect()
}

/// Loads a private key from a file, for signing.
///
/// # Errors
/// [`TlsError`] names the supported key types.
pub fn signing_key(file: &File) -> Result<Arc<dyn SigningKey>, TlsError> {
    let provider = provider().map_err(|why| file.error(why))?;
    let key = provider.key_provider.load_private_key(file.key()?);
    let key = key.ok().filter(|key| is_portable_key(&**key));
    key.ok_or_else(|| {
        file.error("the key is not RSA of 2048 to 4096 bits, ECDSA on P-256 or P-384, or Ed25519")
    })
}

/// Loads a node's or user's certificate chain and key. Fails if peers would certainly reject them.
fn identity(
    who: &Principal,
    mode: TlsMode,
    [crt, key]: [&File; 2],
    authorities: &[CertificateDer<'_>],
) -> Result<CertifiedKey, TlsError> {
    let mut chain = crt.certificates()?;
    move_leaf_to_front(&mut chain, who).map_err(|why| crt.error(why))?;

    let verified = |side| verify(&chain[0], &chain[1..], authorities, side, UnixTime::now());
    let rejection = match who {
        Principal::Node(_) => verified(Side::Server).err(),
        // With optional TLS the nodes may use clear text, so the user's certificate is not checked.
        _ if mode == TlsMode::Optional => None,
        // The nodes may trust authorities that a user's ca.crt lacks.
        _ => verified(Side::Client)
            .err()
            .filter(CertificateRejection::applies_to_all_peers),
    };
    if let Some(rejection) = rejection {
        return Err(crt.error(rejection));
    }

    let identity = CertifiedKey::new(chain, signing_key(key)?);
    // The two are compared byte for byte, so another encoding of the same key differs too.
    identity.keys_match().map_err(|_| {
        key.error(
            "the key does not belong to the certificate, or that has it in an unsupported form: \
             compressed, or without the curve's name",
        )
    })?;
    Ok(identity)
}

/// Builds the client's TLS configuration, and for a node the server's too. `files` has the
/// authorities, and then optionally a certificate and its key.
fn build(who: &Principal, mode: TlsMode, files: Vec<File>) -> Result<Certificates, TlsError> {
    let ca = &files[0];
    let provider = Arc::new(provider().map_err(|why| ca.error(why))?);
    let versions = [&rustls::version::TLS13];

    let mut roots = RootCertStore::empty();
    let authorities = ca.certificates()?;
    for (number, authority) in (1..).zip(&authorities) {
        roots
            .add(authority.clone())
            .map_err(|error| ca.error(format!("certificate {number} is unusable: {error}")))?;
    }
    let roots = Arc::new(roots);

    let client_builder = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&versions)
        .map_err(|error| ca.error(error))?
        .with_root_certificates(roots.clone());

    let mut server = None;
    let mut chain = Vec::new();
    let mut client = if let [_, crt, key] = &files[..] {
        let identity = identity(who, mode, [crt, key], &authorities)?;
        chain.clone_from(&identity.cert);
        let identity = Arc::new(SingleCertAndKey::from(identity));

        if let Principal::Node(_) = who {
            let client_verifier =
                WebPkiClientVerifier::builder_with_provider(roots, provider.clone())
                    .allow_unauthenticated()
                    .build()
                    .map_err(|error| ca.error(error))?;
            let mut config = ServerConfig::builder_with_provider(provider)
                .with_protocol_versions(&versions)
                .map_err(|error| ca.error(error))?
                .with_client_cert_verifier(client_verifier)
                .with_cert_resolver(identity.clone());
            // Disable TLS session resumption, which would skip verifying the peer's certificate
            // again.
            config.send_tls13_tickets = 0;
            config.ignore_client_order = true;
            server = Some(Arc::new(config));
        }
        client_builder.with_client_cert_resolver(identity)
    } else {
        client_builder.with_no_client_auth()
    };

    client.resumption = Resumption::disabled();
    Ok(Certificates {
        client: Arc::new(client),
        server,
        chain,
        authorities,
        files,
    })
}
