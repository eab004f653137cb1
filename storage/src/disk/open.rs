//! Opens a file with O_DIRECT, also while another task deletes or renames it.
//!
//! glommio 0.9 looks the path up again after it has opened the file, and panics if the path is gone
//! by then. So the file is opened twice, and glommio gets the name of the first descriptor, which
//! lasts.

use super::system_error;
use glommio::io::{DmaFile, OpenOptions};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::Path;

/// What a handle may do. Each mode includes the one before it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Read,
    Write,
    Create,
}

pub(super) async fn open_direct(path: &Path, mode: Mode, dsync: bool) -> io::Result<DmaFile> {
    let mut options = OpenOptions::new();
    options.read(true).write(mode != Mode::Read);
    options.create(mode == Mode::Create).mode(0o640);
    let pinned = options.buffered_open(path).await.map_err(system_error)?;
    options
        .create(false)
        .custom_flags(if dsync { nix::libc::O_DSYNC } else { 0 });
    let lasting = format!("/proc/self/fd/{}", pinned.as_raw_fd());
    let file = match options.dma_open(lasting).await {
        Ok(file) => file,
        // /proc may be missing, and before Linux 5.12 io_uring cannot resolve /proc/self.
        Err(_) => options.dma_open(path).await.map_err(system_error)?,
    };

    // Only a file's owner may do this, and it is no reason to fail.
    let _ = keep_access_time(&file);
    Ok(file)
}

/// A read that updates the file's access time can sleep in the journal, as a write can.
fn keep_access_time(file: &DmaFile) -> nix::Result<()> {
    // SAFETY: the file is open for as long as it is borrowed.
    let fd = unsafe { BorrowedFd::borrow_raw(file.as_raw_fd()) };
    let flags = OFlag::from_bits_retain(fcntl(fd, FcntlArg::F_GETFL)?);
    fcntl(fd, FcntlArg::F_SETFL(flags | OFlag::O_NOATIME)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use glommio::LocalExecutorBuilder;
    use std::sync::atomic::{AtomicBool, Ordering};

    #[test]
    fn a_file_that_comes_and_goes_is_opened_or_not_found() {
        let program = std::env::current_exe().unwrap();
        let here = program.with_file_name(format!("open-{}", std::process::id()));
        let away = here.with_extension("away");
        std::fs::write(&here, []).unwrap();

        let is_over = AtomicBool::new(false);
        let opener = {
            let here = here.clone();
            LocalExecutorBuilder::default().spawn(|| async move {
                let mut opened = 0;
                let mut missed = 0;
                while opened < 300 || missed < 300 {
                    match open_direct(&here, Mode::Write, false).await {
                        Ok(_) => opened += 1,
                        Err(error) => {
                            assert_eq!(error.kind(), io::ErrorKind::NotFound);
                            missed += 1;
                        }
                    }
                }
            })
        };

        let ended = std::thread::scope(|threads| {
            threads.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    std::fs::rename(&here, &away).unwrap();
                    std::fs::rename(&away, &here).unwrap();
                }
            });
            let ended = opener.unwrap().join();
            is_over.store(true, Ordering::Relaxed);
            ended
        });

        std::fs::remove_file(&here).unwrap();
        ended.unwrap();
    }
}
