//! Which memory of a node may lie on huge pages. The tests read the advice on each mapping, which
//! decides that whatever the machine's setting is.

use crate::support::{Node, started};
use narad_storage::limits::HUGE_AREA_MIN_BYTES;

/// The resident KiB of a node's anonymous memory, by the advice on its mappings.
#[derive(Debug, Default)]
struct ResidentKib {
    huge: usize,
    small: usize,
    /// The machine's setting decides.
    unadvised: usize,
}

/// `None` on a kernel that has no huge pages of our size.
fn resident(node: &Node) -> Option<ResidentKib> {
    let size =
        std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/hpage_pmd_size").ok()?;
    if size.trim() != "2097152" {
        return None;
    }

    let mut resident = ResidentKib::default();
    let mut kib = 0;
    let smaps = std::fs::read_to_string(format!("/proc/{}/smaps", node.pid())).unwrap();
    for line in smaps.lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["Anonymous:", number, _] => kib = number.parse().unwrap(),
            ["VmFlags:", ref flags @ ..] if flags.contains(&"hg") => resident.huge += kib,
            ["VmFlags:", ref flags @ ..] if flags.contains(&"nh") => resident.small += kib,
            ["VmFlags:", ..] => resident.unadvised += kib,
            _ => {}
        }
    }
    Some(resident)
}

#[test]
fn the_heap_has_small_pages() {
    let cluster = started("small-pages", 1, &[]);
    if let Some(kib) = resident(&cluster.nodes[0]) {
        // What is left are the program's data, the C library's heap and, on old kernels, stacks.
        assert!(kib.small > kib.unadvised, "{kib:?}");
    }
}

#[test]
fn an_idle_node_has_huge_pages_only_for_the_disk_buffers_of_its_shards_and_movers() {
    let cluster = started("huge-pages", 1, &["--shards=2", "--movers=1"]);
    if let Some(kib) = resident(&cluster.nodes[0]) {
        // Without a huge page to give, the kernel provides only the small one that was touched.
        assert!(
            (1..=3 * (HUGE_AREA_MIN_BYTES >> 10)).contains(&kib.huge),
            "{kib:?}"
        );
    }
}
