//! Chooses the hosts of a node's certificate. A renewal never drops one silently, since Narad's own
//! clients would go on while every HTTP client refuses the node.

use super::issuer::LOOPBACK;
use narad_text::certificates::parse_der_certificate;
use narad_wire::tls::{File, NODE_NAME};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use x509_parser::extensions::GeneralName;

/// The hosts for the certificate that goes to `file`: the `named_hosts`, or else those that
/// the file has.
pub(super) fn choose(
    file: &Path,
    named_hosts: &[String],
    is_renewal: bool,
    notes: &mut BTreeSet<String>,
) -> Vec<String> {
    let file_name = file.display();
    let old_hosts = read_hosts(file);
    if old_hosts.is_none() && named_hosts.is_empty() && is_renewal {
        notes.insert(format!(
            "the old {file_name} could not be read, so no hosts are kept; renew it again with --host"
        ));
    }

    let old_hosts = old_hosts.unwrap_or_default();
    let mut hosts = match named_hosts {
        [] => old_hosts.clone(),
        _ => named_hosts.to_vec(),
    };

    let dropped_hosts: Vec<&str> = old_hosts
        .iter()
        .map(String::as_str)
        .filter(|old| !hosts.iter().any(|new| is_same_host(old, new)))
        .collect();
    if !dropped_hosts.is_empty() {
        notes.insert(format!(
            "{file_name} is no longer valid for {}; to keep a host, name it in --host",
            dropped_hosts.join(", ")
        ));
    }

    hosts.push(NODE_NAME.into());
    hosts
}

/// Those of the `named_hosts` that the certificate in `file` is not valid for.
pub(super) fn lacking<'a>(file: &Path, named_hosts: &'a [String]) -> Vec<&'a str> {
    let mut valid_hosts = read_hosts(file).unwrap_or_default();
    valid_hosts.extend(LOOPBACK[0].iter().map(|host| (*host).to_owned()));

    let named = named_hosts.iter().map(String::as_str);
    named
        .filter(|host| !valid_hosts.iter().any(|valid| is_same_host(valid, host)))
        .collect()
}

fn is_same_host(host: &str, other: &str) -> bool {
    let address = |host: &str| host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    host.eq_ignore_ascii_case(other) || (address(host).is_some() && address(host) == address(other))
}

/// The hosts of a file's first certificate, without those that every node gets anyway.
fn read_hosts(file: &Path) -> Option<Vec<String>> {
    let chain = File::read(file).ok()?.certificates().ok()?;
    let leaf = parse_der_certificate(chain.first()?)?;
    let extension = leaf.subject_alternative_name().ok()?;

    let names = extension.iter().flat_map(|all| &all.value.general_names);
    let hosts = names
        .filter_map(as_host)
        .filter(|host| host != NODE_NAME && !LOOPBACK[0].contains(&host.as_str()));
    Some(hosts.collect())
}

fn as_host(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => <[u8; 4]>::try_from(bytes)
            .map(IpAddr::from)
            .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
            .ok()
            .map(|address| address.to_string()),
        _ => None,
    }
}
