//! Puts a server a round trip of 1 ms away, for `bench/race`. Takes its address, and prints its
//! own.
//!
//! Only what a client sends is delayed, so a job that a waiting worker is sent arrives at once.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

const DELAY: Duration = Duration::from_millis(1);

fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    let (sender, delayed) = mpsc::channel::<(Instant, Vec<u8>)>();
    let mut late = to.try_clone()?;
    spawn(move || {
        for (due, bytes) in delayed {
            sleep(due.saturating_duration_since(Instant::now()));
            late.write_all(&bytes)?;
        }
        late.shutdown(Shutdown::Write)
    });

    let mut buffer = vec![0; 256 << 10];
    while let count @ 1.. = from.read(&mut buffer)? {
        if delay.is_zero() {
            to.write_all(&buffer[..count])?;
        } else {
            let _ = sender.send((Instant::now() + delay, buffer[..count].to_vec()));
        }
    }
    Ok(())
}

fn main() -> io::Result<()> {
    let address = std::env::args().nth(1).expect("the server's address");
    let listener = TcpListener::bind("127.0.0.1:0")?;
    println!("{}", listener.local_addr()?);

    for client in listener.incoming() {
        let client = client?;
        let server = TcpStream::connect(&address)?;
        for (from, to, delay) in [
            (&client, &server, DELAY),
            (&server, &client, Duration::ZERO),
        ] {
            to.set_nodelay(true)?;
            let from = from.try_clone()?;
            let to = to.try_clone()?;
            spawn(move || forward(from, to, delay));
        }
    }
    Ok(())
}
