//! Which CPU each executor gets.
//!
//! Invariants: every thread stays on the CPUs that the process was given. Unless the operator names
//! CPUs, a node pins itself only to those that no other node has claimed, and to none under a
//! quota.

use nix::sched::{CpuSet, sched_getaffinity};
use nix::unistd::Pid;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Which CPU each executor gets.
#[derive(Debug)]
pub struct CpuAssignments {
    /// The pinned CPUs, the control core's first. Empty if nothing is pinned.
    cpus: Vec<usize>,
    _claims: Vec<UnixDatagram>,
}

impl CpuAssignments {
    /// Chooses CPUs from the configuration. They stay claimed for this node until the value is
    /// dropped.
    pub fn choose_and_claim(cpus: &CpuPinning, node: &str, shards: u32) -> Self {
        let (cpus, _claims) = match cpus {
            CpuPinning::None => Default::default(),
            CpuPinning::List(list) => (
                list.clone(),
                list.iter().copied().filter_map(claim).collect(),
            ),
            CpuPinning::Auto => automatic(node, shards),
        };
        Self { cpus, _claims }
    }

    /// CPU of the control core; `None` is unpinned.
    pub fn control_thread_cpu(&self) -> Option<usize> {
        self.cpus.first().copied()
    }

    /// The CPU of a shard. Shards are assigned round robin, and share the control core's CPU only
    /// if there is no other.
    pub fn shard_cpu(&self, shard: usize) -> Option<usize> {
        let other = self.cpus.iter().skip(1).cycle().nth(shard);
        other.copied().or(self.control_thread_cpu())
    }
}

fn automatic(node: &str, shards: u32) -> (Vec<usize>, Vec<UnixDatagram>) {
    let allowed = allowed_by_affinity();
    let quota = std::thread::available_parallelism().map_or(1, usize::from);
    if quota < allowed.len() {
        tracing::info!(
            quota,
            "executors are not pinned: under a CPU quota the processors are shared"
        );
        return Default::default();
    }
    let spread = crc32c::crc32c(node.as_bytes());
    let (cpus, claims) = choose(&allowed, shards as usize + 1, spread as usize, claim);
    if cpus.is_empty() {
        tracing::info!(
            "executors are not pinned: other nodes have these CPUs; give each its own with --cpus"
        );
    } else {
        tracing::info!(?cpus, "executors are pinned, the control core first");
    }
    (cpus, claims)
}

/// Claims a CPU for each executor, or all allowed CPUs if they are fewer; none if that fails. Nodes
/// in containers do not see each other's claims, so `spread` varies the first CPU.
fn choose<C>(
    allowed: &[usize],
    executors: usize,
    spread: usize,
    claim: impl Fn(usize) -> Option<C>,
) -> (Vec<usize>, Vec<C>) {
    let wanted = executors.min(allowed.len());
    let groups = (allowed.len() / executors).max(1);
    let (before, from) = allowed.split_at(spread % groups * wanted);
    let free = from
        .iter()
        .chain(before)
        .filter_map(|cpu| Some((*cpu, claim(*cpu)?)));
    let chosen: (Vec<usize>, Vec<C>) = free.take(wanted).unzip();
    if chosen.0.len() == wanted {
        chosen
    } else {
        Default::default()
    }
}

/// Claims a CPU by binding an abstract Unix socket, which needs no file or common user and is
/// released at exit.
fn claim(cpu: usize) -> Option<UnixDatagram> {
    let name = SocketAddr::from_abstract_name(format!("narad-cpu-{cpu}")).ok()?;
    UnixDatagram::bind_addr(&name).ok()
}

/// The CPUs that the process was given: those of its main thread, which is never pinned.
pub fn allowed_by_affinity() -> Vec<usize> {
    let set = sched_getaffinity(Pid::this()).unwrap_or_default();
    (0..CpuSet::count())
        .filter(|&cpu| set.is_set(cpu).unwrap_or(false))
        .collect()
}

/// Which CPUs the executors run on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CpuPinning {
    /// Pinned to the CPUs that the process may use and no other node has, control core first.
    Auto,
    /// Executors are pinned to the listed CPUs. The control core gets the first.
    List(Vec<usize>),
    /// Executors are not pinned to CPUs, as suits several nodes on one machine.
    None,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_share_the_control_core_s_cpu_only_where_there_is_no_other() {
        let of = |cpus: &[usize]| {
            let placed = CpuAssignments {
                cpus: cpus.to_vec(),
                _claims: Vec::new(),
            };
            [
                placed.control_thread_cpu(),
                placed.shard_cpu(0),
                placed.shard_cpu(1),
                placed.shard_cpu(2),
            ]
        };
        assert_eq!(of(&[4, 5, 6]), [4, 5, 6, 5].map(Some));
        assert_eq!(of(&[2]), [Some(2); 4]);
        assert_eq!(of(&[]), [None; 4]);
    }

    #[test]
    fn a_node_takes_free_cpus_or_none() {
        let chosen = |executors, spread, taken: &[usize]| {
            let claim = |cpu| (!taken.contains(&cpu)).then_some(());
            choose(&[2, 3, 4, 5, 6], executors, spread, claim).0
        };
        assert_eq!(chosen(2, 0, &[]), [2, 3]);
        assert_eq!(chosen(2, 1, &[]), [4, 5]);
        assert_eq!(chosen(2, 1, &[4, 5]), [6, 2]);
        assert_eq!(chosen(9, 7, &[]), [2, 3, 4, 5, 6]);
        assert!(chosen(4, 0, &[2, 3]).is_empty());
    }
}
