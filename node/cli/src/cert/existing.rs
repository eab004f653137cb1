//! Checks a certificate that `--if-not-exists` keeps, so that a playbook does not report success
//! for a file that no node could use.

use super::hosts;
use crate::error::{CliError, CliResult};
use narad_text::certificates::{certificate_expiry_s, parse_der_certificate};
use narad_wire::tls::File;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

/// Says that `file` is kept, and warns if it has expired or lacks one of the `named_hosts`.
pub(super) fn keep(file: &Path, named_hosts: &[String], note: impl Fn(&str)) -> CliResult {
    let file_name = file.display();
    let chain = File::read(file)?.certificates()?;
    let Some(certificate) = chain.first().and_then(|der| parse_der_certificate(der)) else {
        let message = format!("{file_name} exists, but holds no certificate that can be read");
        return Err(CliError::new(
            "certificate",
            message,
            "restore or delete it",
        ));
    };
    note(&format!("{file_name} exists, and is left as it is"));

    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let expiry_s = u64::try_from(certificate_expiry_s(&certificate)).unwrap_or(0);
    if expiry_s < now.unwrap_or_default().as_secs() {
        note(&format!("warning: {file_name} has expired"));
    }

    let lacking_hosts = hosts::lacking(file, named_hosts);
    if !lacking_hosts.is_empty() {
        note(&format!(
            "warning: {file_name} is not valid for {}; --renew changes that",
            lacking_hosts.join(", ")
        ));
    }
    Ok(())
}
