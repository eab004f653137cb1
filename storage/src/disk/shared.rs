//! Write priority between nodes that share a disk.
//!
//! A disk serves requests in arrival order, so one node's copies delay the durable writes of every
//! node on the disk. Nodes of one user therefore map a page of shared memory that is named after
//! the disk. The page counts their priority writes and holds the locks that serialise their copies.
//!
//! Invariants: a node that cannot share the page uses a private one and otherwise behaves the same.
//! A node that died during a write causes at most one more wait. Every wait has a timeout; a node
//! that hangs in a priority write costs the others' copies a third of their time.

use crate::limits::{DISK_FLUSH_LOCK_TIMEOUT, DISK_NODES_MAX, DISK_REQUEST_LOCK_TIMEOUT};
use nix::fcntl::{FcntlArg, fcntl, posix_fallocate};
use nix::libc;
use nix::sys::mman::{MapFlags, ProtFlags, mmap};
use std::fs::{File, OpenOptions};
use std::io;
use std::num::NonZeroUsize;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

const SHARED_MEMORY: &str = "/dev/shm";
/// The version of [`SharedState`]'s layout; part of the file name.
const VERSION: u32 = 1;
/// Set in a lock word, beside the holder's number, while others wait for the lock.
const CONTENDED: u32 = 1 << 31;

/// The content of the shared page; initially all zeros.
#[derive(Debug)]
#[repr(C)]
struct SharedState {
    /// 1 while a copy waits for priority writes to end.
    has_waiters: AtomicU32,
    /// The futex on which copies wait; counts wake-ups.
    wake_count: AtomicU32,
    /// Held for one disk request of a copy: the holder's number, or 0 when free.
    request_lock: AtomicU32,
    /// Held while a copy writes and flushes a chunk; encoded like `request_lock`.
    flush_lock: AtomicU32,
    /// Priority writes in flight, by member.
    in_flight: [AtomicU32; DISK_NODES_MAX],
}

/// A node's membership among the nodes on one disk.
#[derive(Debug)]
pub(super) struct Member {
    shared: &'static SharedState,
    index: usize,
    /// Holds a lock on byte `index` of the shared file for the life of the node. `None` for a
    /// private page.
    file: Option<File>,
}

static MEMBER: OnceLock<Member> = OnceLock::new();

/// Makes this process's copies yield to the durable writes of all processes that call this function
/// for the same disk. Only the first call has an effect.
///
/// # Errors
/// The operating system's error, or a shared file that another user controls. The process then
/// coordinates only its own copies.
pub fn share_disk(dir: &Path) -> io::Result<()> {
    let name = format!(
        "narad-{}-{:x}-v{VERSION}",
        nix::unistd::geteuid(),
        dir.metadata()?.dev()
    );
    let member = Member::join(&Path::new(SHARED_MEMORY).join(name))?;
    let _ = MEMBER.set(member);
    Ok(())
}

/// This process's membership; a private one unless [`share_disk`] succeeded.
pub(super) fn member() -> &'static Member {
    static PRIVATE_STATE: SharedState = SharedState {
        has_waiters: AtomicU32::new(0),
        wake_count: AtomicU32::new(0),
        request_lock: AtomicU32::new(0),
        flush_lock: AtomicU32::new(0),
        in_flight: [const { AtomicU32::new(0) }; DISK_NODES_MAX],
    };
    static PRIVATE_MEMBER: Member = Member {
        shared: &PRIVATE_STATE,
        index: 0,
        file: None,
    };
    MEMBER.get().unwrap_or(&PRIVATE_MEMBER)
}

impl Member {
    /// Takes a free index in the shared file, which is created if it is missing.
    fn join(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .custom_flags(libc::O_NOFOLLOW)
            .open(path)?;

        let metadata = file.metadata()?;
        let is_own_file = metadata.uid() == nix::unistd::geteuid().as_raw();
        // A second hard link could make this one of the user's own files.
        let is_sole_link = metadata.is_file() && metadata.nlink() == 1;
        if !(is_own_file && is_sole_link && metadata.mode() & 0o077 == 0) {
            // Another writer could truncate the file under the mapping.
            let message = format!(
                "{} is open to others, or no file of its own; remove it",
                path.display()
            );
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
        }

        let len = NonZeroUsize::new(size_of::<SharedState>()).expect("the state has fields");
        posix_fallocate(&file, 0, len.get() as libc::off_t)?;
        let access = ProtFlags::PROT_READ | ProtFlags::PROT_WRITE;
        // SAFETY: a new mapping, which nothing ever unmaps.
        let memory = unsafe { mmap(None, len, access, MapFlags::MAP_SHARED, &file, 0)? };
        // SAFETY: the file has this length and only this user can shorten it; a page satisfies any
        // alignment; the fields are atomic integers, for which all bit patterns are valid.
        let shared = unsafe { memory.cast::<SharedState>().as_ref() };

        // Reopen the file: the mapping keeps the first open file description alive, and with it any
        // lock on that description.
        let descriptor_path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(descriptor_path)?;
        for index in 0..DISK_NODES_MAX {
            if lock(&file, index, libc::F_WRLCK) {
                shared.in_flight[index].store(0, Ordering::SeqCst);
                return Ok(Self {
                    shared,
                    index,
                    file: Some(file),
                });
            }
        }

        let message = format!("{DISK_NODES_MAX} nodes share this disk already");
        Err(io::Error::new(io::ErrorKind::QuotaExceeded, message))
    }

    /// Counts a priority write of this node.
    pub(super) fn begin_write(&self) {
        self.shared.in_flight[self.index].fetch_add(1, Ordering::SeqCst);
    }

    /// Ends a priority write. Returns whether copies wait to be [woken](Self::wake_copies).
    pub(super) fn end_write(&self) -> bool {
        let last = self.shared.in_flight[self.index].fetch_sub(1, Ordering::SeqCst) == 1;
        last && self.shared.has_waiters.load(Ordering::SeqCst) != 0
    }

    /// Wakes waiting copies. Never blocks.
    pub(super) fn wake_copies(&self) {
        if self.shared.has_waiters.swap(0, Ordering::SeqCst) != 0 {
            self.shared.wake_count.fetch_add(1, Ordering::SeqCst);
            futex(
                &self.shared.wake_count,
                libc::FUTEX_WAKE,
                i32::MAX as u32,
                None,
            );
        }
    }

    /// Whether any member has a priority write in flight.
    pub(super) fn is_busy(&self) -> bool {
        let in_flight = &self.shared.in_flight;
        in_flight
            .iter()
            .any(|writes| writes.load(Ordering::SeqCst) != 0)
    }

    /// Blocks until no priority write is in flight. Returns `false` on timeout.
    pub(super) fn wait(&self, timeout: Duration) -> bool {
        let until = Instant::now() + timeout;
        loop {
            let wake_count = self.shared.wake_count.load(Ordering::SeqCst);
            // Set before the check, so that a write that ends after the check sees the flag.
            self.shared.has_waiters.store(1, Ordering::SeqCst);
            if !self.is_busy() {
                return true;
            }
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return false;
            }
            futex(
                &self.shared.wake_count,
                libc::FUTEX_WAIT,
                wake_count,
                Some(left),
            );
        }
    }

    /// Locks the disk for one request of a copy. After [`DISK_REQUEST_LOCK_TIMEOUT`] the lock is
    /// stolen, because its holder may have died or may hang.
    pub(super) fn lock_request(&self) -> DiskLockGuard<'_> {
        self.acquire(&self.shared.request_lock, DISK_REQUEST_LOCK_TIMEOUT)
    }

    /// As [`Self::lock_request`], for a chunk that is written and flushed in pieces.
    pub(super) fn lock_flush(&self) -> DiskLockGuard<'_> {
        self.acquire(&self.shared.flush_lock, DISK_FLUSH_LOCK_TIMEOUT)
    }

    /// Threads of one node exclude each other too. If one steals the lock from another, the first
    /// release frees the lock for both.
    fn acquire<'a>(&'a self, word: &'a AtomicU32, timeout: Duration) -> DiskLockGuard<'a> {
        let is_private = self.file.is_none();
        if is_private {
            return DiskLockGuard(None);
        }

        let deadline = Instant::now() + timeout;
        let mut new_value = self.number();
        while let Err(current) =
            word.compare_exchange(0, new_value, Ordering::SeqCst, Ordering::SeqCst)
        {
            // Other waiters may remain, so keep the flag set.
            new_value = self.number() | CONTENDED;
            let time_left = deadline.saturating_duration_since(Instant::now());
            if time_left.is_zero() {
                // The holder may have died or may hang, so steal the lock.
                word.store(new_value, Ordering::SeqCst);
                break;
            }

            let contended = current | CONTENDED;
            let flagged =
                word.compare_exchange(current, contended, Ordering::SeqCst, Ordering::SeqCst);
            if flagged.is_ok() {
                futex(word, libc::FUTEX_WAIT, contended, Some(time_left));
            }
        }

        DiskLockGuard(Some((self, word)))
    }

    fn number(&self) -> u32 {
        u32::try_from(self.index + 1).expect("members are few")
    }

    /// Resets the write counts of nodes that have died.
    pub(super) fn clear_dead_members(&self) {
        // The threads of a process share the file's locks, so only one thread may probe.
        static PROBE_LOCK: Mutex<()> = Mutex::new(());
        let Some(file) = &self.file else { return };
        let _guard = PROBE_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        for (index, in_flight) in self.shared.in_flight.iter().enumerate() {
            let other = index != self.index && in_flight.load(Ordering::SeqCst) != 0;
            // The byte lock keeps a new node from taking the index meanwhile.
            if other && lock(file, index, libc::F_WRLCK) {
                in_flight.store(0, Ordering::SeqCst);
                lock(file, index, libc::F_UNLCK);
            }
        }
    }
}

/// Releases a disk lock on drop. Empty for a private page, which needs no lock.
#[derive(Debug)]
pub(super) struct DiskLockGuard<'a>(Option<(&'a Member, &'a AtomicU32)>);

impl Drop for DiskLockGuard<'_> {
    fn drop(&mut self) {
        let Some((member, word)) = self.0 else { return };
        let own = |current: u32| (current & !CONTENDED == member.number()).then_some(0);
        let was = word.fetch_update(Ordering::SeqCst, Ordering::SeqCst, own);
        if was.is_ok_and(|was| was & CONTENDED != 0) {
            futex(word, libc::FUTEX_WAKE, 1, None);
        }
    }
}

/// Locks or unlocks one byte of the file and returns whether that succeeded. A lock ends when the
/// file is closed, also by the death of the process.
fn lock(file: &File, index: usize, how: libc::c_int) -> bool {
    let range = libc::flock {
        l_type: how as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: index as libc::off_t,
        l_len: 1,
        l_pid: 0,
    };
    fcntl(file, FcntlArg::F_OFD_SETLK(&range)).is_ok()
}

/// futex(2) on a word that processes may share. The result is ignored, because callers check the
/// word again.
fn futex(on: &AtomicU32, operation: libc::c_int, value: u32, timeout: Option<Duration>) {
    let timeout = timeout.map(|timeout| libc::timespec {
        tv_sec: timeout.as_secs() as libc::time_t,
        tv_nsec: libc::c_long::from(timeout.subsec_nanos()),
    });
    let timeout = timeout
        .as_ref()
        .map_or(std::ptr::null(), std::ptr::from_ref);
    // SAFETY: the word and the timeout outlive the call, and the kernel writes to neither.
    unsafe {
        libc::syscall(
            libc::SYS_futex,
            on.as_ptr(),
            operation,
            value,
            timeout,
            0,
            0,
        )
    };
}

#[cfg(test)]
mod tests {
    use super::Member;
    use std::os::unix::fs::PermissionsExt as _;
    use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
    use std::time::Duration;
    use tempfile::NamedTempFile;

    /// Longer than any test runs.
    const LONG: Duration = Duration::from_secs(600);
    const SHORT: Duration = Duration::from_millis(1);

    /// An empty file in shared memory that only this user can write.
    fn shared_file() -> NamedTempFile {
        NamedTempFile::with_prefix_in("narad-test-", super::SHARED_MEMORY).unwrap()
    }

    fn join(file: &NamedTempFile) -> Member {
        Member::join(file.path()).unwrap()
    }

    #[test]
    fn copies_of_one_node_wait_for_writes_of_another() {
        let file = shared_file();
        let first = join(&file);
        let other = join(&file);
        assert_ne!(first.index, other.index);
        assert!(other.wait(SHORT), "nothing is under way");
        first.begin_write();
        first.begin_write();
        assert!(other.is_busy() && !other.wait(SHORT));
        first.wake_copies();
        let copy = std::thread::spawn(move || other.wait(LONG));
        // The copy sets the flag just before it sleeps.
        while first.shared.has_waiters.load(Ordering::SeqCst) == 0 {
            std::thread::yield_now();
        }
        assert!(!first.end_write(), "another one is under way");
        assert!(first.end_write());
        first.wake_copies();
        assert!(copy.join().unwrap());
    }

    #[test]
    fn the_writes_of_a_dead_node_are_cleared() {
        let file = shared_file();
        let first = join(&file);
        let other = join(&file);
        first.begin_write();
        other.clear_dead_members();
        assert!(other.is_busy(), "it lives");
        let index = first.index;
        // Closes the file, as the death of a process does.
        drop(first);
        assert!(!other.wait(SHORT));
        other.clear_dead_members();
        assert!(other.wait(SHORT));
        let next = join(&file);
        assert_eq!(next.index, index, "its index is free");
        next.begin_write();
        drop(next);
        assert!(!join(&file).is_busy(), "a new member starts without writes");
    }

    #[test]
    fn copies_of_nodes_on_one_disk_exclude_each_other() {
        const ROUNDS: u64 = 2_000;
        let file = shared_file();
        let holders = AtomicU64::new(0);
        let overlaps = AtomicU64::new(0);

        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    let member = join(&file);
                    for _ in 0..ROUNDS {
                        // The long timeout keeps a busy machine from causing a stolen lock.
                        let guard = member.acquire(
                            &member.shared.request_lock,
                            std::time::Duration::from_secs(600),
                        );
                        let others = holders.fetch_add(1, Ordering::SeqCst);
                        overlaps.fetch_add(others.min(1), Ordering::SeqCst);
                        std::thread::sleep(std::time::Duration::from_micros(20));
                        holders.fetch_sub(1, Ordering::SeqCst);
                        drop(guard);
                    }
                });
            }
        });

        assert_eq!(overlaps.into_inner(), 0);
    }

    #[test]
    fn a_lock_is_stolen_after_its_timeout() {
        let file = shared_file();
        let first = join(&file);
        let other = join(&file);
        let holder = || first.shared.request_lock.load(Ordering::SeqCst) & !super::CONTENDED;
        let kept = first.lock_request();
        assert_eq!(holder(), first.number());
        let next = other.lock_request();
        assert_eq!(holder(), other.number());
        drop(kept);
        assert_eq!(holder(), other.number(), "the lock was stolen");
        drop(next);
        assert_eq!(holder(), 0);
    }

    #[test]
    fn a_node_reads_while_another_writes_and_two_do_not_write_at_once() {
        let file = shared_file();
        let first = join(&file);
        let other = join(&file);
        let flush_lock = first.lock_flush();
        let holder = |word: &AtomicU32| word.load(Ordering::SeqCst) & !super::CONTENDED;
        drop(other.lock_request());
        assert_eq!(holder(&first.shared.flush_lock), first.number());
        let next = std::thread::spawn(move || {
            drop(other.lock_flush());
            other.number()
        });
        while first.shared.flush_lock.load(Ordering::SeqCst) == first.number() {
            std::thread::yield_now();
        }
        drop(flush_lock);
        assert_ne!(next.join().unwrap(), first.number());
        assert_eq!(holder(&first.shared.flush_lock), 0);
    }

    #[test]
    fn a_shared_file_that_others_can_write_is_refused() {
        let file = shared_file();
        let open = std::fs::Permissions::from_mode(0o666);
        std::fs::set_permissions(file.path(), open).unwrap();
        let refused = Member::join(file.path()).unwrap_err();
        assert!(refused.to_string().contains("remove it"), "{refused}");
    }

    #[test]
    fn the_number_of_members_is_bounded() {
        let file = shared_file();
        let taken: Vec<_> = (0..super::DISK_NODES_MAX).map(|_| join(&file)).collect();
        assert!(Member::join(file.path()).is_err());
        drop(taken);
        join(&file);
    }
}
