//! The bare loop's way with `splice`: the memory and the system calls of a node that lends.
//!
//! Invariants: a slot is used again only after the receiver has read it; without a free slot, a
//! chunk goes from the file into the pipe.

use crate::rig::ring::CHUNK_BYTES;
use narad_wire::limits::{BULK_RECEIPT_BYTES, BULK_STREAM_POOL_BYTES};
use narad_wire::runtime::pages::{HUGE_PAGE_BYTES, HugePages};
use nix::fcntl::{FcntlArg, OFlag, SpliceFFlags, fcntl, splice, vmsplice};
use nix::sys::socket::{MsgFlags, recv};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, IoSlice};
use std::net::TcpStream;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::FileExt as _;

/// The receiver sends one byte whenever it has read so many chunks.
pub(super) const RECEIPT_CHUNKS: usize = BULK_RECEIPT_BYTES as usize / CHUNK_BYTES;
const SLOTS: usize = BULK_STREAM_POOL_BYTES / CHUNK_BYTES;

/// The pipe and the slots of one stream.
pub(super) struct Lender {
    pipe_out: OwnedFd,
    pipe_in: OwnedFd,
    memory: HugePages,
    /// The last of them is used next, so pages that are never needed stay untouched.
    free_slots: Vec<usize>,
    /// Each slot with the number of chunks that the receiver must read to free it.
    lent_slots: VecDeque<(usize, usize)>,
    sent_chunks: usize,
    taken_chunks: usize,
}

impl Lender {
    pub(super) fn new() -> io::Result<Self> {
        let (pipe_out, pipe_in) = nix::unistd::pipe2(OFlag::O_CLOEXEC)?;
        let size = i32::try_from(CHUNK_BYTES).map_err(io::Error::other)?;
        fcntl(&pipe_in, FcntlArg::F_SETPIPE_SZ(size))?;
        Ok(Self {
            pipe_out,
            pipe_in,
            memory: HugePages::map(BULK_STREAM_POOL_BYTES / HUGE_PAGE_BYTES)?,
            free_slots: (0..SLOTS).rev().collect(),
            lent_slots: VecDeque::new(),
            sent_chunks: 0,
            taken_chunks: 0,
        })
    }

    /// Sends one chunk.
    pub(super) fn send(
        &mut self,
        file: &File,
        at: u64,
        len: usize,
        out: &TcpStream,
    ) -> io::Result<()> {
        self.take_receipts(out);
        self.sent_chunks += 1;

        let slot = self.free_slots.pop();
        let memory = slot.map(|slot| &mut self.memory.bytes_mut()[slot * CHUNK_BYTES..][..len]);
        let lent = match memory {
            Some(memory) => file.read_exact_at(memory, at).map(|()| Some(&*memory))?,
            None => None,
        };
        self.lent_slots
            .extend(slot.map(|slot| (slot, self.sent_chunks)));

        let flags = SpliceFFlags::SPLICE_F_MOVE | SpliceFFlags::SPLICE_F_MORE;
        let mut from = i64::try_from(at).map_err(io::Error::other)?;
        let mut sent = 0;
        while sent < len {
            let piped = match lent {
                // SAFETY: no page is given away, and a slot is reused only after its receipt.
                Some(bytes) => unsafe {
                    vmsplice(&self.pipe_in, &[IoSlice::new(&bytes[sent..])], flags)?
                },
                None => splice(
                    file,
                    Some(&mut from),
                    &self.pipe_in,
                    None,
                    len - sent,
                    flags,
                )?,
            };
            if piped == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }

            let end = sent + piped;
            while sent < end {
                sent += splice(&self.pipe_out, None, out, None, end - sent, flags)?;
            }
        }
        Ok(())
    }

    fn take_receipts(&mut self, out: &TcpStream) {
        let receipts = recv(out.as_raw_fd(), &mut [0; 64], MsgFlags::MSG_DONTWAIT);
        self.taken_chunks += receipts.unwrap_or(0) * RECEIPT_CHUNKS;

        let is_free = |(_, until): &mut (usize, usize)| *until <= self.taken_chunks;
        while let Some((slot, _)) = self.lent_slots.pop_front_if(is_free) {
            self.free_slots.push(slot);
        }
    }
}
