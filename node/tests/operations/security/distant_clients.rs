//! TLS over a link on which a new connection's round trips add up to several seconds.

use super::{Secure, done};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

const ONE_WAY: Duration = Duration::from_millis(350);

fn forward_late(mut from: TcpStream, mut to: TcpStream) {
    let (sender, in_flight) = mpsc::channel();
    spawn(move || {
        let mut buffer = [0; 16 << 10];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            let _ = sender.send((Instant::now(), buffer[..length].to_vec()));
        }
    });

    spawn(move || {
        for (sent_at, bytes) in in_flight {
            sleep(ONE_WAY.saturating_sub(sent_at.elapsed()));
            let _ = to.write_all(&bytes);
        }
        let _ = to.shutdown(Shutdown::Write);
    });
}

#[test]
fn the_command_line_connects_over_a_round_trip_of_700_ms() {
    let secure = Secure::start("distant-tls", 1);
    let server = secure.servers.clone();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let relay = listener.local_addr().unwrap();

    spawn(move || {
        for near in listener.incoming().flatten() {
            // This stands for TCP's own handshake.
            sleep(2 * ONE_WAY);
            let far = TcpStream::connect(&server).unwrap();
            forward_late(near.try_clone().unwrap(), far.try_clone().unwrap());
            forward_late(far, near);
        }
    });

    let line = "topic describe t --as-node n1 --timeout 90s";
    let mut command = super::command(&relay.to_string(), line);
    let described = done(command.env("NARAD_CERTS_DIR", &secure.certs));
    crate::says(&described, &["n1"]);
}
