//! The TLS and login state that a node's executors share.

pub(crate) mod account_refusals;
pub mod accounts;
pub mod audit;
mod expiry;
pub mod secrets;
mod verified;

use crate::config::{BootstrapMode, Config, ConfigErrors, ConfigProblem};
use expiry::UnloggedExpiries;
use narad_core::access::Principal;
use narad_text::certificates::CertificateChain;
use narad_wire::bulk::BulkTls;
use narad_wire::tls::{Certificates, Side, Tls, TlsError};
use prometheus_client::metrics::gauge::Gauge;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How often the certificates are read again.
const RELOAD: Duration = Duration::from_secs(1);

/// The node's TLS configuration and password hasher, shared by all executors.
pub struct TlsAndLoginState {
    pub tls: Option<Arc<Tls>>,
    pub bulk: Option<BulkTls>,
    pub passwords: secrets::PasswordHashThread,
}

impl TlsAndLoginState {
    /// Reads and checks the node's certificates.
    pub fn load(config: &Config) -> Result<Self, ConfigErrors> {
        let settings = &config.security;
        let tls = settings.certs_dir.as_ref().map(|dir| load_tls(dir, config));
        let tls = tls.transpose().map_err(|error| {
            ConfigErrors(vec![ConfigProblem {
                flag: "--certs-dir",
                message: format!("{error}; see narad cert --help"),
                may_pass: false,
            }])
        })?;
        if tls.is_some() && !settings.bulk_tls {
            tracing::warn!(
                "bulk_tls is false: anyone on the bulk network can read and alter the records of moving partitions"
            );
        }
        Ok(Self {
            bulk: tls.clone().map(|tls| BulkTls {
                tls,
                encrypts: settings.bulk_tls,
            }),
            tls,
            passwords: secrets::PasswordHashThread::default(),
        })
    }

    /// Reloads the certificate files when they change and logs when they expire, for the life of
    /// the process.
    pub fn watch_certificates(&self, expiry: Gauge) -> std::io::Result<()> {
        let Some(tls) = self.tls.clone() else {
            return Ok(());
        };

        let mut logged_error = None;
        let mut exported_certificates = None;
        let mut unlogged = UnloggedExpiries::default();
        let watch_files = move || loop {
            let current = tls.current();
            if !exported_certificates
                .as_ref()
                .is_some_and(|old| Arc::ptr_eq(old, &current))
            {
                let chain_s =
                    CertificateChain::build_from_leaf(&current.chain, &current.authorities)
                        .expires_at();
                // Without its authorities, the chain is the node's own certificate.
                let own_s = CertificateChain::build_from_leaf(&current.chain, &[]).expires_at();
                expiry.set(chain_s);
                unlogged = UnloggedExpiries::new(own_s, chain_s);
                exported_certificates = Some(current);
            }

            let now_s = (narad_text::wall_clock::wall_ms().0 / 1_000).cast_signed();
            if let Some(message) = unlogged.take_due(now_s) {
                tracing::error!("{message}");
            }

            std::thread::sleep(RELOAD);
            let outcome = tls.reload();
            match &outcome {
                Ok(true) => {
                    tracing::info!("new certificates are in use");
                    warn_of_other_clients(&tls);
                }
                // The same error is logged only once in a row.
                Err(error) if logged_error.as_ref() != Some(error) => {
                    tracing::warn!(
                        %error,
                        "failed to reload the certificates; the earlier ones stay in use"
                    )
                }
                _ => {}
            }
            logged_error = outcome.err();
        };

        std::thread::Builder::new()
            .name("certificates".into())
            .spawn(watch_files)
            .map(drop)
    }
}

fn load_tls(dir: &Path, config: &Config) -> Result<Arc<Tls>, TlsError> {
    let holder = Principal::Node(config.node_id.clone());
    let tls = Tls::load_with(dir, holder, config.security.tls, &[suits_other_clients])?;
    let has_peers = match &config.start {
        BootstrapMode::Found(founders) => founders.len() > 1,
        BootstrapMode::Join(_) => true,
        BootstrapMode::Restart => false,
    };
    match tls.check(Certificates::check_client_auth) {
        Err(error) if has_peers => return Err(error),
        Err(error) => tracing::warn!(
            %error,
            "the certificate failed the check for connections to other nodes; this node can only \
             run alone"
        ),
        Ok(()) => {}
    }
    warn_of_other_clients(&tls);
    Ok(tls)
}

fn warn_of_other_clients(tls: &Tls) {
    if let Err(error) = tls.check(suits_other_clients) {
        tracing::warn!(
            %error,
            "clients on OpenSSL or Go, such as Python and curl, will fail to verify this node's \
             certificate"
        );
    }
}

fn suits_other_clients(certificates: &Certificates) -> Result<(), String> {
    let chain = CertificateChain::build_from_leaf(&certificates.chain, &certificates.authorities);
    chain.check_dates_and_usages(Side::Server)
}
