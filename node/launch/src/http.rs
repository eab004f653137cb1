//! Blocking requests to a node's HTTP port, each on a connection of its own.

use std::io::{Error, ErrorKind, Read, Result, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// Beyond the time for which a node waits for a leader.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// Beyond the largest answer of a node.
const ANSWER_MAX_BYTES: u64 = 256 << 20;

fn exchange(mut stream: impl Read + Write, request: &str) -> Result<String> {
    stream.write_all(request.as_bytes())?;
    std::io::read_to_string(stream.take(ANSWER_MAX_BYTES))
}

/// Returns the status and body of the answer to a `call` such as `GET /readyz`. Each of `headers`
/// has its line end.
pub fn request(
    addr: &str,
    tls: Option<Arc<rustls::ClientConfig>>,
    call: &str,
    headers: &str,
    body: &str,
) -> Result<(u16, String)> {
    let stream = TcpStream::connect_timeout(&addr.parse().map_err(Error::other)?, CONNECT_WITHIN)?;
    stream.set_read_timeout(Some(ANSWER_WITHIN))?;
    stream.set_write_timeout(Some(ANSWER_WITHIN))?;

    let length = body.len();
    let request = format!(
        "{call} HTTP/1.1\r\nHost: narad\r\n{headers}Content-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    );
    let answer = match tls {
        None => exchange(stream, &request)?,
        Some(tls) => {
            let name = "localhost".try_into().expect("a host name");
            let session = rustls::ClientConnection::new(tls, name).map_err(Error::other)?;
            exchange(rustls::StreamOwned::new(session, stream), &request)?
        }
    };

    let parse = || {
        let (head, body) = answer.split_once("\r\n\r\n")?;
        Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
    };
    parse().ok_or(ErrorKind::InvalidData.into())
}

/// The sum of a metric's samples, if there are any. `name` may end in the first labels:
/// `calls{call="Ack"`.
pub fn metric(metrics: &str, name: &str) -> Option<u64> {
    let samples = metrics.lines().filter_map(|line| line.strip_prefix(name));
    samples
        .filter(|rest| rest.starts_with([' ', '{', ',', '}']))
        .filter_map(|rest| rest.rsplit(' ').next()?.parse().ok())
        .reduce(|sum, value| sum + value)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_metric_is_found_by_its_whole_name() {
        let text = "# HELP held Copies\nheld_more 7\nheld{a=\"b\"} 6\nheld{a=\"c\"} 5\n";
        let found =
            ["held_more", "held", "held{a=\"b\"", "hel"].map(|name| super::metric(text, name));
        assert_eq!(found, [Some(7), Some(11), Some(6), None]);
    }
}
