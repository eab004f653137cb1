//! Reads the addresses of nodes as people write them, for the command line and the client alike.

use std::net::IpAddr;

/// Splits a list at commas or white space, except white space around `=`.
pub fn split_list(items: &[String]) -> Vec<String> {
    let all = items.join(",");
    let all = all.split('=').map(str::trim).collect::<Vec<_>>().join("=");
    let items = all.split(|c: char| c == ',' || c.is_whitespace());
    items
        .filter(|item| !item.is_empty())
        .map(str::to_owned)
        .collect()
}

/// Splits `HOST:PORT`.
pub fn split_host_and_port(text: &str) -> Result<(&str, u16), String> {
    if let Some((scheme, _)) = text.split_once("://") {
        return Err(format!(
            "{text:?} is a URL: write HOST:PORT without {}://; URLs are only for the HTTP port",
            scheme.escape_debug()
        ));
    }
    match text
        .rsplit_once(':')
        .map(|(host, port)| (host, port.parse()))
    {
        Some((host, Ok(port @ 1..))) if is_valid_host(host) => Ok((host, port)),
        _ => Err(format!(
            "{text:?} is not HOST:PORT with a port of 1 to 65535"
        )),
    }
}

/// Whether the text is an IP address or a plausible host name.
pub fn is_valid_host(host: &str) -> bool {
    let in_name = |c: char| c.is_alphanumeric() || matches!(c, '.' | '-' | '_');
    parse_ip(host).is_some() || (!host.is_empty() && host.chars().all(in_name))
}

/// The IP address that a host is written as, with or without brackets and zone.
pub fn parse_ip(host: &str) -> Option<IpAddr> {
    let bare = host
        .strip_prefix('[')
        .map_or(Some(host), |rest| rest.strip_suffix(']'))?;
    bare.split('%').next()?.parse().ok()
}
