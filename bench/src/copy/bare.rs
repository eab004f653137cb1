//! A copy without the product: the same streams, the same disk at both ends, the same writes at the
//! receiver, and nothing that looks at the bytes. Also what loopback and the checksum give alone.
//!
//! Invariants: sending threads lend, or read and send, as the product's do; the receiver
//! takes the streams on one executor into aligned buffers and writes past the page cache with as
//! many writes in flight; the clock stops after the sync.

use super::lending::{Lender, RECEIPT_CHUNKS};
use crate::cpu;
use crate::rig::disk::{self, Space};
use crate::rig::ring::{Aligned, CHUNK_BYTES};
use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use glommio::io::{DmaBuffer, DmaFile, OpenOptions};
use glommio::net::TcpStream as Inward;
use narad_wire::bulk::{TLS_BUFFER_BYTES, TlsClient};
use narad_wire::runtime::tasks;
use narad_wire::tls::{Certificates, rustls};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Bytes that one stream sends before it is the next one's turn, as in the product.
const RANGE_BYTES: u64 = 4 << 20;
/// Writes in flight, as in the product.
const WRITES: usize = 8;

/// How the bytes get from the file into the socket.
#[derive(Clone)]
pub(super) enum Way {
    /// splice(2) through a pipe, from lent memory while some is free.
    Splice,
    /// pread(2) and send(2).
    ReadSend,
    /// The same through rustls, with the product's library, cipher, buffers and way to read.
    Tls(std::sync::Arc<Certificates>),
}

/// What a copy came to.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Copied {
    pub(super) bytes_per_s: f64,
    /// Processor time a GiB.
    pub(super) source_cpu: f64,
    pub(super) target_cpu: f64,
    /// Of the whole machine, with what the kernel does for the disk. Only a bare loop has it.
    pub(super) machine_cpu: Option<f64>,
}

/// Ranges of one stream.
fn ranges(stream: usize, streams: usize, bytes: u64) -> impl Iterator<Item = (u64, u64)> {
    let begin = stream as u64 * RANGE_BYTES;
    (begin..bytes)
        .step_by(streams * RANGE_BYTES as usize)
        .map(move |at| (at, RANGE_BYTES.min(bytes - at)))
}

enum Sender {
    Splice(Lender),
    ReadSend(Aligned),
    Tls(Aligned, Box<rustls::ServerConnection>),
}

impl Sender {
    fn new(way: Way) -> io::Result<Self> {
        Ok(match way {
            Way::Splice => Self::Splice(Lender::new()?),
            Way::ReadSend => Self::ReadSend(Aligned::huge(CHUNK_BYTES)),
            Way::Tls(certificates) => {
                let config = certificates.server.clone().expect("a node's certificate");
                let mut session =
                    rustls::ServerConnection::new(config).map_err(io::Error::other)?;
                session.set_buffer_limit(Some(TLS_BUFFER_BYTES));
                Self::Tls(Aligned::huge(CHUNK_BYTES), Box::new(session))
            }
        })
    }

    fn send(&mut self, file: &File, at: u64, len: usize, mut out: &TcpStream) -> io::Result<()> {
        match self {
            Self::Tls(buffer, session) => {
                let bytes = &mut buffer[..len];
                file.read_exact_at(bytes, at)?;
                let mut out = rustls::Stream::new(&mut **session, &mut out);
                out.write_all(bytes)?;
                out.flush()
            }
            Self::ReadSend(buffer) => {
                let bytes = &mut buffer[..len];
                file.read_exact_at(bytes, at)?;
                out.write_all(bytes)
            }
            Self::Splice(lender) => lender.send(file, at, len, out),
        }
    }
}

/// Sends the ranges of one stream; the processor time that took.
fn send(
    file: &File,
    mut out: &TcpStream,
    way: Way,
    of: impl Iterator<Item = (u64, u64)>,
) -> io::Result<f64> {
    let before = cpu::thread();
    out.set_nodelay(true)?;
    let mut sender = Sender::new(way)?;
    for (begin, len) in of {
        for at in (begin..begin + len).step_by(CHUNK_BYTES) {
            let len = (begin + len - at).min(CHUNK_BYTES as u64) as usize;
            sender.send(file, at, len, out)?;
        }
    }
    out.shutdown(std::net::Shutdown::Write)?;
    // A receipt for a closed socket would reset the connection.
    io::copy(&mut out, &mut io::sink())?;
    Ok(cpu::thread() - before)
}

/// A buffer for a chunk, from the same memory as a mover's.
fn huge_buffer() -> DmaBuffer {
    narad_storage::memory::use_huge_pages_for_disk_buffers();
    narad_storage::memory::grow_if_short();
    glommio::allocate_dma_buffer_global(CHUNK_BYTES)
}

enum Receiver {
    Clear(Inward),
    Tls(Box<TlsClient>),
}

impl Receiver {
    async fn read_exact(&mut self, mut into: &mut [u8]) -> io::Result<()> {
        let client = match self {
            Self::Clear(inward) => return inward.read_exact(into).await,
            Self::Tls(client) => client,
        };
        while !into.is_empty() {
            let read_bytes = client.read(into).await?;
            if read_bytes == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            into = &mut into[read_bytes..];
        }
        Ok(())
    }
}

/// Receives one stream and writes it, with all buffers but one in flight.
async fn receive(
    inward: Inward,
    way: Way,
    file: Rc<DmaFile>,
    mut free: Vec<DmaBuffer>,
    of: impl Iterator<Item = (u64, u64)>,
) -> io::Result<()> {
    let mut of = of.peekable();
    let sends_receipts = matches!(way, Way::Splice);
    let mut taken_chunks = 0;
    let mut receiver = match way {
        Way::Tls(certificates) if of.peek().is_some() => {
            let client = TlsClient::connect(certificates.client.clone(), inward).await?;
            Receiver::Tls(Box::new(client))
        }
        _ => Receiver::Clear(inward),
    };

    let mut pending: VecDeque<tasks::Task<io::Result<DmaBuffer>>> = VecDeque::new();
    for (begin, len) in of {
        for at in (begin..begin + len).step_by(CHUNK_BYTES) {
            let len = (begin + len - at).min(CHUNK_BYTES as u64) as usize;
            let mut buffer = free.pop().unwrap_or_else(huge_buffer);
            // Only the last chunk is shorter.
            buffer.trim_to_size(len);
            receiver.read_exact(buffer.as_bytes_mut()).await?;
            taken_chunks += 1;
            if sends_receipts
                && taken_chunks % RECEIPT_CHUNKS == 0
                && let Receiver::Clear(inward) = &mut receiver
            {
                inward.write_all(&[0]).await?;
            }

            if free.is_empty()
                && let Some(oldest) = pending.pop_front()
            {
                free.push(oldest.await?);
            }
            let file = file.clone();
            pending.push_back(tasks::spawn(async move {
                let buffer = Rc::new(buffer);
                file.write_rc_at(buffer.clone(), at).await.map_err(system)?;
                Ok(Rc::into_inner(buffer).unwrap_or_else(huge_buffer))
            }));
            // As a mover does, so that the write overlaps with the next chunk's arrival.
            glommio::timer::sleep(Duration::from_micros(1)).await;
        }
    }

    for write in pending {
        write.await?;
    }
    Ok(())
}

fn system(error: glommio::GlommioError<()>) -> io::Error {
    io::Error::other(error.to_string())
}

/// Copies `bytes` of `from` to `to`, which is removed again.
pub(super) async fn copy(
    from: &Path,
    to: &Path,
    bytes: u64,
    streams: usize,
    way: Way,
) -> io::Result<Copied> {
    let file = disk::open(from)?;
    disk::create(to, Space::Preallocated, bytes)?;
    let target = OpenOptions::new().read(true).write(true).dma_open(to).await;
    let target = Rc::new(target.map_err(system)?);
    let of_stream = |_| {
        (0..=(WRITES / streams).max(1))
            .map(|_| huge_buffer())
            .collect()
    };
    let buffers = (0..streams).map(of_stream).collect();

    let used = cpu::own();
    let ticks = cpu::Ticks::now();
    let began = Instant::now();
    let (receivers, senders) = start(file, &target, bytes, buffers, way)?;
    for receiver in receivers {
        receiver.await?;
    }
    let synced = target.fdatasync().await;
    let took = began.elapsed().as_secs_f64();
    let machine = cpu::Ticks::now().busy_seconds_since(ticks);

    let mut source = 0.0;
    for sender in senders {
        source += sender.join().expect("a sender does not panic")?;
    }
    synced.map_err(system)?;
    // Freeing the file's space is no part of the copy.
    let used = cpu::own() - used;
    std::fs::remove_file(to)?;

    let gib = bytes as f64 / f64::from(1 << 30);
    Ok(Copied {
        bytes_per_s: bytes as f64 / took,
        source_cpu: source / gib,
        target_cpu: (used - source).max(0.0) / gib,
        machine_cpu: Some(machine / gib),
    })
}

type Receivers = Vec<tasks::Task<io::Result<()>>>;
type Senders = Vec<std::thread::JoinHandle<io::Result<f64>>>;

fn start(
    file: File,
    target: &Rc<DmaFile>,
    bytes: u64,
    buffers: Vec<Vec<DmaBuffer>>,
    way: Way,
) -> io::Result<(Receivers, Senders)> {
    use std::os::fd::{FromRawFd as _, IntoRawFd as _};
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut receivers = Vec::new();
    let mut senders = Vec::new();
    let streams = buffers.len();
    for (stream, buffers) in buffers.into_iter().enumerate() {
        let inward = TcpStream::connect(listener.local_addr()?)?;
        let (out, _) = listener.accept()?;
        inward.set_nonblocking(true)?;
        inward.set_nodelay(true)?;
        // SAFETY: the descriptor is a connected socket that nobody else owns from here on.
        let inward = unsafe { Inward::from_raw_fd(inward.into_raw_fd()) };
        let of = ranges(stream, streams, bytes);
        let received = receive(inward, way.clone(), target.clone(), buffers, of);
        receivers.push(tasks::spawn(received));
        let file = file.try_clone()?;
        let way = way.clone();
        let thread = std::thread::Builder::new().name("bare-sender".into());
        senders.push(thread.spawn(move || send(&file, &out, way, ranges(stream, streams, bytes)))?);
    }
    Ok((receivers, senders))
}

/// Sending from memory into memory over loopback.
pub(super) fn loopback(streams: usize, bytes: u64) -> io::Result<f64> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let addr = listener.local_addr()?;
    let stream_bytes = bytes / streams as u64;
    let began = Instant::now();

    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for _ in 0..streams {
            let mut out = TcpStream::connect(addr)?;
            let (mut inward, _) = listener.accept()?;
            threads.push(scope.spawn(move || {
                let buffer = Aligned::huge(CHUNK_BYTES);
                let mut left = stream_bytes;
                while left > 0 {
                    let len = left.min(CHUNK_BYTES as u64) as usize;
                    out.write_all(&buffer[..len])?;
                    left -= len as u64;
                }
                Ok(())
            }));
            threads.push(scope.spawn(move || {
                let mut buffer = Aligned::huge(CHUNK_BYTES);
                while inward.read(&mut buffer)? > 0 {}
                Ok(())
            }));
        }
        let mut ends = threads.into_iter().map(|thread| thread.join());
        ends.try_for_each(|end| -> io::Result<()> { end.expect("a stream does not panic") })
    })?;

    Ok((stream_bytes * streams as u64) as f64 / began.elapsed().as_secs_f64())
}

/// Seconds of processor time that the checksum of a GiB takes.
pub(super) fn checksum() -> f64 {
    const PARTS: u32 = 256;
    let buffer = Aligned::huge(CHUNK_BYTES);
    let before = cpu::thread();
    let mut sum = 0;
    for _ in 0..PARTS {
        sum = narad_storage::format::crc::append(sum, &buffer);
    }
    std::hint::black_box(sum);
    let gib = f64::from(PARTS) * CHUNK_BYTES as f64 / f64::from(1 << 30);
    (cpu::thread() - before) / gib
}
