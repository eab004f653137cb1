//! How a client proves who it is: a certificate, a password or a token.
//!
//! Secrets come from files or the environment. They are sent in clear text only if TLS is
//! explicitly switched off.

use crate::tls::{Certificates, Tls, TlsError, TlsMode, files_of, read_credential_file};
use narad_core::access::Principal;
use narad_core::ids::NodeId;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use narad_core::access::Secret;

/// A client's TLS certificates and login. The default is clear text without a login.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    /// The trusted certificate authority, and optionally a client certificate.
    pub tls: Option<Arc<Tls>>,
    /// A user and a password, or an empty user and a token.
    pub login: Option<(String, Secret)>,
}

/// The settings from which a client loads its credentials: certificate directory, user and secret
/// files.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Sources {
    /// The directory with `ca.crt`.
    pub certs_dir: Option<PathBuf>,
    /// The TLS mode. The default is `required` with a certificate directory, else `off`.
    pub tls: Option<TlsMode>,
    /// The user to log in as: with a password if there is one, else with the certificate
    /// `user.NAME.crt`.
    pub user: Option<String>,
    /// The id of a node whose certificate the client uses to authenticate.
    pub as_node: Option<String>,
    /// The file with the password; without it, `NARAD_PASSWORD` is read.
    pub password_file: Option<PathBuf>,
    /// The file with the token; without it, `NARAD_TOKEN` is read.
    pub token_file: Option<PathBuf>,
}

/// Why credentials could not be loaded.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CredentialsError {
    /// A certificate, key or secret file is unreadable or invalid.
    #[error(transparent)]
    File(#[from] TlsError),
    /// A user name was given, but neither a password nor a certificate for it.
    #[error("no certificate and no password for user {0}; name --password-file or NARAD_PASSWORD")]
    NoSecret(String),
    /// The settings contradict each other.
    #[error("{0}")]
    Settings(&'static str),
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name)
        .ok()
        .filter(|value| !value.trim().is_empty())
}

/// Reads a small UTF-8 file and strips its byte order mark.
///
/// # Errors
/// [`TlsError`] names the file and never quotes it.
pub fn read_text(path: &Path) -> Result<String, TlsError> {
    let bytes = read_credential_file(path)?;
    let text = crate::text::utf8(&bytes).map_err(TlsError::mapper_for_path(path))?;
    Ok(text.to_owned())
}

/// Reads a password or token from a file of exactly one line.
pub fn read_secret(path: &Path) -> Result<Secret, TlsError> {
    let text = read_text(path)?;
    let mut lines = text
        .split(['\r', '\n'])
        .filter(|line| !line.trim().is_empty());
    let line = lines.next().unwrap_or_default();
    if line.is_empty() || line.contains('\0') || lines.next().is_some() {
        return Err(TlsError::mapper_for_path(path)(
            "it must have one line of UTF-8 text",
        ));
    }
    Ok(Secret(line.into()))
}

impl Credentials {
    /// Loads credentials from `NARAD_CERTS_DIR`, `NARAD_TLS`, `NARAD_USER`, `NARAD_AS_NODE`,
    /// `NARAD_PASSWORD`, `NARAD_TOKEN`, and the last two with `_FILE`.
    pub fn from_env() -> Result<Self, CredentialsError> {
        let path = |name| variable(name).map(PathBuf::from);
        let tls = variable("NARAD_TLS")
            .map(|mode| mode.parse())
            .transpose()
            .map_err(|_| CredentialsError::Settings("NARAD_TLS is off, optional or required"))?;
        Sources {
            certs_dir: path("NARAD_CERTS_DIR"),
            tls,
            user: variable("NARAD_USER"),
            as_node: variable("NARAD_AS_NODE"),
            password_file: path("NARAD_PASSWORD_FILE"),
            token_file: path("NARAD_TOKEN_FILE"),
        }
        .load(|_| None)
    }
}

impl Sources {
    /// Loads the certificates and secrets. `ask` may prompt for the password of a user who has no
    /// other credential.
    pub fn load(
        &self,
        ask: impl FnOnce(&str) -> Option<Secret>,
    ) -> Result<Credentials, CredentialsError> {
        let dir = self
            .certs_dir
            .as_deref()
            .filter(|_| self.tls != Some(TlsMode::Off));
        let load_secret = |file: &Option<PathBuf>, name| match file {
            Some(path) => read_secret(path).map(Some),
            None => Ok(variable(name).map(Secret)),
        };
        let password = load_secret(&self.password_file, "NARAD_PASSWORD")?;
        let token = load_secret(&self.token_file, "NARAD_TOKEN")?;

        // In order of precedence: a node's certificate, a password, a token, a user's certificate,
        // a prompt.
        let (holder, login) = match (&self.as_node, self.user.clone(), password, token) {
            (Some(id), ..) => (Principal::Node(NodeId(id.clone())), None),
            (_, Some(user), Some(password), _) => (Principal::Nobody, Some((user, password))),
            (.., Some(token)) => (
                Principal::Nobody,
                Some((String::new(), Secret(token.0.trim().into()))),
            ),
            (_, Some(name), ..) => {
                let holder = Principal::User {
                    name: name.clone(),
                    secret: None,
                };
                if dir.is_some_and(|dir| files_of(dir, &holder)[0].exists()) {
                    (holder, None)
                } else {
                    let password =
                        ask(&name).ok_or_else(|| CredentialsError::NoSecret(name.clone()))?;
                    (Principal::Nobody, Some((name, password)))
                }
            }
            (_, None, Some(_), _) => {
                return Err(CredentialsError::Settings(
                    "a password needs a user; name --user",
                ));
            }
            _ => (Principal::Nobody, None),
        };

        let needs_tls = holder != Principal::Nobody
            || self
                .tls
                .map_or(login.is_some(), |mode| mode != TlsMode::Off);
        if needs_tls && dir.is_none() {
            let why = "no certificate of the authority: name --certs-dir, or allow clear text with --tls off";
            return Err(CredentialsError::Settings(why));
        }

        let tls = dir
            .map(|dir| Tls::load(dir, holder, self.tls.unwrap_or(TlsMode::Required)))
            .transpose()?;
        if let Some(tls) = &tls
            && self.as_node.is_some()
            && tls.mode == TlsMode::Required
        {
            tls.check(Certificates::check_client_auth)?;
        }
        Ok(Credentials { tls, login })
    }
}
