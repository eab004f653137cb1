//! Locked memory: what io_uring pins for a node's executors, and how much of it the process may
//! have.
//!
//! Invariants: buffers are registered only where the rings of all executors have room beside them;
//! a shortage is reported with the total for this node.

use narad_storage::uring::{self, UringError};
use narad_text::units;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{SysconfVar, sysconf};
use std::fmt;

/// The io_uring rings per executor. Its buffers count towards locked memory once for each ring.
const RINGS: u64 = 3;
/// Locked memory for one executor's io_uring rings, which some kernels count as well, with room to
/// spare. It holds for pages of [`SMALL_PAGE_BYTES`].
const RINGS_BYTES: u64 = 256 << 10;
/// The page size of x86-64. An Arm kernel may have 16 or 64 KiB instead.
const SMALL_PAGE_BYTES: u64 = 4 << 10;
/// The kernel rounds these areas of each ring up to whole pages: its queues, its submissions and
/// the registered buffers.
const AREAS_PER_RING: u64 = 3;
/// The registered io_uring buffers of an executor. Larger buffers are better left unregistered: the
/// kernel may describe registered memory to the disk in small pages, even if it lies on huge ones.
const BUFFERS_BYTES: u64 = 256 << 10;
/// The least io_uring buffer memory that glommio registers.
const LEAST_BYTES: u64 = 64 << 10;
/// The lowest locked-memory limit under which glommio creates an executor, for any user.
const RUNTIME_MIN_BYTES: u64 = 512 << 10;
/// The bit of `CAP_IPC_LOCK`, which lifts the locked-memory limit. Root has it, but not in a
/// container.
const MAY_LOCK: u64 = 1 << 14;

/// Why this process cannot create io_uring executors.
#[derive(Debug, thiserror::Error)]
pub enum ExecutorSetupError {
    /// The system does not let this process use io_uring.
    #[error(transparent)]
    Refused(UringError),
    /// Too little memory may be locked.
    #[error("{0}")]
    Memory(MemlockBudget),
}

/// The locked memory that the process needs and may use. `Display` says what is needed and how to
/// allow it.
#[derive(Clone, Copy, Debug)]
pub struct MemlockBudget {
    executors: u64,
    /// How many of the executors are movers, which copy partitions.
    movers: u64,
    limit_bytes: u64,
    page_bytes: u64,
    exempt: bool,
}

impl MemlockBudget {
    /// Raises the soft limit to the hard one, and checks that io_uring works.
    ///
    /// # Errors
    /// [`ExecutorSetupError`], with the remedy.
    pub fn for_executors(executors: u32) -> Result<Self, ExecutorSetupError> {
        let (soft, hard) = getrlimit(Resource::RLIMIT_MEMLOCK).unwrap_or_default();
        let raised = setrlimit(Resource::RLIMIT_MEMLOCK, hard, hard);
        let budget = Self {
            executors: executors.into(),
            movers: 1,
            limit_bytes: if raised.is_ok() { hard } else { soft },
            page_bytes: page_bytes(),
            exempt: capabilities().is_some_and(|has| has & MAY_LOCK != 0),
        };
        match uring::check() {
            Ok(()) if budget.limit_bytes >= RUNTIME_MIN_BYTES => Ok(budget),
            Ok(()) | Err(UringError::LockedMemory) => Err(ExecutorSetupError::Memory(budget)),
            Err(refused) => Err(ExecutorSetupError::Refused(refused)),
        }
    }

    /// Adds mover threads, up to `wanted` in all, while they fit into the locked-memory limit.
    #[must_use]
    pub fn with_movers_that_fit(self, wanted: usize) -> Self {
        let more = Self {
            executors: self.executors + 1,
            movers: self.movers + 1,
            ..self
        };
        match more.mover_thread_count() <= wanted && !more.is_insufficient() {
            true => more.with_movers_that_fit(wanted),
            false => self,
        }
    }

    /// The number of mover executors that fit into the locked-memory limit.
    pub const fn mover_thread_count(self) -> usize {
        self.movers as usize
    }

    const fn needed_bytes(self) -> u64 {
        let rounding_bytes = AREAS_PER_RING * self.page_bytes.saturating_sub(SMALL_PAGE_BYTES);
        self.executors * (RINGS_BYTES + RINGS * (BUFFERS_BYTES + rounding_bytes))
    }

    /// Whether the locked-memory limit is too low. Executors then register minimal buffers, and may
    /// still fit.
    pub const fn is_insufficient(self) -> bool {
        !self.exempt && self.limit_bytes < self.needed_bytes()
    }

    /// Bytes of io_uring buffers that each executor registers.
    pub const fn executor_buffer_bytes(self) -> usize {
        (if self.is_insufficient() {
            LEAST_BYTES
        } else {
            BUFFERS_BYTES
        }) as usize
    }
}

impl fmt::Display for MemlockBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let needed = self.needed_bytes();
        write!(
            f,
            "this node needs {} of locked memory for io_uring in total, and all processes of its user together may lock {}: \
             allow more with LimitMEMLOCK=infinity under systemd, `--ulimit memlock=-1` in a container, or \
             `ulimit -l {}` or more in a shell",
            units::format_size(needed),
            units::format_size(self.limit_bytes),
            needed >> 10
        )
    }
}

fn page_bytes() -> u64 {
    let size = sysconf(SysconfVar::PAGE_SIZE).ok().flatten();
    size.map_or(SMALL_PAGE_BYTES, |bytes| bytes as u64)
}

fn capabilities() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let bits = status
        .lines()
        .find_map(|line| line.strip_prefix("CapEff:"))?;
    u64::from_str_radix(bits.trim(), 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn larger_pages_need_more_locked_memory() {
        for (page_kib, needed_kib) in [(4, 1_024), (16, 1_132), (64, 1_564)] {
            let budget = MemlockBudget {
                executors: 1,
                movers: 1,
                limit_bytes: 0,
                page_bytes: page_kib << 10,
                exempt: false,
            };
            assert_eq!(budget.needed_bytes(), needed_kib << 10);
        }
    }

    #[test]
    fn what_is_registered_leaves_room_for_all_rings() {
        for executors in [3, 8, 17, 66] {
            for limit_bytes in (executors..600).map(|mib| mib << 20) {
                let budget = MemlockBudget {
                    executors,
                    movers: 1,
                    limit_bytes,
                    page_bytes: SMALL_PAGE_BYTES,
                    exempt: false,
                }
                .with_movers_that_fit(4);
                let MemlockBudget {
                    executors, movers, ..
                } = budget;
                assert_eq!(movers == 4, limit_bytes >= (executors + 4 - movers) << 20);

                let buffers = executors * budget.executor_buffer_bytes() as u64;
                assert!(!budget.is_insufficient());
                assert!(
                    RINGS * buffers + executors * RINGS_BYTES <= limit_bytes,
                    "{budget:?}"
                );
            }
        }
    }
}
