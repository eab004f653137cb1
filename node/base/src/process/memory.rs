//! How much memory the machine and this process's cgroups allow.

use narad_text::units::format_size;
use std::fs::read_to_string;
use std::path::Path;

/// The machine's memory, and the limit of this process's cgroups, in bytes.
fn limits() -> (u64, Option<u64>) {
    let machine = nix::sys::sysinfo::sysinfo().map_or(0, |info| info.ram_total());
    let groups = read_to_string("/proc/self/cgroup").unwrap_or_default();
    (machine, cgroup_limit(Path::new("/sys/fs/cgroup"), &groups))
}

/// The default memory budget, in bytes.
pub fn default_budget_bytes() -> u64 {
    let (machine, cgroup) = limits();
    narad_core::budget::default_memory_budget_bytes(machine, cgroup)
}

/// Warns if the memory budget is too large for the machine or the cgroup.
pub(crate) fn warn_if_budget_too_large(memory_bytes: u64) {
    if let Some((text, available_bytes)) = oversized_budget_warning(memory_bytes) {
        tracing::warn!(memory_bytes, available_bytes, "{text}");
    }
}

/// The text of that warning, and the bytes that are available.
pub fn oversized_budget_warning(memory_bytes: u64) -> Option<(String, u64)> {
    let (machine, cgroup) = limits();
    let available_bytes = machine.min(cgroup.unwrap_or(u64::MAX));
    let holder = if available_bytes < machine {
        "cgroup"
    } else {
        "machine"
    };

    (memory_bytes > available_bytes).then(|| {
        let text = format!(
            "the setting `memory` exceeds what the {holder} has, with {} of {}; the kernel may \
             throttle or kill the node under load. Lower the setting, or `shards`, which raises it \
             to what they need",
            format_size(memory_bytes),
            format_size(available_bytes)
        );
        (text, available_bytes)
    })
}

/// The resident memory of this process, in bytes.
pub(crate) fn resident_bytes() -> Option<u64> {
    let status = read_to_string("/proc/self/status").ok()?;
    let kib = status.split_once("VmRSS:")?.1.split_whitespace().next()?;
    Some(kib.parse::<u64>().ok()? << 10)
}

/// The lowest memory limit of the listed cgroups and their ancestors, under cgroup v1 or v2.
fn cgroup_limit(root: &Path, groups: &str) -> Option<u64> {
    let places = groups.lines().filter_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        match controllers {
            // Above `memory.high` the kernel ends no process, but slows it until it misses its
            // heartbeats.
            "" => Some((root.to_owned(), &["memory.max", "memory.high"][..], path)),
            "memory" => Some((root.join("memory"), &["memory.limit_in_bytes"][..], path)),
            _ => None,
        }
    });
    let files = places.flat_map(|(base, names, path)| {
        let groups = Path::new(path.trim_start_matches('/')).ancestors();
        let dirs = groups.map(move |group| base.join(group));
        dirs.flat_map(move |dir| names.iter().map(move |name| dir.join(name)))
    });
    let limits = files.filter_map(|file| read_to_string(file).ok()?.trim().parse().ok());
    limits.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_on_the_way_to_the_root_counts() {
        let root = tempfile::tempdir().unwrap();
        for (file, limit) in [
            ("a/memory.max", "700\n"),
            ("a/b/memory.max", "max\n"),
            ("a/b/memory.high", "800\n"),
            ("a/c/memory.high", "600\n"),
            ("a/c/d/memory.high", "max\n"),
            ("e/memory.high", "500\n"),
            ("memory/memory.limit_in_bytes", "900\n"),
        ] {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, limit).unwrap();
        }
        let limit = |groups| cgroup_limit(root.path(), groups);
        assert_eq!(limit("0::/a/b\n"), Some(700));
        assert_eq!(limit("0::/a/c/d\n"), Some(600));
        assert_eq!(limit("0::/e\n"), Some(500));
        assert_eq!(limit("3:cpu:/a\n4:memory:/docker/x\n"), Some(900));
        assert_eq!((limit("0::/other\n"), limit("")), (None, None));
    }
}
