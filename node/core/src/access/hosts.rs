//! Which requests come from a web page that has taken a node for its own site.
//!
//! In DNS rebinding, a site's owner points the site's name at 127.0.0.1 after a browser has loaded
//! one of its pages. The page and the node then have one origin, and only `Host` shows that the
//! name is not the node's.
//! Programs may name any host, since they do so behind a proxy.

use alloc::string::String;
use core::net::IpAddr;

/// Whether a browser has sent a request. `header` gives a header's value in lower case.
pub fn is_from_browser(header: impl Fn(&str) -> Option<String>) -> bool {
    let has = |name| header(name).is_some();
    if ["sec-fetch-site", "origin", "referer"].into_iter().any(has) {
        return true;
    }

    // A page can have a GET sent without those, and in some browsers with any `User-Agent`. It can
    // remove neither `Accept-Language` nor `Accept-Encoding`. The `fetch` of Node.js sends both
    // too, but with `Sec-Fetch-Mode`, which a browser sends only beside `Sec-Fetch-Site`.
    let names_browser = header("user-agent").is_some_and(|agent| agent.starts_with("mozilla/"));
    let may_be_disguised = has("accept-encoding") && !has("sec-fetch-mode");
    has("accept-language") && (names_browser || may_be_disguised)
}

/// Whether the value of `Host` is an address, `localhost`, or the host of one of these settings.
pub fn is_own_host(host_header: &str, settings: &[String]) -> bool {
    let host = host_of(host_header);
    let mut own_names = settings.iter().map(|setting| host_of(setting));

    host.parse::<IpAddr>().is_ok()
        || host.eq_ignore_ascii_case("localhost")
        || own_names.any(|name| name.eq_ignore_ascii_case(host))
}

/// The host in `HOST[:PORT]`, without brackets or a final dot.
fn host_of(authority: &str) -> &str {
    let authority = authority.trim();
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => host,
        _ => authority,
    };
    host.trim_start_matches('[').trim_end_matches([']', '.'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_localhost_and_the_names_in_the_settings_are_a_nodes_own() {
        let settings = ["Queue.example:7420".into()];
        let own = "127.0.0.1 10.0.0.1:80 [::1] [::1]:7422 LOCALHOST:1 localhost. queue.example:443";
        for host in own.split(' ') {
            assert!(is_own_host(host, &settings), "{host}");
        }

        let foreign = "a.example 127.0.0.1.a.example localhost.a.example:1 a.queue.example \
                       localhost:1,a.example:1 ";
        for host in foreign.split(' ') {
            assert!(!is_own_host(host, &settings), "{host}");
        }
    }

    #[test]
    fn a_page_cannot_pass_for_a_program() {
        let judge = |headers: &str| {
            is_from_browser(|name| {
                let mut pairs = headers.split(' ').filter_map(|pair| pair.split_once('='));
                let (_, value) = pairs.find(|(given, _)| *given == name)?;
                Some(value.into())
            })
        };

        for page in [
            "origin=null",
            "referer=http://a.example/",
            "sec-fetch-site=same-origin sec-fetch-mode=cors",
            "user-agent=mozilla/5.0 accept-language=en",
            "user-agent=curl accept-language= accept-encoding=gzip",
        ] {
            assert!(judge(page), "{page}");
        }
        for program in [
            "user-agent=python-requests accept-encoding=gzip",
            "user-agent=mozilla/5.0(windowspowershell) accept-encoding=gzip",
            "user-agent=node accept-language=* accept-encoding=gzip sec-fetch-mode=cors",
        ] {
            assert!(!judge(program), "{program}");
        }
    }
}
