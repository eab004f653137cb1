//! The least that a server must do for Narad's worker: one durable write for the produces that wait, and fixed answers.
//!
//! It keeps no queue, so it shows what loopback, the disk and the workers leave for any server that syncs.

use super::BODY;
use crate::raw::{Aligned, CHUNK_BYTES, reserved};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// Every disk takes direct writes of this size.
const PAGE_BYTES: usize = 4_096;
const STORED: &[u8] = b"HTTP/1.1 202 Accepted\r\n\r\n";

/// Space that was written before, so that a sync changes no metadata. It is used in a circle.
struct Log {
    file: File,
    buffer: Aligned,
    at: usize,
}

impl Log {
    fn create(path: &Path) -> io::Result<Self> {
        let (file, mut buffer) = (reserved(path, CHUNK_BYTES as u64)?, Aligned::new());
        std::fs::remove_file(path)?;
        buffer.bytes().fill(BODY[0]);
        file.write_all_at(buffer.bytes(), 0)?;
        file.sync_all()?;
        Ok(Self {
            file,
            buffer,
            at: 0,
        })
    }

    fn append(&mut self, records: usize) -> io::Result<()> {
        let len = (records * BODY.len()).next_multiple_of(PAGE_BYTES);
        if self.at + len > CHUNK_BYTES {
            self.at = 0;
        }
        self.file
            .write_all_at(&self.buffer.bytes()[..len], self.at as u64)?;
        self.at += len;
        self.file.sync_data()
    }
}

/// Starts a thread that serves so many workers until one of them leaves, and returns its address.
pub(super) fn start(dir: &Path, workers: usize) -> io::Result<String> {
    assert!(workers * BODY.len() <= CHUNK_BYTES, "a group fits the log");
    let log = Log::create(&dir.join(format!("bare-jobs-{}", std::process::id())))?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let addr = listener.local_addr()?.to_string();
    let thread = std::thread::Builder::new().name("bare-server".into());
    thread.spawn(move || {
        let streams: io::Result<Vec<_>> = listener.incoming().take(workers).collect();
        if let Err(error) = streams.and_then(|streams| serve(&streams, log)) {
            eprintln!("narad-bench: the bare loop has failed: {error}");
        }
    })?;
    Ok(addr)
}

fn serve(streams: &[TcpStream], mut log: Log) -> io::Result<()> {
    let job = format!(
        r#"{{"payload":"{}","receipt_handle":"0"}}"#,
        BODY.escape_ascii()
    );
    let leased = format!(
        "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{job}",
        job.len()
    );
    let mut fds = Vec::new();
    for stream in streams {
        stream.set_nodelay(true)?;
        fds.push(PollFd::new(stream.as_fd(), PollFlags::POLLIN));
    }
    let (mut request, mut producers) = ([0; PAGE_BYTES], Vec::new());
    loop {
        poll(&mut fds, PollTimeout::NONE)?;
        let ready = streams.iter().zip(&fds);
        for (mut stream, _) in ready.filter(|(_, fd)| fd.any() == Some(true)) {
            // A worker sends each request in one write, which loopback does not split.
            let len = stream.read(&mut request)?;
            match &request[..len] {
                [] => return Ok(()),
                take if take.ends_with(b"\r\n\r\n") => stream.write_all(leased.as_bytes())?,
                produce if produce.ends_with(&BODY) => producers.push(stream),
                _ => return Err(io::Error::other("a request has come in pieces")),
            }
        }
        if !producers.is_empty() {
            log.append(producers.len())?;
        }
        for mut stream in producers.drain(..) {
            stream.write_all(STORED)?;
        }
    }
}
