//! `narad consume` acks a record only once its line is safe.

use crate::setup::{founding, produce};
use crate::support::commands::{narad, run, says, text, words};
use crate::support::{Cluster, wait_for};
use narad_launch::process::{forbid_call, signal};
use nix::sys::signal::Signal;
use std::fs::File;
use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Stdio};

const JOBS: &str = "a\nb\nc\n";

/// A node whose topic `t` has the [`JOBS`].
fn with_jobs() -> (Cluster, String) {
    let (cluster, server) = founding(1, &[]);
    run(&server, "topic create t --partitions 1");
    produce(&server, "t", JOBS);
    (cluster, server)
}

/// Starts a consumer, and returns it once it has said that it waits for its reader.
fn waiting(cluster: &Cluster, line: &str, output: impl Into<Stdio>) -> Child {
    let notes = cluster.dir.join("notes");
    let child = narad(&cluster.nodes[0].addr(), &words(line))
        .stdout(output)
        .stderr(File::create(&notes).unwrap())
        .spawn()
        .unwrap();
    wait_for("it says what it waits for", || {
        let told = std::fs::read_to_string(&notes).unwrap();
        told.find("waiting for standard output to be read")
    });
    child
}

/// The reader takes the first line late, and leaves while the second one waits for it.
fn only_the_line_that_was_read_is_acked(mut reader: impl Read, writer: impl Into<Stdio>) {
    let (cluster, server) = with_jobs();
    let mut child = waiting(&cluster, "consume t", writer);

    let mut taken = [0; 3];
    reader.read_exact(&mut taken).unwrap();
    assert_eq!(&taken, b"a\nb");
    drop(reader);

    assert!(child.wait().unwrap().success());
    assert_eq!(run(&server, "peek t"), "b\nc\n");
}

#[test]
fn a_line_that_is_unread_in_a_pipe_is_not_acked() {
    let (reader, writer) = std::io::pipe().unwrap();
    only_the_line_that_was_read_is_acked(reader, writer);
}

#[test]
fn a_line_that_is_unread_in_a_socket_is_not_acked() {
    let (reader, writer) = UnixStream::pair().unwrap();
    only_the_line_that_was_read_is_acked(reader, OwnedFd::from(writer));
}

#[test]
fn ctrl_c_gives_back_what_waits_for_the_reader() {
    let (cluster, server) = with_jobs();
    let (_reader, writer) = std::io::pipe().unwrap();
    let mut child = waiting(&cluster, "consume t --visibility-ms 1h", writer);

    signal(&child, Signal::SIGINT);

    assert_eq!(child.wait().unwrap().code(), Some(1));
    assert_eq!(run(&server, "peek t"), JOBS);
}

#[test]
fn a_record_whose_lease_ends_while_it_waits_is_not_printed() {
    let (cluster, server) = with_jobs();
    let (mut reader, writer) = std::io::pipe().unwrap();
    let mut child = waiting(&cluster, "consume t --visibility-ms 1s", writer);

    signal(&child, Signal::SIGSTOP);
    assert_eq!(
        run(&server, "consume t --follow --count 3").len(),
        JOBS.len()
    );
    signal(&child, Signal::SIGCONT);

    let mut printed = String::new();
    reader.read_to_string(&mut printed).unwrap();
    assert!(child.wait().unwrap().success());
    assert_eq!(printed, "a\n");
}

#[test]
fn records_are_acked_only_after_their_file_is_synced_unless_buffered() {
    let (cluster, server) = with_jobs();
    let without_sync = |line: &str| {
        let mut command = narad(&server, &words(line));
        command.stdout(File::create(cluster.dir.join("jobs")).unwrap());
        let forbid = || forbid_call(nix::libc::SYS_fdatasync, nix::libc::EIO);
        // SAFETY: the closure makes system calls, and neither allocates nor locks.
        unsafe { command.pre_exec(forbid) }.output().unwrap()
    };

    let failed = without_sync("consume t");
    assert_eq!(failed.status.code(), Some(1));
    says(&text(&failed), &["cannot write the output"]);
    assert_eq!(run(&server, "peek t"), JOBS);

    says(
        &text(&without_sync("consume t --buffered")),
        &["3 acknowledged"],
    );
}

#[test]
fn a_network_socket_is_refused() {
    let (_cluster, server) = with_jobs();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();

    let mut command = narad(&server, &["consume", "t"]);
    let refused = command.stdout(OwnedFd::from(socket)).output().unwrap();

    assert_eq!(refused.status.code(), Some(2));
    says(&text(&refused), &["network socket", "--buffered"]);
    assert_eq!(run(&server, "peek t"), JOBS);
}

#[test]
fn a_file_that_is_open_only_for_reading_is_refused() {
    let (cluster, server) = with_jobs();
    let path = cluster.dir.join("jobs");
    std::fs::write(&path, "").unwrap();

    let mut command = narad(&server, &["consume", "t"]);
    let refused = command.stdout(File::open(path).unwrap()).output().unwrap();

    says(&text(&refused), &["only for reading"]);
    assert_eq!(run(&server, "peek t"), JOBS);
}

#[test]
fn no_record_is_joined_to_the_half_line_of_an_earlier_run() {
    let (cluster, server) = with_jobs();
    let path = cluster.dir.join("jobs");
    std::fs::write(&path, "hal").unwrap();
    let file = File::options().append(true).open(&path).unwrap();

    let mut command = narad(&server, &["consume", "t"]);
    assert!(command.stdout(file).output().unwrap().status.success());

    assert_eq!(
        std::fs::read_to_string(path).unwrap(),
        format!("hal\n{JOBS}")
    );
}
