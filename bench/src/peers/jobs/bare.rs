//! The least that a server must do for Narad's worker: one durable write for the produces that
//! wait, and fixed answers.
//!
//! It keeps no queue, so it shows what loopback, the disk and the workers leave for any server that
//! syncs.

use super::BODY;
use crate::rig::disk::Circle;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsFd as _;
use std::path::Path;

const STORED: &[u8] = b"HTTP/1.1 202 Accepted\r\n\r\n";

/// Starts a thread that serves so many workers until one of them leaves, and returns its address.
pub(super) fn start(dir: &Path, workers: usize) -> io::Result<String> {
    let path = dir.join(format!("bare-jobs-{}", std::process::id()));
    let mut log = Circle::create(&path, Circle::PAGES_MAX)?;
    std::fs::remove_file(path)?;
    start_with(workers, move |records| log.append(records * BODY.len()))
}

/// As [`start`]. `store` makes so many records durable.
pub(super) fn start_with(
    workers: usize,
    store: impl FnMut(usize) -> io::Result<()> + Send + 'static,
) -> io::Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let addr = listener.local_addr()?.to_string();
    let thread = std::thread::Builder::new().name("bare-server".into());
    thread.spawn(move || {
        let streams: io::Result<Vec<_>> = listener.incoming().take(workers).collect();
        if let Err(error) = streams.and_then(|streams| serve(&streams, store)) {
            eprintln!("narad-bench: the bare loop has failed: {error}");
        }
    })?;
    Ok(addr)
}

fn serve(streams: &[TcpStream], mut store: impl FnMut(usize) -> io::Result<()>) -> io::Result<()> {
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

    let mut request = [0; 2 * BODY.len()];
    let mut producers = Vec::new();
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
            store(producers.len())?;
        }
        for mut stream in producers.drain(..) {
            stream.write_all(STORED)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Workers;
    use crate::rig::callers::Caller;
    use futures::future::try_join_all;

    #[test]
    fn workers_get_their_jobs_and_no_file_stays() {
        const WORKERS: usize = 5;
        let dir = tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
        let addr = super::start(dir.path(), WORKERS).unwrap();
        glommio::LocalExecutor::default().run(async {
            let workers = Workers::connect(None, &addr, WORKERS).await.unwrap();
            // More than the log holds.
            for _ in 0..=super::Circle::PAGES_MAX {
                let jobs = try_join_all((0..WORKERS).map(|worker| workers.call(worker))).await;
                assert_eq!(jobs.unwrap(), [1; WORKERS]);
            }
        });
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
