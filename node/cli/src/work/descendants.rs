//! Finds the descendants of this process in `/proc`.
//!
//! Invariants: nothing here allocates or takes a lock, since it runs in a fork of a program with
//! threads.

use nix::fcntl::{OFlag, open};
use nix::libc;
use nix::sys::stat::Mode;
use nix::unistd::{Pid, getpid, read};
use std::ffi::CStr;
use std::fmt::Display;
use std::io::Write;
use std::mem::offset_of;
use std::os::fd::{AsRawFd, RawFd};

/// The process groups that one search finds. The next search finds further ones.
const GROUPS_MAX: usize = 4_096;
/// The longest chain of parents that is followed, so that process ids which are used again make no
/// endless loop.
const DEPTH_MAX: usize = 4_096;

/// What `/proc/PID/stat` says about a process.
#[derive(Clone, Copy)]
struct Process {
    id: i32,
    parent: i32,
    group: i32,
    start_ticks: u64,
}

impl Process {
    fn read(id: impl Display) -> Option<Self> {
        let mut path = [0; 32];
        let mut bytes = [0; 1_024];
        write!(&mut path[..], "/proc/{id}/stat").ok()?;
        let path = CStr::from_bytes_until_nul(&path).ok()?;
        let count = read(open(path, OFlag::O_RDONLY, Mode::empty()).ok()?, &mut bytes).ok()?;
        let bytes = &bytes[..count];
        // The name in parentheses can have any bytes.
        let id = bytes.split(|byte| *byte == b' ').next()?;
        let after_name = bytes.rsplit(|byte| *byte == b')').next()?;
        let field = |number: usize| str::from_utf8(after_name).ok()?.split(' ').nth(number - 2);
        Some(Self {
            id: str::from_utf8(id).ok()?.parse().ok()?,
            parent: field(4)?.parse().ok()?,
            group: field(5)?.parse().ok()?,
            start_ticks: field(22)?.parse().ok()?,
        })
    }

    /// `None` if a process in between has exited meanwhile, or cannot be seen.
    fn descends_from(mut self, ancestor: Self) -> Option<bool> {
        for _ in 0..DEPTH_MAX {
            if self.parent == ancestor.id {
                return Some(true);
            }
            if self.parent == 0 || self.start_ticks < ancestor.start_ticks {
                break;
            }
            self = Self::read(self.parent)?;
        }
        Some(false)
    }
}

/// The process groups of this process's descendants, without its own.
pub(super) struct ProcessGroups {
    ids: [i32; GROUPS_MAX],
    count: usize,
}

impl ProcessGroups {
    /// Without a `/proc` of this process's namespace, it finds only the `fallback`.
    pub(super) fn find(fallback: Pid) -> Self {
        let mut groups = Self {
            ids: [0; GROUPS_MAX],
            count: 0,
        };
        let Some(own) = Process::read("self").filter(|own| own.id == getpid().as_raw()) else {
            groups.add(fallback.as_raw());
            return groups;
        };
        for_each_number(c"/proc", |id, _| {
            let look = || {
                let process = Process::read(id)?;
                Some(process.descends_from(own)?.then_some(process.group))
            };
            // A process whose parent has just exited has a new parent at the second look.
            if let Some(Some(group @ 2..)) = look().or_else(look)
                && group != own.group
            {
                groups.add(group);
            }
        });
        groups
    }

    fn add(&mut self, group: i32) {
        if self.count < GROUPS_MAX && !self.ids[..self.count].contains(&group) {
            self.ids[self.count] = group;
            self.count += 1;
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Pid> {
        self.ids[..self.count].iter().copied().map(Pid::from_raw)
    }
}

/// Calls `visit` with each name in a directory that is a number, and with the descriptor that reads
/// the directory.
pub(super) fn for_each_number(directory: &CStr, mut visit: impl FnMut(i32, RawFd)) {
    let Ok(listing) = open(
        directory,
        OFlag::O_RDONLY | OFlag::O_DIRECTORY,
        Mode::empty(),
    ) else {
        return;
    };

    let fd = listing.as_raw_fd();
    let mut buffer = [0_u8; 4_096];
    loop {
        // SAFETY: the kernel writes at most the buffer's length. The C library's `opendir` would
        // allocate.
        let bytes_read =
            unsafe { libc::syscall(libc::SYS_getdents64, fd, buffer.as_mut_ptr(), buffer.len()) };
        let Ok(bytes_read @ 1..) = usize::try_from(bytes_read) else {
            return;
        };

        let mut entries = &buffer[..bytes_read];
        while !entries.is_empty() {
            let length_offset = offset_of!(libc::dirent64, d_reclen);
            let length = u16::from_ne_bytes([entries[length_offset], entries[length_offset + 1]]);
            let entry;
            (entry, entries) = entries.split_at(length.into());
            let name =
                CStr::from_bytes_until_nul(&entry[offset_of!(libc::dirent64, d_name)..]).ok();
            if let Some(number) = name.and_then(|name| name.to_str().ok()?.parse().ok()) {
                visit(number, fd);
            }
        }
    }
}
