//! A drive, usually with a volatile write cache, under a real file system: a file served by FUSE,
//! on a loop device.
//!
//! Invariants: a write, direct or not, outlasts a power cut for certain only after the kernel has
//! flushed the drive.

use crate::sandbox::{command, run, sleep_ms};
use crate::support::wait_for;
use fuser::{
    Errno, FileAttr, FileHandle, FileType, FopenFlags, INodeNo, LockOwner, OpenFlags, Request,
    WriteFlags,
};
use nix::sched::{CloneFlags, unshare};
use rand::Rng;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

/// Sparse. Moves leave 1 GiB free.
const DISK_BYTES: u64 = 2 << 30;
/// Written as a whole or not at all.
const BLOCK_BYTES: u64 = 4_096;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Health {
    Good,
    /// Each flush takes so many ms.
    Slow(u64),
    /// Each write takes so many ms.
    SlowWrites(u64),
    /// Refuses writes of segments and their metadata; the file system's own succeed, so it stays
    /// mounted.
    RefusesData,
    /// Does so many more flushes; the next one never ends.
    Fading(u32),
    /// Its next read waits for another health.
    HoldsReads,
    /// Refuses everything.
    Dead,
    /// Confirms flushes that it does not do.
    Lying,
}

/// A file system and the drive's kind of cache.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Kind {
    /// The commands that make it, separated by `; `.
    pub(crate) mkfs: &'static str,
    /// The options of `mount`.
    pub(crate) options: &'static str,
    /// Without a cache the kernel sends no flushes, and takes shortcuts for O_DSYNC.
    pub(crate) has_cache: bool,
}

const USUAL: Kind = Kind {
    mkfs: "mkfs.ext4 -q -b 4096 -m 0 -N 8192 -J size=16 -E lazy_itable_init=0",
    options: "errors=remount-ro",
    has_cache: true,
};

struct State {
    has_cache: bool,
    image: File,
    cache: Vec<(u64, Vec<u8>)>,
    health: Health,
}

#[derive(Clone)]
struct Drive(Arc<Mutex<State>>);

impl fuser::Filesystem for Drive {
    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: fuser::ReplyAttr) {
        let attr = FileAttr {
            ino,
            size: DISK_BYTES,
            blocks: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o600,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            flags: 0,
            blksize: 512,
        };
        reply.attr(&Duration::from_secs(3_600), &attr);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: fuser::ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        at: u64,
        len: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: fuser::ReplyData,
    ) {
        while self.0.lock().unwrap().health == Health::HoldsReads {
            sleep_ms(5);
        }
        let state = self.0.lock().unwrap();
        let mut bytes = vec![0; len as usize];
        if state.health == Health::Dead || state.image.read_exact_at(&mut bytes, at).is_err() {
            return reply.error(Errno::EIO);
        }
        for (start, cached) in &state.cache {
            let from = at.max(*start);
            let to = (at + u64::from(len)).min(start + cached.len() as u64);
            if from < to {
                bytes[(from - at) as usize..(to - at) as usize]
                    .copy_from_slice(&cached[(from - start) as usize..(to - start) as usize]);
            }
        }
        reply.data(&bytes);
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        at: u64,
        bytes: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: fuser::ReplyWrite,
    ) {
        let health = self.0.lock().unwrap().health;
        if let Health::SlowWrites(ms) = health {
            sleep_ms(ms);
        }
        let mut state = self.0.lock().unwrap();
        match state.health {
            Health::Dead => reply.error(Errno::EIO),
            Health::RefusesData if bytes.starts_with(b"NRF1") || bytes.starts_with(b"NARAD") => {
                reply.error(Errno::EIO)
            }
            _ => {
                match state.has_cache {
                    true => state.cache.push((at, bytes.to_vec())),
                    false => state.image.write_all_at(bytes, at).unwrap(),
                }
                reply.written(bytes.len() as u32);
            }
        }
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: fuser::ReplyEmpty) {
        let health = self.0.lock().unwrap().health;
        if let Health::Slow(ms) = health {
            sleep_ms(ms);
        }
        while self.0.lock().unwrap().health == Health::Fading(0) {
            sleep_ms(5);
        }
        let state = &mut *self.0.lock().unwrap();
        if let Health::Fading(left) = &mut state.health {
            *left = left.saturating_sub(1);
        }
        match state.health {
            Health::Dead => return reply.error(Errno::EIO),
            Health::Lying => {}
            _ => {
                for (at, bytes) in state.cache.drain(..) {
                    state.image.write_all_at(&bytes, at).unwrap();
                }
            }
        }
        reply.ok();
    }
}

pub(crate) struct Disk {
    drive: Drive,
    kind: Kind,
    pub(crate) dir: PathBuf,
}

/// A loop device keeps its cache mode for its next user.
impl Drop for Disk {
    fn drop(&mut self) {
        if !self.kind.has_cache {
            self.tell_kernel(true);
        }
    }
}

/// Mounts a disk at each of these, for the calling thread and what it starts from now on.
///
/// A process that is killed while it waits for its own FUSE file would never end. So the threads
/// that serve have descriptors of their own, whose closing aborts the wait, and are not in the
/// namespace whose end unmounts.
pub(crate) fn mount_all(dirs: impl Iterator<Item = PathBuf>) -> Vec<Disk> {
    mount_kinds(dirs.map(|dir| (dir, USUAL)))
}

/// As [`mount_all`], with a kind for each.
pub(crate) fn mount_kinds(dirs: impl Iterator<Item = (PathBuf, Kind)>) -> Vec<Disk> {
    let disks: Vec<_> = dirs.map(|(dir, kind)| Disk::new(dir, kind)).collect();
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    disks.iter().for_each(Disk::mount);
    disks
}

impl Disk {
    fn new(dir: PathBuf, kind: Kind) -> Self {
        let path = dir.with_extension("img");
        let served = dir.with_extension("drive");
        fs::create_dir(&dir).unwrap();
        File::create(&served).unwrap();
        let image = File::create_new(&path).unwrap();
        image.set_len(DISK_BYTES).unwrap();
        for step in kind.mkfs.split("; ") {
            run(command(step).arg(&path));
        }
        let drive = Drive(Arc::new(Mutex::new(State {
            has_cache: kind.has_cache,
            image,
            cache: Vec::new(),
            health: Health::Good,
        })));
        let server = drive.clone();
        std::thread::spawn(move || {
            unshare(CloneFlags::CLONE_FILES).unwrap();
            std::mem::forget(
                fuser::spawn_mount(server, served, &fuser::Config::default()).unwrap(),
            );
        })
        .join()
        .unwrap();
        Self { drive, kind, dir }
    }

    fn mount(&self) {
        run(
            command(&format!("mount -o loop,noatime,{}", self.kind.options))
                .arg(self.dir.with_extension("drive"))
                .arg(&self.dir),
        );
        self.tell_kernel(self.kind.has_cache);
    }

    /// Sets the cache mode of the loop device, if one is mounted.
    fn tell_kernel(&self, has_cache: bool) {
        let found = command("findmnt -no SOURCE --mountpoint")
            .arg(&self.dir)
            .output();
        let device = String::from_utf8(found.unwrap().stdout).unwrap();
        if let Some(name) = device.trim().strip_prefix("/dev/") {
            let mode = if has_cache {
                "write back"
            } else {
                "write through"
            };
            fs::write(format!("/sys/block/{name}/queue/write_cache"), mode).unwrap();
        }
    }

    pub(crate) fn is_dead(&self) -> bool {
        self.drive.0.lock().unwrap().health == Health::Dead
    }

    /// A dead one stays dead until its power has been cut.
    pub(crate) fn set(&self, health: Health) {
        if !self.is_dead() {
            self.drive.0.lock().unwrap().health = health;
        }
    }

    /// Each cached block survives with this probability. Mounts what is left, and says how many
    /// were dropped.
    pub(crate) fn cut_power(&self, survival: f64, rng: &mut impl Rng) -> u64 {
        self.set(Health::Dead);
        self.tell_kernel(true);
        // The kernel closes the files of a killed process's rings a little later.
        wait_for("the disk is unmounted", || {
            command("umount")
                .arg(&self.dir)
                .output()
                .unwrap()
                .status
                .success()
                .then_some(())
        });

        let mut state = self.drive.0.lock().unwrap();
        let mut dropped = 0;
        for (mut at, bytes) in std::mem::take(&mut state.cache) {
            let (head, rest) =
                bytes.split_at(bytes.len().min((BLOCK_BYTES - at % BLOCK_BYTES) as usize));
            for block in [head].into_iter().chain(rest.chunks(BLOCK_BYTES as usize)) {
                if rng.random_bool(survival) {
                    state.image.write_all_at(block, at).unwrap();
                } else {
                    dropped += 1;
                }
                at += block.len() as u64;
            }
        }
        state.health = Health::Good;
        drop(state);

        if self.kind.mkfs.contains("^has_journal") {
            // As a boot does. 1 means that it has corrected something.
            let checked = command("e2fsck -fy")
                .arg(self.dir.with_extension("img"))
                .output()
                .unwrap();
            assert!(matches!(checked.status.code(), Some(0 | 1)), "{checked:?}");
        }

        self.mount();
        dropped
    }

    /// A disk that fails as well may refuse it.
    pub(crate) fn fill(&self, leave_bytes: u64) -> std::io::Result<()> {
        let file = File::create(self.dir.join("ballast"))?;
        // Takes all that there is before it fails.
        let _ = nix::fcntl::posix_fallocate(&file, 0, DISK_BYTES as i64);
        file.set_len(file.metadata()?.len().saturating_sub(leave_bytes))?;
        file.sync_all()
    }

    pub(crate) fn heal(&self) {
        self.set(Health::Good);
        if fs::remove_file(self.dir.join("ballast")).is_ok() {
            self.sync();
        }
    }

    /// Commits the journal. `syncfs` would also report write errors that are long over.
    pub(crate) fn sync(&self) {
        File::open(&self.dir).unwrap().sync_all().unwrap();
    }
}

/// What is in a directory, in order; nothing where it cannot be read.
pub(crate) fn list(dir: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .collect();
    paths.sort();
    paths
}

pub(crate) fn name(path: &Path) -> &str {
    path.file_name().unwrap().to_str().unwrap()
}

#[test]
fn a_power_cut_drops_direct_writes_that_were_not_synced() {
    crate::sandbox::sandboxed(|dir| {
        let disk = mount_all([dir.join("disk")].into_iter()).remove(0);
        let file = disk.dir.join("file");
        let write = |how: &str| {
            run(command(&format!("dd bs=4096 count=1 oflag=direct {how}"))
                .arg(format!("of={}", file.display())))
        };
        // The journal's own flush, every few seconds, may come in between.
        wait_for("a write is dropped", || {
            write("if=/dev/urandom conv=fsync");
            let synced = fs::read(&file).unwrap();
            write("if=/dev/zero conv=notrunc");
            assert_eq!(fs::read(&file).unwrap(), [0; 4096]);
            disk.cut_power(0.0, &mut rand::rng());
            (fs::read(&file).unwrap() == synced).then_some(())
        });
    });
}
