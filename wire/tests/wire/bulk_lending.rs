//! Memory that a source lends to its sockets, against targets that read late or lie.
//!
//! Invariants: whatever a target leaves unread still has the right bytes when it reads on; a source
//! never waits for a receipt; its pool is empty once the streams have ended.

use crate::bulk_source::{MOVE, Source, bytes, copy, key, range, segment_file};
use crate::common::{PATIENCE, join, run, until};
use narad_wire::bulk::header::{REQUEST_BYTES, RESPONSE_BYTES, Response};
use narad_wire::bulk::{BulkStatus, BulkStream, CopyPath, RangeRequest};
use narad_wire::limits::{BULK_LEND_MIN_BYTES, BULK_STREAM_POOL_BYTES};
use nix::libc;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};

const MIB: usize = 1 << 20;
/// What follows the header of a piece, and what follows its bytes.
const PLACE_BYTES: usize = 28;
const TRAILER_BYTES: usize = 20;
/// Takes a slot, and is so short that several fit into any socket.
const SHORT: usize = BULK_LEND_MIN_BYTES;

/// A target that is written from the description of the headers, and reads only when it is told to.
struct Target {
    socket: TcpStream,
    offers_receipts: bool,
    taken_bytes: usize,
    /// The unread bytes of the current piece.
    piece_bytes: usize,
    was_asked_for_receipts: bool,
}

impl Target {
    fn connect(source: &Source, offers_receipts: bool) -> Self {
        let socket = TcpStream::connect(&source.addr).unwrap();
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        socket.set_nodelay(true).unwrap();
        Self {
            socket,
            offers_receipts,
            taken_bytes: 0,
            piece_bytes: 0,
            was_asked_for_receipts: false,
        }
    }

    fn send(&mut self, mut header: [u8; REQUEST_BYTES]) {
        let crc = crc32c::crc32c(&header[..76]);
        header[76..].copy_from_slice(&crc.to_le_bytes());
        self.socket.write_all(&header).unwrap();
    }

    fn request(&mut self, request: RangeRequest) {
        let (mut header, _) = request.encode();
        header[20] |= if self.offers_receipts { 4 } else { 0 };
        self.send(header);
    }

    fn ask(&mut self, from: usize, len: usize) {
        self.request(range(0, from as u64, len as u64));
    }

    fn send_receipt(&mut self, taken_bytes: usize) {
        let mut header = [0; REQUEST_BYTES];
        header[..8].copy_from_slice(b"NRDQ\x01\x00\x03\x00");
        header[8..16].copy_from_slice(&(taken_bytes as u64).to_le_bytes());
        self.send(header);
    }

    fn read(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.socket.read_exact(&mut bytes).unwrap();
        self.taken_bytes += len;
        bytes
    }

    fn read_response(&mut self) -> Response {
        let header = self.read(RESPONSE_BYTES).try_into().unwrap();
        let response = Response::decode(&header).unwrap();
        self.was_asked_for_receipts |= header[12] & 2 != 0;
        response
    }

    /// Reads so many bytes of the segment, from as many pieces as that takes.
    fn read_answer(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        while bytes.len() < len {
            if self.piece_bytes == 0 {
                let response = self.read_response();
                assert_eq!(response.status, BulkStatus::Ok);
                self.read(PLACE_BYTES);
                self.piece_bytes = response.len as usize;
            }

            let wanted = self.piece_bytes.min(len - bytes.len());
            bytes.extend(self.read(wanted));
            self.piece_bytes -= wanted;
            if self.piece_bytes == 0 {
                self.read(TRAILER_BYTES);
            }
        }
        bytes
    }
}

fn source_with(name: &str, len: usize) -> (Source, Vec<u8>) {
    let source = Source::start(name, |options| options.path = Some(CopyPath::Splice));
    let content = bytes(len, 21);
    source.offer(0, &content);
    (source, content)
}

fn wait(what: &str, holds: impl FnMut() -> bool) {
    run(until(what, holds));
}

fn wait_lent(source: &Source, bytes: usize) {
    wait("the bytes are lent", || {
        source.server.lent_bytes() >= bytes as u64
    });
}

#[test]
fn receipts_let_a_stream_lend_more_than_the_pool_holds() {
    let (source, content) = source_with("receipts", 3 * BULK_STREAM_POOL_BYTES);

    run(async {
        let mut stream = BulkStream::connect(&source.addr).await.unwrap();
        let mut got = vec![0; 4 * MIB];
        for (nth, wanted) in content.chunks(got.len()).enumerate() {
            let request = range(0, (nth * got.len()) as u64, got.len() as u64);
            stream.request(request).await.unwrap();
            stream.read_into(&mut got).await.unwrap();
            assert!(got == wanted, "range {nth} differs");
        }
    });

    wait("the stream ends", || source.server.stats().streams == 0);
    assert_eq!(source.server.lent_bytes(), content.len() as u64);
    assert_eq!(source.server.pool_bytes(), 0);
    source.end();
}

#[test]
fn one_unread_byte_keeps_its_slot_while_the_source_goes_on() {
    let (source, mut content) = source_with("unread", 4 * SHORT);
    content[2 * SHORT - 1] = !content[4 * SHORT - 1];
    source.offer(0, &content);
    let mut target = Target::connect(&source, true);

    target.ask(0, SHORT);
    target.ask(SHORT, SHORT);
    let mut got = target.read_answer(SHORT);
    got.extend(target.read_answer(SHORT - 1));
    target.send_receipt(target.taken_bytes);

    target.ask(2 * SHORT, SHORT);
    target.ask(3 * SHORT, SHORT);
    wait_lent(&source, 4 * SHORT);

    got.extend(target.read_answer(1));
    got.extend(target.read_answer(SHORT));
    got.extend(target.read_answer(SHORT));
    assert!(got == content, "the copy differs");
    drop(target);
    source.end();
}

#[test]
fn a_receipt_for_the_last_byte_frees_the_page_and_a_lower_one_changes_nothing() {
    let (source, _) = source_with("exact", 2 * SHORT);
    let mut target = Target::connect(&source, true);

    for _ in 0..3 {
        for from in [0, SHORT] {
            target.ask(from, SHORT);
            target.read_answer(SHORT);
        }
        target.send_receipt(target.taken_bytes);
        target.send_receipt(1);
    }

    wait_lent(&source, 6 * SHORT);
    assert_eq!(source.server.pool_bytes(), 2 * MIB as u64);
    drop(target);
    source.end();
}

#[test]
fn a_stream_without_receipts_goes_on_through_its_pipe() {
    for reads_ahead in [false, true] {
        let (source, content) = source_with("silent", BULK_STREAM_POOL_BYTES + 9 * MIB);
        source.server.set_read_ahead(reads_ahead);
        let mut target = Target::connect(&source, true);

        // With read-ahead, the odd start makes one round of reads use both slots and pipes.
        target.ask(0, MIB);
        target.ask(MIB, content.len() - MIB);
        let mut got = target.read_answer(MIB);
        got.extend(target.read_answer(content.len() - MIB));

        assert!(got == content, "the copy differs");
        assert_eq!(source.server.lent_bytes(), BULK_STREAM_POOL_BYTES as u64);
        drop(target);
        source.end();
    }
}

#[test]
fn a_stream_that_ends_with_slots_out_delivers_no_other_streams_bytes() {
    let (source, content) = source_with("ended", SHORT);
    // While another stream is open, the pool keeps its idle pages.
    let _idle = Target::connect(&source, true);
    let mut target = Target::connect(&source, true);
    target.ask(0, SHORT);
    wait_lent(&source, SHORT);
    target.socket.shutdown(Shutdown::Write).unwrap();
    wait("the stream ends", || source.server.stats().streams <= 1);

    let other = bytes(4 * MIB, 22);
    source.offer(7, &other);
    assert!(run(copy(&source.addr, 7, other.len() as u64, MIB as u64)) == other);

    assert!(target.read_answer(SHORT) == content, "the copy differs");
    source.end();
}

#[test]
fn a_receipt_for_more_than_was_sent_ends_the_stream() {
    for excess in [1, usize::MAX] {
        let (source, _) = source_with("false", SHORT);
        let mut target = Target::connect(&source, true);
        target.ask(0, SHORT);
        target.read_answer(SHORT);

        target.send_receipt(target.taken_bytes.saturating_add(excess));
        assert_eq!(target.socket.read(&mut [0]).unwrap(), 0);
        assert_eq!(source.server.pool_bytes(), 0);
        source.end();
    }
}

#[test]
fn a_receipt_that_nobody_asked_for_is_refused() {
    let (source, _) = source_with("unasked", SHORT);
    let mut target = Target::connect(&source, true);

    target.send_receipt(0);
    assert_eq!(target.read_response().status, BulkStatus::Unsupported);
    source.end();
}

#[test]
fn receipts_do_not_reset_a_stream_that_the_source_has_ended() {
    let (source, content) = source_with("linger", 4 * SHORT);
    let path = source.dir.join("0.seg");
    segment_file(&path, &content[..2 * SHORT]);
    let mut target = Target::connect(&source, true);
    target.ask(0, 4 * SHORT);
    wait("the range breaks off", || {
        source.server.stats().interrupted == 1
    });
    wait("its pages are gone", || source.server.pool_bytes() == 0);

    let mut got = target.read_answer(SHORT / 8);
    while got.len() < 2 * SHORT {
        target.send_receipt(target.taken_bytes);
        got.extend(target.read_answer(SHORT / 8));
    }
    assert!(got == content[..2 * SHORT], "the copy differs");
    drop(target);
    source.end();
}

/// Copies some MiB, and checks that the source neither asks for receipts nor lends.
fn assert_copies_without_lending(source: Source, offers_receipts: bool) {
    let content = bytes(9 * MIB, 23);
    source.offer(0, &content);

    for reads_ahead in [false, true] {
        source.server.set_read_ahead(reads_ahead);
        let mut target = Target::connect(&source, offers_receipts);
        target.ask(0, content.len());
        assert!(
            target.read_answer(content.len()) == content,
            "the copy differs"
        );
        assert!(!target.was_asked_for_receipts);
    }
    assert_eq!(source.server.lent_bytes(), 0);
    source.end();
}

#[test]
fn nothing_is_lent_to_a_target_that_offers_no_receipts() {
    assert_copies_without_lending(Source::start("unoffered", |_| {}), false);
}

#[test]
fn read_send_lends_nothing() {
    let source = Source::start("copying", |options| {
        options.path = Some(CopyPath::PreadSend)
    });
    assert_copies_without_lending(source, true);
}

#[test]
fn a_source_that_may_not_call_vmsplice_splices_from_the_file() {
    let source = join(std::thread::spawn(|| {
        narad_launch::process::forbid_call(libc::SYS_vmsplice, libc::ENOSYS).unwrap();
        Source::start("forbidden", |_| {})
    }));
    assert_eq!(source.server.path(), CopyPath::Splice);
    assert_copies_without_lending(source, true);
}

#[test]
fn small_chunks_and_bytes_for_which_appends_wait_are_not_lent() {
    let (source, content) = source_with("urgent", MIB);
    let mut target = Target::connect(&source, true);
    let whole = range(0, 0, MIB as u64);

    target.ask(0, SHORT - 4096);
    target.read_answer(SHORT - 4096);
    target.request(RangeRequest {
        drain: true,
        ..whole
    });
    assert!(target.read_answer(MIB) == content);
    source.sessions.set_frozen(key(), MOVE, true);
    target.request(whole);
    assert!(target.read_answer(MIB) == content);

    wait("all is counted", || source.server.stats().ranges == 3);
    assert_eq!(source.server.lent_bytes(), 0);
    drop(target);
    source.end();
}
