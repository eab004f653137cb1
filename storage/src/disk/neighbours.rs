//! Nodes that share a disk: who of them makes records durable right now, and whose copies have the disk.
//!
//! A disk serves in the order of arrival, whoever asks. Where several nodes have their data on one, the copies of each are in
//! the way of the others' durable writes as much as of its own. So nodes of one user count such writes on a board that
//! they share, a page of memory that is named for the disk, and their copies take turns there.
//!
//! What this file keeps true: whoever cannot share a board has one of its own, and all else is the same; a node that ended in
//! the middle of a write is waited for once more at most; every wait has an end, whatever the others do. (One that
//! hangs in such a write costs the others' copies a third of their time.)

use crate::limits::{DISK_NODES_MOST, DISK_TURN_MOST, DISK_WRITES_MOST};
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

/// Where memory with a name is.
const SHARED_MEMORY: &str = "/dev/shm";
/// Of the board's layout; boards of another version have another name.
const VERSION: u32 = 1;
/// In the word of the turn, beside the number of who has it: others wait.
const WAITED: u32 = 1 << 31;

/// What is shared. All of it begins as zeros.
#[derive(Debug)]
#[repr(C)]
struct Board {
    /// 1: some copy waits, and wants to be told.
    waited_for: AtomicU32,
    /// How often copies were told.
    told: AtomicU32,
    /// The seat whose copies have the disk, counted from 1; 0: nobody's.
    turn: AtomicU32,
    /// The same of the seat whose copies write.
    writes: AtomicU32,
    /// Urgent writes that are under way, of the node in each seat.
    under_way: [AtomicU32; DISK_NODES_MOST],
}

/// A node's place at a board.
#[derive(Debug)]
pub(super) struct Seat {
    board: &'static Board,
    at: usize,
    /// Keeps the seat: its byte with the seat's number is locked for as long as the node lives. None where nobody else is.
    file: Option<File>,
}

static SEAT: OnceLock<Seat> = OnceLock::new();

/// Has the copies of this process and of others that have called this for a directory on the same disk let durable writes of
/// them all go first. The first call counts.
///
/// # Errors
/// Those of the system; and where somebody else has made what is to be shared. This process goes on by itself then.
pub fn share_disk(dir: &Path) -> io::Result<()> {
    let name = format!(
        "narad-{}-{:x}-v{VERSION}",
        nix::unistd::geteuid(),
        dir.metadata()?.dev()
    );
    let seat = Seat::take(&Path::new(SHARED_MEMORY).join(name))?;
    let _ = SEAT.set(seat);
    Ok(())
}

/// This process's.
pub(super) fn seat() -> &'static Seat {
    static OWN: Board = Board {
        waited_for: AtomicU32::new(0),
        told: AtomicU32::new(0),
        turn: AtomicU32::new(0),
        writes: AtomicU32::new(0),
        under_way: [const { AtomicU32::new(0) }; DISK_NODES_MOST],
    };
    static ALONE: Seat = Seat {
        board: &OWN,
        at: 0,
        file: None,
    };
    SEAT.get().unwrap_or(&ALONE)
}

impl Seat {
    /// A free one at the board in this file, which is made where there is none.
    fn take(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .custom_flags(libc::O_NOFOLLOW)
            .open(path)?;
        let made = file.metadata()?;
        let own = made.uid() == nix::unistd::geteuid().as_raw();
        // Another name would be that of some file of the user's.
        let alone = made.is_file() && made.nlink() == 1;
        if !(own && alone && made.mode() & 0o077 == 0) {
            // Whoever can write to it could take the memory away.
            let told = format!(
                "{} is open to others, or no file of its own; remove it",
                path.display()
            );
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, told));
        }
        let len = NonZeroUsize::new(size_of::<Board>()).expect("a board has fields");
        posix_fallocate(&file, 0, len.get() as libc::off_t)?;
        let access = ProtFlags::PROT_READ | ProtFlags::PROT_WRITE;
        // SAFETY: a new mapping, which nothing ever unmaps.
        let memory = unsafe { mmap(None, len, access, MapFlags::MAP_SHARED, &file, 0)? };
        // SAFETY: the file has that length, and nobody but this user could make it shorter; a page begins at a multiple of any
        // alignment; the fields are atomic numbers, for which all bytes are good.
        let board = unsafe { memory.cast::<Board>().as_ref() };
        // Opened anew: the mapping keeps what it was made with, and locks would stay for as long.
        let same = format!("/proc/self/fd/{}", file.as_raw_fd());
        let file = OpenOptions::new().read(true).write(true).open(same)?;
        for at in 0..DISK_NODES_MOST {
            if lock(&file, at, libc::F_WRLCK) {
                board.under_way[at].store(0, Ordering::SeqCst);
                return Ok(Self {
                    board,
                    at,
                    file: Some(file),
                });
            }
        }
        let told = format!("{DISK_NODES_MOST} nodes share this disk already");
        Err(io::Error::new(io::ErrorKind::QuotaExceeded, told))
    }

    /// An urgent write of this node begins.
    pub(super) fn begins(&self) {
        self.board.under_way[self.at].fetch_add(1, Ordering::SeqCst);
    }

    /// One has ended. Whether copies are to be [told](Self::tell).
    #[must_use]
    pub(super) fn ends(&self) -> bool {
        let last = self.board.under_way[self.at].fetch_sub(1, Ordering::SeqCst) == 1;
        last && self.board.waited_for.load(Ordering::SeqCst) != 0
    }

    /// Wakes copies that wait. Never blocks.
    pub(super) fn tell(&self) {
        if self.board.waited_for.swap(0, Ordering::SeqCst) != 0 {
            self.board.told.fetch_add(1, Ordering::SeqCst);
            futex(&self.board.told, libc::FUTEX_WAKE, i32::MAX as u32, None);
        }
    }

    /// An urgent write of some node at the board is under way.
    pub(super) fn is_busy(&self) -> bool {
        let of = &self.board.under_way;
        of.iter().any(|one| one.load(Ordering::SeqCst) != 0)
    }

    /// Blocks until none is, for so long at most; whether none is.
    pub(super) fn wait(&self, most: Duration) -> bool {
        let until = Instant::now() + most;
        loop {
            let told = self.board.told.load(Ordering::SeqCst);
            // Before the look: whoever ends a write after it sees this.
            self.board.waited_for.store(1, Ordering::SeqCst);
            if !self.is_busy() {
                return true;
            }
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return false;
            }
            futex(&self.board.told, libc::FUTEX_WAIT, told, Some(left));
        }
    }

    /// The disk, for one request of a copy, as soon as no other copy has it. Who has waited for [`DISK_TURN_MOST`] takes it
    /// all the same: whoever has it may have ended, or hang.
    pub(super) fn turn(&self) -> DiskTurn<'_> {
        self.take_turn(&self.board.turn, DISK_TURN_MOST)
    }

    /// The same for a chunk of a copy that is written and flushed piece by piece.
    pub(super) fn writes(&self) -> DiskTurn<'_> {
        self.take_turn(&self.board.writes, DISK_WRITES_MOST)
    }

    /// Threads of a node wait for one another as well. (Where one has taken over from another, the first end ends the turn of both.)
    fn take_turn<'a>(&'a self, word: &'a AtomicU32, most: Duration) -> DiskTurn<'a> {
        let alone = self.file.is_none();
        if alone {
            return DiskTurn(None);
        }
        let until = Instant::now() + most;
        let mut own = self.number();
        while let Err(held) = word.compare_exchange(0, own, Ordering::SeqCst, Ordering::SeqCst) {
            // There may be more who wait.
            own = self.number() | WAITED;
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                word.store(own, Ordering::SeqCst);
                break;
            }
            let waited = held | WAITED;
            let said = word.compare_exchange(held, waited, Ordering::SeqCst, Ordering::SeqCst);
            if said.is_ok() {
                futex(word, libc::FUTEX_WAIT, waited, Some(left));
            }
        }
        DiskTurn(Some((self, word)))
    }

    fn number(&self) -> u32 {
        u32::try_from(self.at + 1).expect("a board has few seats")
    }

    /// Writes of nodes that have ended are not under way.
    pub(super) fn forget_ended(&self) {
        // One at a time: a lock of the file is the whole process's.
        static LOOKS: Mutex<()> = Mutex::new(());
        let Some(file) = &self.file else { return };
        let _one = LOOKS.lock().unwrap_or_else(PoisonError::into_inner);
        for (at, under_way) in self.board.under_way.iter().enumerate() {
            let other = at != self.at && under_way.load(Ordering::SeqCst) != 0;
            // Nobody can take the seat meanwhile.
            if other && lock(file, at, libc::F_WRLCK) {
                under_way.store(0, Ordering::SeqCst);
                lock(file, at, libc::F_UNLCK);
            }
        }
    }
}

/// The disk is a copy's until this is dropped; not where it is empty.
#[derive(Debug)]
pub(super) struct DiskTurn<'a>(Option<(&'a Seat, &'a AtomicU32)>);

impl Drop for DiskTurn<'_> {
    fn drop(&mut self) {
        let Some((seat, word)) = self.0 else { return };
        let own = |held: u32| (held & !WAITED == seat.number()).then_some(0);
        let was = word.fetch_update(Ordering::SeqCst, Ordering::SeqCst, own);
        if was.is_ok_and(|was| was & WAITED != 0) {
            futex(word, libc::FUTEX_WAKE, 1, None);
        }
    }
}

/// Locks a byte of the file, or unlocks it: until the file is closed, which the end of a process does. Whether that was possible.
fn lock(file: &File, at: usize, how: libc::c_int) -> bool {
    let range = libc::flock {
        l_type: how as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: at as libc::off_t,
        l_len: 1,
        l_pid: 0,
    };
    fcntl(file, FcntlArg::F_OFD_SETLK(&range)).is_ok()
}

/// futex(2) on a number that processes may share. Every outcome is one on which the caller looks again.
fn futex(on: &AtomicU32, operation: libc::c_int, value: u32, most: Option<Duration>) {
    let most = most.map(|most| libc::timespec {
        tv_sec: most.as_secs() as libc::time_t,
        tv_nsec: libc::c_long::from(most.subsec_nanos()),
    });
    let most = most.as_ref().map_or(std::ptr::null(), std::ptr::from_ref);
    // SAFETY: the number and the time outlive the call, and the kernel writes to neither.
    unsafe { libc::syscall(libc::SYS_futex, on.as_ptr(), operation, value, most, 0, 0) };
}

#[cfg(test)]
mod tests {
    use super::Seat;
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

    fn join(file: &NamedTempFile) -> Seat {
        Seat::take(file.path()).unwrap()
    }

    #[test]
    fn copies_of_one_node_wait_for_writes_of_another() {
        let file = shared_file();
        let (one, other) = (join(&file), join(&file));
        assert_ne!(one.at, other.at);
        assert!(other.wait(SHORT), "nothing is under way");
        one.begins();
        one.begins();
        assert!(other.is_busy() && !other.wait(SHORT));
        one.tell();
        let copy = std::thread::spawn(move || other.wait(LONG));
        // It says so just before it sleeps.
        while one.board.waited_for.load(Ordering::SeqCst) == 0 {
            std::thread::yield_now();
        }
        assert!(!one.ends(), "another one is under way");
        assert!(one.ends());
        one.tell();
        assert!(copy.join().unwrap());
    }

    #[test]
    fn a_write_of_a_node_that_has_ended_is_not_under_way() {
        let file = shared_file();
        let (one, other) = (join(&file), join(&file));
        one.begins();
        other.forget_ended();
        assert!(other.is_busy(), "it lives");
        let at = one.at;
        // As the end of a process does.
        drop(one);
        assert!(!other.wait(SHORT));
        other.forget_ended();
        assert!(other.wait(SHORT));
        let next = join(&file);
        assert_eq!(next.at, at, "its seat is free");
        next.begins();
        drop(next);
        assert!(!join(&file).is_busy(), "whoever takes it begins anew");
    }

    #[test]
    fn copies_of_nodes_on_a_disk_take_turns() {
        const ROUNDS: u64 = 2_000;
        let file = shared_file();
        let (at_it, together) = (AtomicU64::new(0), AtomicU64::new(0));
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    let seat = join(&file);
                    for _ in 0..ROUNDS {
                        // Nobody loses a turn to a busy machine.
                        let turn =
                            seat.take_turn(&seat.board.turn, std::time::Duration::from_secs(600));
                        let others = at_it.fetch_add(1, Ordering::SeqCst);
                        together.fetch_add(others.min(1), Ordering::SeqCst);
                        std::thread::sleep(std::time::Duration::from_micros(20));
                        at_it.fetch_sub(1, Ordering::SeqCst);
                        drop(turn);
                    }
                });
            }
        });
        assert_eq!(together.into_inner(), 0);
    }

    #[test]
    fn whoever_has_waited_for_long_takes_the_disk() {
        let file = shared_file();
        let (one, other) = (join(&file), join(&file));
        let whose = || one.board.turn.load(Ordering::SeqCst) & !super::WAITED;
        let kept = one.turn();
        assert_eq!(whose(), one.number());
        let next = other.turn();
        assert_eq!(whose(), other.number());
        drop(kept);
        assert_eq!(whose(), other.number(), "it is not that one's any more");
        drop(next);
        assert_eq!(whose(), 0);
    }

    #[test]
    fn a_node_reads_while_another_writes_and_two_do_not_write_at_once() {
        let file = shared_file();
        let (one, other) = (join(&file), join(&file));
        let writes = one.writes();
        let whose = |word: &AtomicU32| word.load(Ordering::SeqCst) & !super::WAITED;
        drop(other.turn());
        assert_eq!(whose(&one.board.writes), one.number());
        let next = std::thread::spawn(move || {
            drop(other.writes());
            other.number()
        });
        while one.board.writes.load(Ordering::SeqCst) == one.number() {
            std::thread::yield_now();
        }
        drop(writes);
        assert_ne!(next.join().unwrap(), one.number());
        assert_eq!(whose(&one.board.writes), 0);
    }

    #[test]
    fn a_board_that_others_can_write_to_is_refused() {
        let file = shared_file();
        let open = std::fs::Permissions::from_mode(0o666);
        std::fs::set_permissions(file.path(), open).unwrap();
        let refused = Seat::take(file.path()).unwrap_err();
        assert!(refused.to_string().contains("remove it"), "{refused}");
    }

    #[test]
    fn a_board_has_so_many_seats_and_no_more() {
        let file = shared_file();
        let taken: Vec<_> = (0..super::DISK_NODES_MOST).map(|_| join(&file)).collect();
        assert!(Seat::take(file.path()).is_err());
        drop(taken);
        join(&file);
    }
}
