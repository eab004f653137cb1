//! `narad cert`: a cluster's authority, and certificates for its nodes and users.

mod existing;
mod hosts;
mod issuer;
mod lifetimes;

use crate::contexts::GlobalArgs;
use crate::error::{CliError, CliResult};
use crate::files::{cannot_write_error, replace_atomically};
use crate::terminal::output::{ProgressDisplay, render_table, table_with_headers};
use issuer::CertificateIssuer;
use lifetimes::{BACKDATED, CA_LIFETIME, LEAF_LIFETIME, LIFETIME_MAX};
use narad_core::access::Principal;
use narad_core::ids::NodeId;
use narad_text::certificates;
use narad_text::units::parse_seconds;
use narad_wire::tls::{self, CA_FILE, File};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair, KeyUsagePurpose};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const CA_KEY_FILE: &str = "ca.key";
/// How the common name of an authority begins.
const CA_NAME: &str = "Narad CA";

/// `narad cert`.
#[derive(Debug, clap::Subcommand)]
pub enum CertCommand {
    /// Make the cluster's authority: ca.crt for everybody, ca.key for you alone
    Ca {
        /// Make a new ca.key, keep the old one beside it, and put the new authority before the old
        /// ones in ca.crt
        #[arg(long)]
        rotate: bool,
        /// Succeed if ca.crt exists, and leave it as it is
        #[arg(long, conflicts_with = "rotate")]
        if_not_exists: bool,
        /// How long it is valid. Default: 3650d, or with --rotate as long as the old one was
        #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
        lifetime: Option<Duration>,
    },
    /// Make node.ID.crt and node.ID.key for each node
    Node {
        /// The certificates to sign
        #[command(flatten)]
        leaves: LeafArgs,
        /// Names and addresses for curl and browsers, beside localhost. Default with --renew: the
        /// old certificate's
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
    /// Leave certificates that exist as they are, and make only the others
    #[arg(long, conflicts_with = "renew")]
    if_not_exists: bool,
    /// How long they are valid. Default: 825d, or with --renew as long as the old ones were
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    lifetime: Option<Duration>,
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

pub(super) fn run_cert_command(command: CertCommand, global: &GlobalArgs) -> CliResult {
    let dir = global
        .login
        .certs_dir
        .as_deref()
        .unwrap_or(Path::new("certs"));
    let note = |text: &str| ProgressDisplay::new(global.json).print_notice(text);

    // A leaf's file has its intermediates too, which only `list` shows.
    let certificates_per_file = match command {
        CertCommand::Node { .. } | CertCommand::User(_) => 1,
        CertCommand::Ca { .. } | CertCommand::List => usize::MAX,
    };
    let files = match command {
        CertCommand::Ca {
            if_not_exists: true,
            ..
        } if dir.join(CA_FILE).exists() => {
            existing::keep(&dir.join(CA_FILE), &[], note)?;
            vec![dir.join(CA_FILE)]
        }
        CertCommand::Ca {
            rotate, lifetime, ..
        } => vec![authority(dir, rotate, lifetime, note)?],
        CertCommand::Node { leaves, host } => {
            let hosts = narad_text::user_input::split_list(&host);
            if let Some(invalid_host) = hosts
                .iter()
                .find(|host| !narad_text::user_input::is_valid_host(host.trim_start_matches("*.")))
            {
                return Err(CliError::usage(
                    format!("{invalid_host:?} is not a valid host"),
                    "name it without scheme and port",
                ));
            }
            sign(dir, &leaves, &hosts, Principal::Node, note)?
        }
        CertCommand::User(leaves) => {
            let user = |name: NodeId| Principal::User {
                name: name.0,
                secret: None,
            };
            sign(dir, &leaves, &[], user, note)?
        }
        CertCommand::List => {
            let entries = dir
                .read_dir()
                .map_err(|error| CliError::file_access(dir, &error))?;
            let mut files: Vec<_> = entries
                .flatten()
                .map(|entry| entry.path())
                .filter(|path| path.extension().is_some_and(|extension| extension == "crt"))
                .collect();
            files.sort();
            files
        }
    };

    show(&files, certificates_per_file, global.json)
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

    let now = SystemTime::now();
    params.not_before = (now - BACKDATED).into();
    params.not_after = (now + lifetime).into();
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

/// Makes a certificate authority, and returns the path of its certificate. With `rotate`, the
/// earlier certificates stay in that file, behind the new one.
fn authority(
    dir: &Path,
    rotate: bool,
    lifetime: Option<Duration>,
    note: impl Fn(&str),
) -> CliResult<PathBuf> {
    let files = [CA_FILE, CA_KEY_FILE].map(|name| dir.join(name));
    let earlier_certificates = if rotate {
        as_pem(&files[0])?
    } else {
        keep(&files, "--rotate")?;
        String::new()
    };

    let lifetime =
        lifetime.unwrap_or_else(|| lifetimes::keep(&files[0], CA_NAME, CA_LIFETIME, &note));
    let mut params = params(
        format!("{CA_NAME} {:08x}", rand::random::<u32>()),
        &[],
        lifetime,
    )?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let key = KeyPair::generate()?;

    let [certificate_file, key_file] = files;
    if key_file.exists() {
        let kept_path = set_aside(&key_file)?;
        note(&format!(
            "the earlier key is kept as {}; delete it when its authority is needed no more",
            kept_path.display()
        ));
    }

    replace_atomically(&key_file, &key.serialize_pem(), 0o600)?;
    let certificates = params.self_signed(&key)?.pem() + &earlier_certificates;
    replace_atomically(&certificate_file, &certificates, 0o644)?;
    Ok(certificate_file)
}

/// Renames a key to the first free name of `ca.key.1`, `ca.key.2` and so on. It may be a company's
/// only copy.
fn set_aside(key_file: &Path) -> CliResult<PathBuf> {
    let kept = (1..u64::MAX)
        .map(|number| key_file.with_added_extension(number.to_string()))
        .find(|path| path.symlink_metadata().is_err())
        .expect("a directory has fewer files");
    std::fs::rename(key_file, &kept).map_err(|error| cannot_write_error(&kept, &error))?;
    Ok(kept)
}

/// The certificates of a file in PEM format, with the comments that it has.
fn as_pem(path: &Path) -> CliResult<String> {
    let file = File::read(path)?;
    match file.pem() {
        Some(text) => Ok(text),
        None => Ok(issuer::encode_certificates_as_pem(&file.certificates()?)),
    }
}

/// Makes a key and a certificate for each name, and returns the certificates' files. Nothing is
/// written unless every certificate could be made.
fn sign(
    dir: &Path,
    leaves: &LeafArgs,
    hosts: &[String],
    holder: fn(NodeId) -> Principal,
    note: impl Fn(&str),
) -> CliResult<Vec<PathBuf>> {
    let holders = Vec::from_iter(leaves.names.iter().cloned().map(holder));
    let certificate_files = Vec::from_iter(holders.iter().map(|holder| {
        let [certificate_file, _] = tls::files_of(dir, holder);
        certificate_file
    }));

    let mut new_holders = Vec::new();
    for holder in holders {
        let files = tls::files_of(dir, &holder);
        if leaves.if_not_exists && files.iter().all(|file| file.exists()) {
            existing::keep(&files[0], hosts, &note)?;
        } else {
            new_holders.push(holder);
        }
    }
    // The authority's key may be locked away by now.
    if new_holders.is_empty() {
        return Ok(certificate_files);
    }

    let issuer = CertificateIssuer::load(dir)?;
    let mut certificates = Vec::new();
    let mut notes = BTreeSet::new();
    for holder in new_holders {
        let files = tls::files_of(dir, &holder);
        if !leaves.renew {
            keep(&files, "--renew")?;
        } else if !files[0].exists() {
            notes.insert(format!(
                "there was no {} to renew, so it is new; if that is not meant, check the name",
                files[0].display()
            ));
        }

        let hosts = match holder {
            Principal::Node(_) => hosts::choose(&files[0], hosts, leaves.renew, &mut notes),
            _ => Vec::new(),
        };
        let lifetime = leaves.lifetime.unwrap_or_else(|| {
            lifetimes::keep(&files[0], &holder.to_string(), LEAF_LIFETIME, &note)
        });

        let mut certificate = issuer.issue(&holder, &hosts, lifetime)?;
        notes.extend(certificate.notes.drain(..));
        certificates.push((files, certificate));
    }
    notes.iter().for_each(|text| note(text));

    for ([certificate_file, key_file], certificate) in certificates {
        replace_atomically(&key_file, &certificate.key_pem, 0o600)?;
        replace_atomically(&certificate_file, &certificate.chain_pem, 0o644)?;
    }
    Ok(certificate_files)
}

/// Shows up to `certificates_per_file` certificates of each file.
fn show(files: &[PathBuf], certificates_per_file: usize, as_json: bool) -> CliResult {
    let mut rows = table_with_headers(&["file", "for", "expires"]);
    let mut json_rows = Vec::new();
    for path in files {
        let certificates = File::read(path)?.certificates().unwrap_or_else(|error| {
            ProgressDisplay::new(as_json).print_notice(&error.to_string());
            Vec::new()
        });
        for der in certificates.iter().take(certificates_per_file) {
            let parsed = certificates::parse_der_certificate(der);
            let is_ca = path.ends_with(CA_FILE)
                || parsed
                    .as_ref()
                    .is_some_and(|certificate| certificate.is_ca());
            let holder = match tls::holder(der) {
                Principal::Nobody if is_ca => "authority".into(),
                holder => holder.to_string(),
            };
            let expires = certificates::format_rfc3339(
                parsed
                    .as_ref()
                    .map_or(0, certificates::certificate_expiry_s),
            );

            let file = path.display().to_string();
            json_rows.push(serde_json::json!({ "file": file, "for": holder, "expires": expires }));
            rows.add_row([file, holder, expires]);
        }
    }

    crate::terminal::output::print_result(
        as_json,
        &serde_json::json!({ "certificates": json_rows }),
        render_table(&rows),
    )
}
