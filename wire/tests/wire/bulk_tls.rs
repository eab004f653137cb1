//! The bulk channel under TLS, with a real source and with a relay that handles its records.
//!
//! Invariants: the target returns only the bytes that the source has sent, in their order, however
//! the records arrive; any other record ends the stream.

use crate::bulk_source::{Source, answer_with_piece, bytes, dir, download, range};
use crate::common::{join, run};
use narad_core::access::Principal;
use narad_core::ids::NodeId;
use narad_wire::bulk::header::{REQUEST_BYTES, RESPONSE_BYTES};
use narad_wire::bulk::{BulkError, BulkStream, BulkTls};
use narad_wire::tls::{self, Tls, TlsMode, rustls};
use rustls::crypto::{CipherSuiteCommon, CryptoProvider};
use rustls::{ServerConfig, SupportedCipherSuite, Tls13CipherSuite};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::thread::JoinHandle;
use std::time::Duration;

const RECORD_HEADER_BYTES: usize = 5;
/// The clear text of a full record.
const RECORD_BYTES: usize = 16 << 10;
/// A response's header, and the place of its piece.
const PIECE_HEADER_BYTES: usize = RESPONSE_BYTES + 28;
const TRAILER_BYTES: usize = 20;

/// The settings of a node of a new authority.
fn node_tls(name: &str) -> BulkTls {
    let mut authority = rcgen::CertificateParams::default();
    authority.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    authority
        .distinguished_name
        .push(rcgen::DnType::CommonName, name);
    let authority_key = rcgen::KeyPair::generate().unwrap();
    let authority = rcgen::CertifiedIssuer::self_signed(authority, authority_key).unwrap();

    let node = Principal::Node(NodeId("n1".into()));
    let mut params = rcgen::CertificateParams::new([tls::NODE_NAME.into()]).unwrap();
    let uri = tls::uri(&node).try_into().unwrap();
    params.subject_alt_names.push(rcgen::SanType::URI(uri));
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = params.signed_by(&key, &authority).unwrap();

    let dir = dir(&format!("{name}-certs"));
    let [certificate_path, key_path] = tls::files_of(&dir, &node);
    std::fs::write(dir.join(tls::CA_FILE), authority.pem()).unwrap();
    std::fs::write(certificate_path, certificate.pem()).unwrap();
    std::fs::write(key_path, key.serialize_pem()).unwrap();
    let tls = Tls::load(&dir, node, TlsMode::Required).unwrap();
    std::fs::remove_dir_all(dir).unwrap();
    BulkTls {
        tls,
        encrypts: true,
    }
}

fn source(name: &str, tls: &BulkTls, content: &[u8]) -> Source {
    let source = Source::start_secure(name, Some((tls.clone(), Arc::new(|_, _| {}))), |_| {});
    source.offer(0, content);
    source
}

async fn connect(addr: &str, tls: &BulkTls) -> BulkStream {
    BulkStream::connect_secure(addr, Some(tls)).await.unwrap()
}

fn copy(addr: &str, tls: &BulkTls, len: usize, range_len: u64) -> Vec<u8> {
    run(async { download(connect(addr, tls).await, 0, len as u64, range_len).await })
}

fn read_record(from: &mut TcpStream) -> Option<Vec<u8>> {
    let mut record = vec![0; RECORD_HEADER_BYTES];
    from.read_exact(&mut record).ok()?;
    let len = u16::from_be_bytes([record[3], record[4]]);
    record.resize(RECORD_HEADER_BYTES + usize::from(len), 0);
    from.read_exact(&mut record[RECORD_HEADER_BYTES..]).ok()?;
    Some(record)
}

/// Relays one connection. `pass` sends on each of the source's records, or something in its place.
fn relay(
    source_addr: &str,
    mut pass: impl FnMut(Vec<u8>, &mut TcpStream) -> std::io::Result<()> + Send + 'static,
) -> (String, JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let mut source = TcpStream::connect(source_addr).unwrap();

    let relay = std::thread::spawn(move || {
        let (mut target, _) = listener.accept().unwrap();
        target.set_nodelay(true).unwrap();
        let mut requests = target.try_clone().unwrap();
        let mut to_source = source.try_clone().unwrap();
        let forwarder = std::thread::spawn(move || {
            let _ = std::io::copy(&mut requests, &mut to_source);
            let _ = to_source.shutdown(Shutdown::Both);
        });

        while let Some(record) = read_record(&mut source) {
            if pass(record, &mut target).is_err() {
                break;
            }
        }
        forwarder.join().unwrap();
    });
    (addr, relay)
}

/// Reads a range whose fourth full record goes through `spoil`, and checks that the stream ends
/// before that record. Returns the reason.
fn reason_for_spoiled_record(
    name: &str,
    spoil: fn(record: Vec<u8>, previous: &[u8], &mut TcpStream) -> std::io::Result<()>,
) -> String {
    const GOOD_RECORDS: usize = 3;
    const UNTOUCHED: u8 = 0xee;
    let tls = node_tls(name);
    let content = bytes(16 * RECORD_BYTES, 3);
    let source = source(name, &tls, &content);
    let mut full_records: Vec<Vec<u8>> = Vec::new();
    let (addr, relay) = relay(&source.addr, move |record, target| {
        if record.len() < RECORD_BYTES {
            return target.write_all(&record);
        }
        full_records.push(record.clone());
        match full_records.len() == GOOD_RECORDS + 1 {
            true => spoil(record, &full_records[GOOD_RECORDS - 1], target),
            false => target.write_all(&record),
        }
    });

    let mut buf = vec![UNTOUCHED; content.len()];
    let (first_read, second_read) = run(async {
        let mut stream = connect(&addr, &tls).await;
        stream.request(range(0, 0, buf.len() as u64)).await.unwrap();
        let first_read = stream.read_into(&mut buf).await;
        (first_read, stream.read_into(&mut buf).await)
    });
    join(relay);
    source.end();

    let (good, rest) = buf.split_at(GOOD_RECORDS * RECORD_BYTES);
    assert!(good == &content[..good.len()]);
    assert!(rest.iter().all(|byte| *byte == UNTOUCHED));
    assert!(matches!(second_read, Err(BulkError::Broken)));
    match first_read {
        Err(BulkError::Interrupted {
            received, message, ..
        }) if received <= good.len() as u64 => message,
        other => panic!("{other:?}"),
    }
}

#[test]
fn ranges_of_any_length_arrive_whole() {
    let tls = node_tls("tls-whole");
    let content = bytes((5 << 20) + 512, 1);
    let source = source("tls-whole", &tls, &content);
    for range_len in [4_096, 16_896, 300 << 10, 4 << 20] {
        let copied = copy(&source.addr, &tls, content.len(), range_len);
        assert!(copied == content, "ranges of {range_len}");
    }
    source.end();
}

#[test]
fn nodes_that_want_no_encryption_go_on_in_clear_text() {
    let mut tls = node_tls("tls-clear");
    tls.encrypts = false;
    let content = bytes(4 << 20, 2);
    let source = source("tls-clear", &tls, &content);
    assert!(copy(&source.addr, &tls, content.len(), 1 << 20) == content);
    source.end();
}

#[test]
fn records_that_arrive_in_scraps_are_put_together() {
    let tls = node_tls("tls-scraps");
    let content = bytes(8 * RECORD_BYTES, 2);
    let source = source("tls-scraps", &tls, &content);
    let (addr, relay) = relay(&source.addr, |record, target| {
        // The pauses part a header, and keep the last byte back.
        let (front, last) = record.split_at(record.len() - 1);
        for scrap in [&front[..3], &front[3..], last] {
            target.write_all(scrap)?;
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    });

    assert!(copy(&addr, &tls, content.len(), 20 << 10) == content);
    join(relay);
    source.end();
}

#[test]
fn a_changed_record_ends_the_stream() {
    let reason = reason_for_spoiled_record("tls-changed", |mut record, _, target| {
        record[RECORD_BYTES / 2] ^= 1;
        target.write_all(&record)
    });
    assert!(reason.contains("cannot decrypt"), "{reason}");
}

#[test]
fn a_repeated_record_ends_the_stream() {
    let reason = reason_for_spoiled_record("tls-repeated", |_, previous, target| {
        target.write_all(previous)
    });
    assert!(reason.contains("cannot decrypt"), "{reason}");
}

#[test]
fn a_missing_record_ends_the_stream() {
    let reason = reason_for_spoiled_record("tls-missing", |_, _, _| Ok(()));
    assert!(reason.contains("cannot decrypt"), "{reason}");
}

#[test]
fn a_shortened_record_ends_the_stream() {
    let reason = reason_for_spoiled_record("tls-shortened", |record, _, target| {
        target.write_all(&record[..record.len() - 1])
    });
    assert!(reason.contains("cannot decrypt"), "{reason}");
}

#[test]
fn a_connection_that_is_cut_inside_a_record_ends_the_stream() {
    let reason = reason_for_spoiled_record("tls-cut", |record, _, target| {
        target.write_all(&record[..record.len() - 1])?;
        target.shutdown(Shutdown::Write)
    });
    assert!(reason.contains("closed the connection"), "{reason}");
}

#[test]
fn a_reader_is_not_woken_for_every_record() {
    const RECORDS: usize = 64;
    let tls = node_tls("tls-woken");
    let content = bytes(RECORDS * RECORD_BYTES, 4);
    let source = source("tls-woken", &tls, &content);
    let (addr, relay) = relay(&source.addr, |record, target| {
        std::thread::sleep(Duration::from_millis(2));
        target.write_all(&record)
    });

    let mut buf = vec![0; content.len()];
    let mut woken = 0;
    run(async {
        let mut stream = connect(&addr, &tls).await;
        stream.request(range(0, 0, buf.len() as u64)).await.unwrap();
        let mut read = std::pin::pin!(stream.read_into(&mut buf));
        let counted = std::future::poll_fn(|cx| {
            woken += 1;
            read.as_mut().poll(cx)
        });
        counted.await.unwrap();
    });
    join(relay);
    source.end();

    assert!(buf == content);
    assert!(woken * 3 <= RECORDS, "{woken} times for {RECORDS} records");
}

/// A source, and its reasons for refusing callers.
fn source_with_refusals(name: &str) -> (Source, Receiver<String>) {
    let (report, reports) = std::sync::mpsc::channel();
    let on_refusal = move |_, error: Option<std::io::Error>| {
        report.send(error.unwrap().to_string()).unwrap();
    };
    let tls = (node_tls(name), Arc::new(on_refusal) as _);
    (Source::start_secure(name, Some(tls), |_| {}), reports)
}

#[test]
fn a_source_reports_a_handshake_that_stalls() {
    let (source, reports) = source_with_refusals("tls-stalled");
    let mut caller = TcpStream::connect(&source.addr).unwrap();

    caller.write_all(&[0x16, 0x03, 0x01]).unwrap();

    let reason = reports.recv_timeout(crate::common::PATIENCE).unwrap();
    assert_eq!(reason, "the handshake took over 2s");
    source.end();
}

#[test]
fn a_source_of_another_authority_is_refused_and_learns_why() {
    let (source, reports) = source_with_refusals("tls-theirs");
    let ours = node_tls("tls-ours");

    let connecting = BulkStream::connect_secure(&source.addr, Some(&ours));
    let error = run(async { connecting.await.err() }).unwrap().to_string();

    assert!(error.contains("not signed by our ca.crt"), "{error}");
    let theirs = reports.recv_timeout(crate::common::PATIENCE).unwrap();
    assert!(theirs.contains("not signed by its ca.crt"), "{theirs}");
    source.end();
}

/// A node's configuration, with keys that last for so many records instead of for 256 GiB.
fn with_short_lived_keys(tls: &BulkTls, records: u64) -> Arc<ServerConfig> {
    let node = tls.tls.current().server.clone().unwrap();
    let suite = node.crypto_provider().cipher_suites[0].tls13().unwrap();
    let suite = Box::new(Tls13CipherSuite {
        common: CipherSuiteCommon {
            confidentiality_limit: records,
            ..suite.common
        },
        ..*suite
    });
    let provider = CryptoProvider {
        cipher_suites: vec![SupportedCipherSuite::Tls13(Box::leak(suite))],
        ..CryptoProvider::clone(node.crypto_provider())
    };

    let builder = ServerConfig::builder_with_provider(Arc::new(provider));
    let builder = builder.with_protocol_versions(&[&rustls::version::TLS13]);
    let builder = builder.unwrap().with_no_client_auth();
    Arc::new(builder.with_cert_resolver(node.cert_resolver.clone()))
}

#[test]
fn a_target_reads_on_across_key_updates() {
    const RANGE_BYTES: usize = 256 << 10;
    let tls = node_tls("tls-worn");
    let content = bytes(16 * RANGE_BYTES, 5);
    let session = rustls::ServerConnection::new(with_short_lived_keys(&tls, 7)).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let to_send = content.clone();
    let source = std::thread::spawn(move || {
        let mut stream = rustls::StreamOwned::new(session, listener.accept().unwrap().0);
        stream.read_exact(&mut [0]).unwrap();
        stream.write_all(&[1]).unwrap();
        for piece in to_send.chunks(RANGE_BYTES) {
            answer_with_piece(&mut stream, |stream| stream.write_all(piece).unwrap());
        }
        stream.flush().unwrap();
        let _ = stream.read(&mut [0]);
    });

    assert!(copy(&addr, &tls, content.len(), RANGE_BYTES as u64) == content);
    join(source);
}

#[test]
fn a_source_sends_on_across_key_updates() {
    const RANGE_BYTES: usize = 256 << 10;
    let tls = node_tls("tls-updated");
    let content = bytes(4 * RANGE_BYTES, 6);
    let source = source("tls-updated", &tls, &content);
    let config = tls.tls.current().client.clone();
    let session = rustls::ClientConnection::new(config, tls::NODE_NAME.try_into().unwrap());
    let socket = TcpStream::connect(&source.addr).unwrap();
    let mut stream = rustls::StreamOwned::new(session.unwrap(), socket);
    stream.write_all(&[1]).unwrap();
    stream.read_exact(&mut [0]).unwrap();

    let mut copied = Vec::new();
    for from in (0..content.len()).step_by(RANGE_BYTES) {
        // This asks the source to update its keys too.
        stream.conn.refresh_traffic_keys().unwrap();
        let request: [u8; REQUEST_BYTES] = range(0, from as u64, RANGE_BYTES as u64).encode().0;
        stream.write_all(&request).unwrap();
        let mut answer = vec![0; PIECE_HEADER_BYTES + RANGE_BYTES + TRAILER_BYTES];
        stream.read_exact(&mut answer).unwrap();
        copied.extend_from_slice(&answer[PIECE_HEADER_BYTES..][..RANGE_BYTES]);
    }

    assert!(copied == content);
    drop(stream);
    source.end();
}
