//! Starts a job's command without copying a process: the worker writes the `execve` call into a
//! file in memory, and a supervisor runs it in a child that borrows its memory.
//!
//! The standard library's `execvp` would give any file that the kernel refuses to the shell, whose
//! complaint looks like a failed job.
//!
//! Invariants: apart from [`write_call`], nothing here allocates or takes a lock.

use nix::errno::Errno;
use nix::libc;
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::mman::{MapFlags, ProtFlags, mmap, munmap};
use nix::sys::signal::{SigHandler, SigSet, Signal, signal};
use nix::sys::stat::fstat;
use nix::unistd::{Pid, dup2_stderr, dup2_stdin, setsid};
use std::ffi::c_void;
use std::fs::File;
use std::io::{self, Write};
use std::num::NonZeroUsize;
use std::os::fd::{BorrowedFd, RawFd};
use std::ptr::NonNull;

const WORD_BYTES: usize = size_of::<usize>();
/// The child's stack. It makes a few system calls before its `execve`.
const STACK_BYTES: usize = 32 << 10;
/// Linux's `fcntl` command that chooses the signal of `O_ASYNC`. The crate `libc` does not name it.
const F_SETSIG: libc::c_int = 10;

/// The file has the offsets of the program, the arguments and the variables, and then their
/// strings. A zero ends each of the last two lists.
pub(super) fn write_call(file: &[u8], args: &[&[u8]], variables: &[&[u8]]) -> io::Result<File> {
    let listed = [file].into_iter().chain(args.iter().copied()).map(Some);
    let listed = listed
        .chain([None])
        .chain(variables.iter().copied().map(Some))
        .chain([None]);

    let mut bytes = vec![0; (args.len() + variables.len() + 3) * WORD_BYTES];
    for (index, text) in listed.enumerate() {
        let Some(text) = text else { continue };
        if text.contains(&0) {
            return Err(Errno::EINVAL.into());
        }

        let offset = bytes.len().to_ne_bytes();
        bytes[index * WORD_BYTES..][..WORD_BYTES].copy_from_slice(&offset);
        bytes.extend_from_slice(text);
        bytes.push(0);
    }

    let mut call = File::from(memfd_create(c"narad-call", MFdFlags::MFD_CLOEXEC)?);
    call.write_all(&bytes)?;
    Ok(call)
}

/// A private mapping of what [`write_call`] has written, with addresses in place of offsets.
struct Call {
    start: NonNull<c_void>,
    size_bytes: NonZeroUsize,
    /// The index of the first variable's word.
    variables: usize,
}

impl Call {
    fn map(file: BorrowedFd<'_>) -> nix::Result<Self> {
        let size_bytes = NonZeroUsize::new(fstat(file)?.st_size as usize).ok_or(Errno::EINVAL)?;
        let access = ProtFlags::PROT_READ | ProtFlags::PROT_WRITE;
        // SAFETY: the kernel chooses the address, and nobody writes to the file any more.
        let start = unsafe { mmap(None, size_bytes, access, MapFlags::MAP_PRIVATE, file, 0) }?;

        // SAFETY: the mapping is aligned, and its first word is the offset at which its words end.
        let words = unsafe {
            let first = start.cast::<usize>();
            std::slice::from_raw_parts_mut(first.as_ptr(), first.read() / WORD_BYTES)
        };
        for word in words.iter_mut().filter(|word| **word != 0) {
            *word += start.as_ptr().expose_provenance();
        }

        Ok(Self {
            start,
            size_bytes,
            variables: words.iter().take_while(|word| **word != 0).count() + 1,
        })
    }

    /// Returns only if `execve` fails.
    fn exec(&self) -> Errno {
        let words = self.start.cast::<*const libc::c_char>().as_ptr();
        // SAFETY: both lists end with a null, and they and their strings lie in the mapping.
        unsafe { libc::execve(words.read(), words.add(1), words.add(self.variables)) };
        Errno::last()
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        // SAFETY: the child has left the mapping, by `execve` or by its end.
        let _ = unsafe { munmap(self.start, self.size_bytes.get()) };
    }
}

/// The files with which a command begins.
pub(super) struct Streams<'a> {
    pub(super) input: BorrowedFd<'a>,
    pub(super) errors: BorrowedFd<'a>,
    /// The ends of a pipe that only the supervisor holds. When one closes, the kernel kills the
    /// command's process group, so even a SIGKILL for the supervisor ends that group.
    pub(super) leash: [RawFd; 2],
}

struct Child<'a> {
    call: Call,
    streams: Streams<'a>,
    failure: Option<Errno>,
}

/// Returns when the command runs. After an error, a child may remain to be collected.
pub(super) fn start(call: BorrowedFd<'_>, streams: Streams<'_>) -> nix::Result<Pid> {
    let mut child = Child {
        call: Call::map(call)?,
        streams,
        failure: None,
    };

    let mut stack = [0_u128; STACK_BYTES / size_of::<u128>()];
    let top = stack.as_mut_ptr_range().end.cast();
    let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::SIGCHLD;
    // SAFETY: this process stands still until the child is done with its stack and with `child`.
    let pid =
        Errno::result(unsafe { libc::clone(run_child, top, flags, (&raw mut child).cast()) })?;

    child.failure.map_or(Ok(Pid::from_raw(pid)), Err)
}

extern "C" fn run_child(child: *mut c_void) -> libc::c_int {
    // SAFETY: `start` has passed this value, and waits.
    let child = unsafe { &mut *child.cast::<Child<'_>>() };

    let failure = detach(&child.streams).err();
    child.failure = Some(failure.unwrap_or_else(|| child.call.exec()));
    1
}

/// Gives the command its own session and streams, and the signals of an ordinary program.
fn detach(streams: &Streams<'_>) -> nix::Result<()> {
    dup2_stdin(streams.input)?;
    dup2_stderr(streams.errors)?;

    let group = setsid()?;
    for end in streams.leash {
        for (setting, value) in [
            (libc::F_SETOWN, -group.as_raw()),
            (F_SETSIG, libc::SIGKILL),
            (libc::F_SETFL, libc::O_ASYNC),
        ] {
            // SAFETY: the descriptor is open, and these `fcntl` commands take an integer argument.
            Errno::result(unsafe { libc::fcntl(end, setting, value) })?;
        }
    }

    // The worker may have been started with these ignored, as a script's background job is.
    for stop in [Signal::SIGINT, Signal::SIGTERM] {
        // SAFETY: the default disposition installs no handler.
        unsafe { signal(stop, SigHandler::SigDfl) }?;
    }

    // The command would otherwise inherit the supervisor's blocked signals.
    SigSet::empty().thread_set_mask()
}
