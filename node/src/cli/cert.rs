//! `narad cert`: a cluster's authority, and certificates for its nodes and users.

use super::args::GlobalArgs;
use super::error::{CliError, CliResult};
use super::files::replace;
use super::output::{render, table};
use crate::units::parse_seconds;
use narad_core::access::Principal;
use narad_core::ids::NodeId;
use narad_wire::credentials::read_text;
use narad_wire::tls::rustls::pki_types::{CertificateDer, pem::PemObject};
use narad_wire::tls::{self, CA_FILE, NODE_NAME};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType,
};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const CA_KEY_FILE: &str = "ca.key";
/// Certificates begin this long ago, for machines whose clocks are behind.
const BACKDATED: Duration = Duration::from_secs(24 * 3_600);
/// A hundred years; the dates of certificates end with the year 9999.
const LIFETIME_MAX: Duration = Duration::from_secs(36_500 * 24 * 3_600);

/// `narad cert`.
#[derive(Debug, clap::Subcommand)]
pub enum CertCommand {
    /// Make the cluster's authority: ca.crt for everybody, ca.key for you alone
    Ca {
        /// Replace ca.key, and put the new authority before the old ones in ca.crt
        #[arg(long)]
        rotate: bool,
        /// How long it is valid
        #[arg(long, default_value = "3650d", value_name = "TIME", value_parser = parse_seconds)]
        lifetime: Duration,
    },
    /// Make node.ID.crt and node.ID.key for each node
    Node {
        /// Which
        #[command(flatten)]
        leaves: LeafArgs,
        /// Names and addresses for curl and browsers, beside localhost
        #[arg(long, value_name = "HOST,…", value_delimiter = ',')]
        host: Vec<String>,
    },
    /// Make user.NAME.crt and user.NAME.key, with which a client logs in as that user
    #[command(visible_alias = "client")]
    User(LeafArgs),
    /// List the certificates and when they expire
    List,
}

/// Certificates to sign.
#[derive(Debug, clap::Args)]
pub struct LeafArgs {
    /// Node ids, or names of users
    #[arg(required = true, value_name = "NAME", value_parser = |text: &str| NodeId::parse(text).map_err(|error| error.to_string()))]
    names: Vec<NodeId>,
    /// Replace the files if they exist
    #[arg(long)]
    renew: bool,
    /// How long they are valid
    #[arg(long, default_value = "825d", value_name = "TIME", value_parser = parse_seconds)]
    lifetime: Duration,
}

impl From<rcgen::Error> for CliError {
    fn from(error: rcgen::Error) -> Self {
        Self::new(
            "certificate",
            format!("cannot make the certificate: {error}"),
            "check the names, ca.crt and ca.key",
        )
    }
}

pub(super) fn run(command: CertCommand, global: &GlobalArgs) -> CliResult {
    let dir = global
        .login
        .certs_dir
        .as_deref()
        .unwrap_or(Path::new("certs"));
    let files = match command {
        CertCommand::Ca { rotate, lifetime } => vec![authority(dir, rotate, lifetime)?],
        CertCommand::Node { leaves, host } => {
            let mut hosts = crate::typed::list(&host);
            if let Some(wrong) = hosts
                .iter()
                .find(|host| !crate::typed::is_host(host.trim_start_matches("*.")))
            {
                return Err(CliError::usage(
                    format!("{wrong:?} is no host"),
                    "name it without scheme and port",
                ));
            }
            hosts.extend([NODE_NAME, "localhost", "127.0.0.1", "::1"].map(String::from));
            sign(dir, &leaves, &hosts, Principal::Node)?
        }
        CertCommand::User(leaves) => sign(dir, &leaves, &[], |name| Principal::User {
            name: name.0,
            secret: None,
        })?,
        CertCommand::List => {
            let entries = dir
                .read_dir()
                .map_err(|error| CliError::file(dir, &error))?;
            let mut files: Vec<_> = entries
                .flatten()
                .map(|entry| entry.path())
                .filter(|path| path.extension().is_some_and(|end| end == "crt"))
                .collect();
            files.sort();
            files
        }
    };
    show(&files, global.json)
}

fn params(name: String, hosts: &[String], lifetime: Duration) -> CliResult<CertificateParams> {
    if lifetime > LIFETIME_MAX {
        return Err(CliError::usage(
            "--lifetime is too long",
            "36500d is the most",
        ));
    }
    let mut params = CertificateParams::new(
        hosts
            .iter()
            .map(|host| host.trim_matches(['[', ']']).to_owned())
            .collect::<Vec<_>>(),
    )?;
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = (SystemTime::now() - BACKDATED).into();
    params.not_after = (SystemTime::now() + lifetime).into();
    Ok(params)
}

fn keep(files: &[PathBuf], flag: &str) -> CliResult {
    match files.iter().find(|path| path.exists()) {
        Some(path) => Err(CliError::new(
            "exists",
            format!("{} exists; nothing was changed", path.display()),
            format!("say {flag} to replace it"),
        )),
        None => Ok(()),
    }
}

fn authority(dir: &Path, rotate: bool, lifetime: Duration) -> CliResult<PathBuf> {
    let files = [CA_FILE, CA_KEY_FILE].map(|name| dir.join(name));
    let older = if rotate {
        read_text(&files[0])?
    } else {
        keep(&files, "--rotate")?;
        String::new()
    };
    let mut params = params(
        format!("Narad CA {:08x}", rand::random::<u32>()),
        &[],
        lifetime,
    )?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let key = KeyPair::generate()?;
    let [crt, key_file] = files;
    replace(&key_file, &key.serialize_pem(), 0o600)?;
    replace(&crt, &(params.self_signed(&key)?.pem() + &older), 0o644)?;
    Ok(crt)
}

fn issuer(dir: &Path) -> CliResult<Issuer<'static, KeyPair>> {
    let wrong = |why: String| {
        CliError::new(
            "file",
            why,
            "run this where narad cert ca has made ca.crt and ca.key",
        )
    };
    let read = |name| read_text(&dir.join(name)).map_err(|error| wrong(error.to_string()));
    let key = KeyPair::from_pem(&read(CA_KEY_FILE)?)
        .map_err(|_| wrong("ca.key is no unencrypted PKCS #8 key".into()))?;
    let fits = |der: &CertificateDer<'_>| {
        x509_parser::parse_x509_certificate(der)
            .is_ok_and(|(_, ca)| *ca.public_key().subject_public_key.data == *key.public_key_raw())
    };
    let ca = CertificateDer::pem_slice_iter(read(CA_FILE)?.as_bytes())
        .flatten()
        .find(fits)
        .ok_or_else(|| wrong("ca.key belongs to no certificate in ca.crt".into()))?;
    Ok(Issuer::from_ca_cert_der(&ca, key)?)
}

fn sign(
    dir: &Path,
    leaves: &LeafArgs,
    hosts: &[String],
    holder: fn(NodeId) -> Principal,
) -> CliResult<Vec<PathBuf>> {
    let issuer = issuer(dir)?;
    let holders = leaves.names.iter().cloned().map(holder);
    if !leaves.renew {
        holders
            .clone()
            .try_for_each(|holder| keep(&tls::files_of(dir, &holder), "--renew"))?;
    }
    holders
        .map(|holder| {
            let mut params = params(holder.to_string(), hosts, leaves.lifetime)?;
            params
                .subject_alt_names
                .push(SanType::URI(tls::uri(&holder).try_into()?));
            params.use_authority_key_identifier_extension = true;
            params.is_ca = IsCa::ExplicitNoCa;
            params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
            if let Principal::Node(_) = holder {
                params
                    .extended_key_usages
                    .push(ExtendedKeyUsagePurpose::ServerAuth);
            }
            let (key, [crt, key_file]) = (KeyPair::generate()?, tls::files_of(dir, &holder));
            let signed = params.signed_by(&key, &issuer)?;
            replace(&key_file, &key.serialize_pem(), 0o600)?;
            replace(&crt, &signed.pem(), 0o644)?;
            Ok(crt)
        })
        .collect()
}

fn show(files: &[PathBuf], as_json: bool) -> CliResult {
    let (mut rows, mut all) = (table(&["file", "for", "expires"]), Vec::new());
    for path in files {
        for der in CertificateDer::pem_slice_iter(read_text(path)?.as_bytes()).flatten() {
            let holder = match tls::holder(&der) {
                Principal::Nobody if path.ends_with(CA_FILE) => "authority".into(),
                holder => holder.to_string(),
            };
            let seconds = crate::security::expires_at(&der)
                .and_then(|at| at.try_into().ok())
                .unwrap_or(0);
            let (file, expires) = (
                path.display().to_string(),
                humantime::format_rfc3339_seconds(
                    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds),
                )
                .to_string(),
            );
            all.push(serde_json::json!({ "file": file, "for": holder, "expires": expires }));
            rows.add_row([file, holder, expires]);
        }
    }
    super::output::answer(
        as_json,
        &serde_json::json!({ "certificates": all }),
        render(&rows),
    )
}
