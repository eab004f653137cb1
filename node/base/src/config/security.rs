//! The settings for TLS and access.

use super::ServeArgs;
use super::args::AccessControlMode;
use super::problems::ConfigProblemCollector;
use narad_wire::tls::TlsMode;
use std::path::PathBuf;

/// A node's TLS and access control settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecuritySettings {
    /// Where the certificates are; `None` while TLS is off.
    pub certs_dir: Option<PathBuf>,
    /// The TLS mode, which applies to all of the node's ports.
    pub tls: TlsMode,
    /// Whether requests need an authenticated user with a matching permission.
    pub access: AccessControlMode,
    /// Whether partition copies between nodes are encrypted.
    pub bulk_tls: bool,
    /// A topic is shown only to those with a grant on it.
    pub private_topics: bool,
    /// Whether the node refuses other accounts, and browsers that call it by a foreign name. It
    /// does unless it requires logins or is `insecure`.
    pub is_private: bool,
    /// Every `HOST[:PORT]` in the node's settings, as it is written there.
    pub named_hosts: Vec<String>,
}

impl SecuritySettings {
    pub(super) fn from_args(args: &ServeArgs, problems: &mut ConfigProblemCollector) -> Self {
        let tls = args.tls.unwrap_or(if args.certs_dir.is_some() {
            TlsMode::Required
        } else {
            TlsMode::Off
        });
        let has_tls = tls != TlsMode::Off;
        let access = args.access.unwrap_or(if has_tls {
            AccessControlMode::Required
        } else {
            AccessControlMode::Off
        });

        problems.add_unless(!has_tls || args.certs_dir.is_some(), "--certs-dir", || {
            "is missing, and TLS needs it; narad cert makes the files".into()
        });
        problems.add_unless(
            has_tls || access == AccessControlMode::Off,
            "--access",
            || "needs TLS, because nodes log in to each other by certificate".into(),
        );
        // The default access mode would lock out the nodes that have no certificate yet.
        problems.add_unless(
            tls != TlsMode::Optional || args.access.is_some(),
            "--access",
            || "must be named beside --tls optional: off, log or required".into(),
        );

        let private_topics = args.private_topics.unwrap_or(false);
        problems.add_unless(
            !private_topics || access == AccessControlMode::Required,
            "--private-topics",
            || "needs --access required, or callers without a login would see everything".into(),
        );

        let certs_dir = args.certs_dir.clone().filter(|_| has_tls).and_then(|dir| {
            narad_text::user_input::expand_tilde(dir)
                .map_err(|why| problems.add("--certs-dir", why))
                .ok()
        });
        Self {
            certs_dir,
            tls,
            access,
            bulk_tls: args.bulk_tls.unwrap_or(true),
            private_topics,
            is_private: access != AccessControlMode::Required && args.insecure != Some(true),
            named_hosts: named_hosts(args),
        }
    }

    pub(super) fn requires_tls_and_login(&self) -> bool {
        self.tls == TlsMode::Required && self.access == AccessControlMode::Required
    }
}

fn named_hosts(args: &ServeArgs) -> Vec<String> {
    let own = [
        &args.listen,
        &args.bulk,
        &args.http,
        &args.advertise,
        &args.advertise_bulk,
    ];
    let mut hosts: Vec<String> = own.into_iter().flatten().cloned().collect();

    for members in [&args.peers, &args.join].into_iter().flatten() {
        for member in narad_text::user_input::split_list(members) {
            // A founder is written as `ID=HOST:PORT`.
            hosts.extend(member.rsplit('=').next().map(String::from));
        }
    }
    hosts
}
