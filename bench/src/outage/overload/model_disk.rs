//! A disk of a given speed: a file that FUSE serves one request at a time, under ext4.

use crate::outage::disk::Disk;
use fuser::{
    Errno, FileAttr, FileHandle, FileType, FopenFlags, INodeNo, LockOwner, OpenFlags, ReplyAttr,
    ReplyData, ReplyOpen, ReplyWrite, Request, WriteFlags,
};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, UNIX_EPOCH};

/// Sparse, and beyond what a run writes.
const DISK_BYTES: u64 = 4 << 30;
/// So much time is made up for when the serving thread runs late.
const LATENESS_MAX: Duration = Duration::from_millis(10);

struct Drive {
    image: File,
    bytes_per_s: Arc<AtomicU64>,
    free_at: Mutex<Instant>,
}

impl Drive {
    fn take_time(&self, bytes: usize) {
        let bytes_per_s = self.bytes_per_s.load(Relaxed);

        let now = Instant::now();
        let mut free_at = self.free_at.lock().expect("no holder panics");
        *free_at = (now - LATENESS_MAX).max(*free_at);
        *free_at += Duration::from_secs_f64(bytes as f64 / bytes_per_s as f64);
        std::thread::sleep(free_at.saturating_duration_since(now));
    }
}

impl fuser::Filesystem for Drive {
    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attributes = FileAttr {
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
        reply.attr(&Duration::from_secs(3_600), &attributes);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        position: u64,
        len: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let mut bytes = vec![0; len as usize];
        self.take_time(bytes.len());
        match self.image.read_at(&mut bytes, position) {
            Ok(count) => reply.data(&bytes[..count]),
            Err(_) => reply.error(Errno::EIO),
        }
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        position: u64,
        bytes: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        self.take_time(bytes.len());
        match self.image.write_all_at(bytes, position) {
            Ok(()) => reply.written(bytes.len() as u32),
            Err(_) => reply.error(Errno::EIO),
        }
    }
}

pub(super) struct ModelDisk {
    /// It is unmounted before its drive ends.
    pub(super) disk: Disk,
    bytes_per_s: Arc<AtomicU64>,
    _session: fuser::BackgroundSession,
}

impl ModelDisk {
    /// Mounts a disk in `parent`. It is fast until [`Self::limit`].
    pub(super) fn mount(parent: &Path) -> io::Result<Self> {
        let image = tempfile::tempfile_in(parent)?;
        image.set_len(DISK_BYTES)?;
        let bytes_per_s = Arc::new(AtomicU64::new(u64::MAX));
        let drive = Drive {
            image,
            bytes_per_s: bytes_per_s.clone(),
            free_at: Instant::now().into(),
        };

        let served = parent.join("disk.img");
        File::create(&served)?;
        let session = fuser::spawn_mount(drive, served, &fuser::Config::default())?;
        Ok(Self {
            disk: Disk::mount(&parent.join("disk"))?,
            bytes_per_s,
            _session: session,
        })
    }

    pub(super) fn limit(&self, bytes_per_s: u64) {
        self.bytes_per_s.store(bytes_per_s, Relaxed);
    }
}
