//! What a container takes away: io_uring, locked memory, processors.

use crate::support::{Node, founders};
use crate::{narad, numbered, produce, says, text, with_topic};
use nix::libc;
use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::process::{Command, Output};

/// Runs a command to which one system call is answered with an error.
fn without(call: libc::c_long, errno: i32, mut command: Command) -> Output {
    // SAFETY: between fork and exec there are two system calls, and nothing allocates or locks.
    unsafe { command.pre_exec(move || narad_launch::process::forbid_call(call, errno)) };
    command.output().expect("it runs")
}

#[test]
fn without_io_uring_a_node_says_the_cure_and_clients_work() {
    let mut cluster = founders("no-uring", 1, &[]);
    for (call, errno) in [
        (libc::SYS_io_uring_setup, libc::EPERM),
        (libc::SYS_io_uring_setup, libc::ENOSYS),
        (libc::SYS_io_uring_enter, libc::EPERM),
        (libc::SYS_io_uring_register, libc::EPERM),
    ] {
        let ended = without(call, errno, cluster.nodes[0].command());
        says(
            &text(&ended),
            &["io_uring is forbidden", "seccomp", "emulator"],
        );
        assert_eq!(
            (ended.status.code(), text(&ended).lines().count()),
            (Some(1), 1)
        );
        assert!(!cluster.nodes[0].dir.exists());
    }

    let server = with_topic(&mut cluster);
    let dir = cluster.nodes[0].dir.display().to_string();
    let commands = [
        "topic list",
        "produce t --count 3 --size 10 --rate 1KiB/s",
        "peek t",
        "replay t --partition 0 --from 0",
        "consume t",
        "cluster moves --wait",
    ];

    for words in commands
        .iter()
        .map(|line| line.split(' ').collect())
        .chain([vec!["verify", &dir]])
    {
        let ended = without(
            libc::SYS_io_uring_setup,
            libc::EPERM,
            narad(&server, &words),
        );
        assert!(ended.status.success(), "{words:?}: {}", text(&ended));
    }
}

#[test]
fn too_little_locked_memory_is_told_with_the_total() {
    let mut cluster = founders("memlock", 1, &["--shards=5"]);
    cluster.nodes[0].starter = ["prlimit", "--memlock=65536"].map(String::from).into();
    let ended = cluster.nodes[0].command().output().unwrap();
    says(
        &text(&ended),
        &["7.0 MiB", "64.0 KiB", "LimitMEMLOCK", "--ulimit memlock"],
    );
    assert_eq!(ended.status.code(), Some(1));
}

/// The CPUs of each thread, by its name.
fn threads(node: &Node) -> BTreeMap<String, String> {
    let tasks = std::fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap();
    let threads = tasks.filter_map(|task| {
        let status = std::fs::read_to_string(task.ok()?.path().join("status")).ok()?;
        let field = |name| {
            status
                .lines()
                .find_map(|line| line.strip_prefix(name))
                .map(str::trim)
        };
        Some((
            format!("{} {}", field("Name:")?, field("Pid:")?),
            field("Cpus_allowed_list:")?.to_owned(),
        ))
    });
    threads.collect()
}

#[test]
fn threads_keep_to_the_cpus_given_and_two_nodes_do_not_pin_the_same() {
    let [.., other, last] = narad_base::process::cpus::allowed_by_affinity()[..] else {
        return;
    };
    let mut cluster = founders("taskset", 2, &[]);

    let give =
        |node: &mut Node, cpus: String| node.starter = vec!["taskset".into(), "-c".into(), cpus];
    cluster.nodes[0].unset("--cpus");
    cluster
        .nodes
        .iter_mut()
        .for_each(|node| give(node, last.to_string()));

    let server = with_topic(&mut cluster);
    produce(&server, "t", &numbered("a", 100));
    crate::move_to(&server, "n2");

    for node in &mut cluster.nodes {
        let threads = threads(node);
        assert!(
            threads.values().all(|cpus| *cpus == last.to_string()),
            "{threads:#?}"
        );
        node.kill();
        node.unset("--cpus");
        give(node, format!("{other},{last}"));
    }

    cluster.start_ready();
    let pinned = |node: &&Node| {
        threads(node)
            .values()
            .any(|cpus| cpus.parse::<usize>().is_ok())
    };
    assert!(cluster.nodes.iter().filter(pinned).count() < 2);
}
