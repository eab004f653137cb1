//! What a node's executors share for TLS and logins.

pub(crate) mod audit;
pub(crate) mod secrets;

use crate::config::{Config, ConfigErrors, ConfigProblem};
use narad_core::access::Principal;
use narad_wire::bulk::BulkTls;
use narad_wire::tls::Tls;
use prometheus_client::metrics::gauge::Gauge;
use std::sync::Arc;
use std::time::Duration;

/// How often the certificates are read again.
const RELOAD: Duration = Duration::from_secs(1);

/// See the file.
pub struct Security {
    pub(crate) tls: Option<Arc<Tls>>,
    pub(crate) bulk: Option<BulkTls>,
    pub(crate) passwords: secrets::Passwords,
}

impl Security {
    /// Reads and checks the node's certificates.
    pub(crate) fn load(config: &Config) -> Result<Self, ConfigErrors> {
        let settings = &config.security;
        let tls = settings
            .certs_dir
            .as_ref()
            .map(|dir| Tls::load(dir, Principal::Node(config.node_id.clone()), settings.tls));
        let tls = tls.transpose().map_err(|error| {
            ConfigErrors(vec![ConfigProblem {
                flag: "--certs-dir",
                message: format!("{error}; see narad cert --help"),
            }])
        })?;
        if tls.is_some() && !settings.bulk_tls {
            tracing::warn!(
                "bulk_tls is false: whoever is on the bulk network can read and alter the records of moving partitions"
            );
        }
        Ok(Self {
            bulk: tls.clone().map(|tls| BulkTls {
                tls,
                encrypts: settings.bulk_tls,
            }),
            tls,
            passwords: secrets::Passwords::default(),
        })
    }

    /// Follows the certificate files for the life of the process.
    pub(crate) fn watch(&self, expiry: Gauge) -> std::io::Result<()> {
        let Some(tls) = self.tls.clone() else {
            return Ok(());
        };
        let mut told = None;
        let follow = move || loop {
            expiry.set(expires_at(&tls.current().chain[0]).unwrap_or(0));
            std::thread::sleep(RELOAD);
            let reloaded = tls.reload();
            match &reloaded {
                Ok(true) => tracing::info!("new certificates are in use"),
                Err(error) if told.as_ref() != Some(error) => {
                    tracing::warn!(%error, "the earlier certificates stay in use")
                }
                _ => {}
            }
            told = reloaded.err();
        };
        std::thread::Builder::new()
            .name("certificates".into())
            .spawn(follow)
            .map(drop)
    }
}

/// The end of a certificate's validity, in seconds since 1970.
pub(crate) fn expires_at(der: &[u8]) -> Option<i64> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    Some(certificate.validity().not_after.timestamp())
}
