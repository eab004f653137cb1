//! Vectored writes: one request for several buffers that are consecutive in a file.
//!
//! A group of large batches has about a dozen buffers. The runtime writes one buffer per request.
//! Each request costs a task, a pass through the file system and a completion, and a group of
//! several requests needs a separate sync. Each executor therefore has a second ring for
//! `IORING_OP_WRITEV`, which signals completions through an eventfd. It also takes the writes that
//! are offloaded, for which the runtime has no flag, and those that cannot wait for the end of the
//! runtime's turn.
//!
//! Invariants: the ring owns a request's buffers until its completion, even if the caller stops
//! waiting, and outlives its requests. Requests in flight are bounded. Without a ring (old kernel,
//! no memory) the caller is informed and writes buffer by buffer.

use crate::limits::{GATHER_DEPTH, GATHER_PIECES_MAX, GATHER_SHUTDOWN_POLLS};
use futures::channel::oneshot;
use glommio::io::{BufferedFile, DmaBuffer, DmaFile};
use io_uring::squeue::Flags;
use io_uring::{IoUring, opcode, types};
use narad_hooks::cold;
use nix::libc::iovec;
use nix::sys::eventfd::{EfdFlags, EventFd};
use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, IntoRawFd};
use std::rc::{Rc, Weak};
use std::time::Duration;

/// Requests are submitted one by one, but the kernel may also limit its workers to this number.
const SUBMISSION_ENTRIES: u32 = 64;
/// Bytes of an eventfd's counter.
const COUNTER_BYTES: usize = 8;
/// The interval of polling for completions when the eventfd is unavailable.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The ring of one executor.
struct GatherRing {
    ring: RefCell<IoUring>,
    in_flight: RefCell<Vec<Option<Request>>>,
    /// After a failed submit the request stays queued in the ring, so the ring must not be entered
    /// again.
    disabled: Cell<bool>,
}

/// A write in flight: its memory, and the channel to its caller.
struct Request {
    /// Points into the buffers.
    pieces: Vec<iovec>,
    buffers: Vec<Rc<DmaBuffer>>,
    /// A worker looks the descriptor up only when it begins. If that were closed and used again by
    /// then, the bytes would go to another file.
    file: Rc<DmaFile>,
    done: oneshot::Sender<io::Result<usize>>,
}

thread_local! {
    /// An executor's id and its ring, if one could be created. A thread may run several executors
    /// in sequence.
    static GATHER: RefCell<Option<(usize, Option<Rc<GatherRing>>)>> = const { RefCell::new(None) };
}

/// Writes the buffers consecutively from `pos` and returns the bytes written. Position and lengths
/// must be aligned. Returns `None`, with nothing written, if the ring is missing or full or the
/// buffers are too many.
///
/// Dropping the future does not cancel the write.
pub(super) async fn write(
    file: &Rc<DmaFile>,
    buffers: &[Rc<DmaBuffer>],
    pos: u64,
    is_offloaded: bool,
) -> Option<io::Result<usize>> {
    if buffers.len() > GATHER_PIECES_MAX {
        return None;
    }
    let gather = executor_ring()?;
    let done = gather.start(file, buffers, pos, is_offloaded)?;
    drop(gather);
    // The reaping task lives as long as the executor, and so outlives this future.
    Some(
        done.await
            .unwrap_or_else(|_| Err(io::ErrorKind::Interrupted.into())),
    )
}

fn executor_ring() -> Option<Rc<GatherRing>> {
    let id = glommio::executor().id();
    GATHER.with_borrow_mut(|gather| {
        if let Some((of, ring)) = gather
            && *of == id
        {
            return ring.clone();
        }
        let made = GatherRing::new()
            .inspect_err(|error| tracing::warn!(
                %error,
                "failed to set up io_uring for vectored writes; writing buffer by buffer, which is \
                 slower"
            ))
            .ok();
        *gather = Some((id, made.clone()));
        made
    })
}

impl GatherRing {
    fn new() -> io::Result<Rc<Self>> {
        // Cooperative task running avoids interrupts, and suffices because the executor enters the
        // kernel often and before it sleeps. Old kernels lack it.
        let mut builder = IoUring::builder();
        builder.setup_cqsize(GATHER_DEPTH);
        let cooperative = builder
            .clone()
            .setup_coop_taskrun()
            .build(SUBMISSION_ENTRIES);
        let ring = cooperative.or_else(|_| builder.build(SUBMISSION_ENTRIES))?;

        let events = EventFd::from_flags(EfdFlags::EFD_CLOEXEC)?;
        ring.submitter().register_eventfd(events.as_raw_fd())?;
        let mut in_flight = Vec::new();
        in_flight.resize_with(GATHER_DEPTH as usize, || None);
        let gather = Rc::new(Self {
            ring: RefCell::new(ring),
            in_flight: RefCell::new(in_flight),
            disabled: Cell::new(false),
        });
        let events = std::os::fd::OwnedFd::from(events).into_raw_fd();
        // SAFETY: the descriptor is open and has no other owner; the ring keeps its own reference.
        let events = unsafe { BufferedFile::from_raw_fd(events) };
        cold::spawn(reap(Rc::downgrade(&gather), events)).detach();
        Ok(gather)
    }

    /// Submits a vectored write. `None` if the ring is full or disabled, and nothing was written.
    fn start(
        &self,
        file: &Rc<DmaFile>,
        buffers: &[Rc<DmaBuffer>],
        pos: u64,
        is_offloaded: bool,
    ) -> Option<oneshot::Receiver<io::Result<usize>>> {
        if self.disabled.get() {
            return None;
        }
        let mut in_flight = self.in_flight.borrow_mut();
        let slot = in_flight.iter().position(Option::is_none)?;

        let (sender, receiver) = oneshot::channel();
        let buffers = buffers.to_vec();
        let pieces = buffers.iter().map(|buffer| iovec {
            iov_base: buffer.as_ptr().cast_mut().cast(),
            iov_len: buffer.len(),
        });
        let request = Request {
            pieces: pieces.collect(),
            buffers,
            file: file.clone(),
            done: sender,
        };

        let count = u32::try_from(request.pieces.len()).ok()?;
        let mut flags = Flags::empty();
        flags.set(Flags::ASYNC, is_offloaded);
        let entry =
            opcode::Writev::new(types::Fd(file.as_raw_fd()), request.pieces.as_ptr(), count)
                .offset(pos)
                .build()
                .flags(flags)
                .user_data(slot as u64);
        in_flight[slot] = Some(request);

        let mut ring = self.ring.borrow_mut();
        // SAFETY: the iovecs and their buffers stay in `in_flight` until the completion, and a
        // shared buffer is never modified.
        let pushed = unsafe { ring.submission().push(&entry) };
        assert!(
            pushed.is_ok(),
            "each request is handed over before the next"
        );

        let submitted = ring.submit();
        if matches!(submitted, Ok(1)) {
            return Some(receiver);
        }

        tracing::warn!(
            ?submitted,
            "failed to submit a vectored write; writing buffer by buffer from now on, which is \
             slower"
        );
        self.disabled.set(true);
        in_flight[slot] = None;
        None
    }

    /// Delivers all available completions.
    fn drain(&self) {
        let mut ring = self.ring.borrow_mut();
        for completion in ring.completion() {
            let at = usize::try_from(completion.user_data()).expect("it was an index");
            let Some(request) = self.in_flight.borrow_mut()[at].take() else {
                unreachable!("a request completes once");
            };
            // Release the buffers first, so that the caller can reclaim them.
            drop((request.pieces, request.buffers, request.file));
            let result = completion.result();
            let _ = request.done.send(match usize::try_from(result) {
                Ok(written) => Ok(written),
                Err(_) => Err(io::Error::from_raw_os_error(-result)),
            });
        }
    }

    fn is_idle(&self) -> bool {
        self.in_flight.borrow().iter().all(Option::is_none)
    }
}

/// Delivers completions until the ring is dropped.
async fn reap(gather: Weak<GatherRing>, events: BufferedFile) {
    loop {
        let read = events.read_at(0, COUNTER_BYTES).await;
        let Some(gather) = gather.upgrade() else {
            return;
        };
        gather.drain();
        let Err(error) = read else {
            continue;
        };
        tracing::error!(
            %error,
            "failed to wait for vectored writes to complete; writing buffer by buffer from now on, \
             which is slower"
        );
        gather.disabled.set(true);
        while !gather.is_idle() {
            glommio::timer::sleep(POLL_INTERVAL).await;
            gather.drain();
        }
        return;
    }
}

impl Drop for GatherRing {
    fn drop(&mut self) {
        // The eventfd's reader has ended or is about to.
        let _ = self.ring.get_mut().submitter().unregister_eventfd();
        // Poll instead of entering the ring, which would submit a request left by a failed submit.
        for _ in 0..GATHER_SHUTDOWN_POLLS {
            self.drain();
            if self.is_idle() {
                return;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        // The disk hangs. Leak the buffers, because the kernel may still read them.
        tracing::error!(
            "a disk write failed to finish before shutdown; abandoning it. Check whether the disk \
             hangs"
        );
        std::mem::forget(self.in_flight.take());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::PAGE_BYTES;
    use glommio::LocalExecutorBuilder;
    use glommio::io::OpenOptions;
    use std::path::Path;

    const PIECE: usize = PAGE_BYTES as usize;

    fn pieces(count: usize, salt: usize) -> Vec<Rc<DmaBuffer>> {
        let piece = |number: usize| {
            let mut buffer = glommio::allocate_dma_buffer_global(PIECE);
            buffer.as_bytes_mut().fill((salt + number) as u8);
            Rc::new(buffer)
        };
        (0..count).map(piece).collect()
    }

    async fn file(path: &Path) -> DmaFile {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true);
        options.dma_open(path).await.unwrap()
    }

    fn run<T: Send + 'static>(work: impl AsyncFnOnce() -> T + Send + 'static) -> T {
        let executor = LocalExecutorBuilder::default().spawn(move || async move { work().await });
        executor.unwrap().join().unwrap()
    }

    #[test]
    fn many_writes_at_once_put_every_piece_in_its_place_and_give_the_memory_back() {
        let dir = crate::temp_dir();
        let path = dir.path().join("many");
        let at = path.clone();
        run(async move || {
            let file = Rc::new(file(&at).await);
            // Writes beyond the ring's depth are refused and write nothing.
            let count = GATHER_DEPTH as usize + 8;
            let writes = (0..count).map(async |number| {
                let buffers = pieces(3, number);
                let pos = (number * 3 * PIECE) as u64;
                let written = write(&file, &buffers, pos, number % 2 == 0).await;
                let back = buffers.into_iter().all(|b| Rc::try_unwrap(b).is_ok());
                assert!(back, "a completed write holds no memory");
                written.map(|written| written.unwrap())
            });

            let ended = futures::future::join_all(writes).await;
            let whole = ended.iter().filter(|w| **w == Some(3 * PIECE)).count();
            assert_eq!((whole, count - whole), (GATHER_DEPTH as usize, 8));

            let too_many = pieces(GATHER_PIECES_MAX + 1, 0);
            assert!(write(&file, &too_many, 0, false).await.is_none());

            // The ring has room again.
            let again = write(&file, &pieces(3, 0), 0, false).await;
            assert_eq!(again.unwrap().unwrap(), 3 * PIECE);
        });

        let bytes = std::fs::read(&path).unwrap();
        assert_eq!(bytes.len(), GATHER_DEPTH as usize * 3 * PIECE);
        for (at, piece) in bytes.chunks(PIECE).enumerate() {
            assert_eq!(piece, [(at / 3 + at % 3) as u8; PIECE]);
        }
        dir.close().unwrap();
    }

    #[test]
    fn os_errors_are_returned_and_each_executor_of_a_thread_has_its_own_ring() {
        let dir = crate::temp_dir();
        let path = dir.path().join("read-only");
        std::fs::write(&path, [0; 4096]).unwrap();
        let at = path.clone();
        let thread = std::thread::spawn(move || {
            for _ in 0..2 {
                let executor = LocalExecutorBuilder::default().make().unwrap();
                executor.run(async {
                    let file = Rc::new(DmaFile::open(&at).await.unwrap());
                    let error = write(&file, &pieces(2, 0), 0, false).await;
                    let error = error.unwrap().unwrap_err();
                    assert_eq!(error.raw_os_error(), Some(nix::libc::EBADF));
                });
            }
        });
        thread.join().unwrap();
        dir.close().unwrap();
    }

    #[test]
    fn an_abandoned_write_ends_before_its_memory_is_freed() {
        let dir = crate::temp_dir();
        let path = dir.path().join("dropped");
        let at = path.clone();
        run(async move || {
            let file = Rc::new(file(&at).await);
            let buffers = pieces(64, 7);
            let weak = Rc::downgrade(&buffers[0]);
            let mut waiting = Box::pin(write(&file, &buffers, 0, false));
            assert!(futures::poll!(&mut waiting).is_pending());
            drop(waiting);
            drop(buffers);
            assert!(weak.upgrade().is_some(), "the ring holds it");
            assert_eq!(Rc::strong_count(&file), 2, "and its file");
        });
        assert_eq!(std::fs::read(&path).unwrap()[63 * PIECE..], vec![70; PIECE]);
        dir.close().unwrap();
    }
}
