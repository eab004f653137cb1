//! A node that is killed outright, and a node whose disk stops taking writes: a child process of
//! its own each time.

use crate::support::*;
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::{SigHandler, Signal, signal};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

const DIR: &str = "NARAD_RAFT_TEST_DIR";

/// A cluster of one in `dir`.
fn cluster_in(dir: &Path) -> Cluster {
    let mut cluster = Cluster::new("unused");
    cluster.dir = dir.to_owned();
    cluster.snapshot_every = 50;
    cluster.keep_entries = 20;
    cluster
}

/// Runs one of the children below in a process of its own.
fn child(name: &str, dir: &Path) -> Child {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args([
            "--exact",
            &format!("crash::{name}"),
            "--ignored",
            "--nocapture",
            "--test-threads=1",
        ])
        .env(DIR, dir);
    command.stdout(Stdio::piped()).spawn().unwrap()
}

fn say(line: &str) {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{line}").unwrap();
    out.flush().unwrap();
}

#[test]
#[ignore = "a child process of the test below"]
fn child_that_writes_until_it_is_killed() {
    let Some(dir) = std::env::var_os(DIR).map(PathBuf::from) else {
        return;
    };
    let cluster = cluster_in(&dir);
    run(async {
        let nodes = cluster.found(&["solo"]).await;
        let lead = leader(&nodes).await;
        say(&format!("found {}", texts(&lead).len()));
        for number in 0u64.. {
            // Several at once, so that a kill hits groups of every size.
            let group = (0..8).map(|part| {
                lead.propose(format!("{number}.{part}.{}", "x".repeat(300)).into_bytes())
            });
            for done in futures::future::join_all(group).await {
                say(&format!("acked {}", done.unwrap().0));
            }
        }
    });
}

#[test]
fn nothing_acked_is_lost_by_a_kill() {
    let dir = scratch("kill");
    let mut acked_ever = 0;
    for round in 1..=5u64 {
        let mut child = child("child_that_writes_until_it_is_killed", dir.path());
        let mut acked = 0;
        for line in BufReader::new(child.stdout.take().unwrap()).lines() {
            let line = line.unwrap();
            if let Some(index) = line.strip_prefix("acked ") {
                acked = index.parse::<u64>().unwrap();
            }
            if acked > acked_ever + 40 * round {
                break;
            }
        }
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(acked > acked_ever, "the child wrote in round {round}");
        acked_ever = acked;

        let cluster = cluster_in(dir.path());
        run(async {
            let node = cluster.start("solo").await;
            barrier(&node).await;
            let applied = node.machine().borrow().applied.last().unwrap().0;
            assert!(applied >= acked, "acked {acked}, found {applied}");
            cluster.stop(node).await;
        });
    }
}

#[test]
#[ignore = "a child process of the test below"]
fn child_whose_disk_stops_taking_writes() {
    let Some(dir) = std::env::var_os(DIR).map(PathBuf::from) else {
        return;
    };

    // SAFETY: ignoring a signal installs no handler.
    unsafe { signal(Signal::SIGXFSZ, SigHandler::SigIgn) }.unwrap();
    let cluster = cluster_in(&dir);
    run(async {
        let nodes = cluster.found(&["solo"]).await;
        let lead = leader(&nodes).await;
        for number in 0..10 {
            lead.propose(format!("good {number}").into_bytes())
                .await
                .unwrap();
        }

        setrlimit(Resource::RLIMIT_FSIZE, 1, 1).unwrap();
        for number in 0..3 {
            let error = lead
                .propose(format!("bad {number}").into_bytes())
                .await
                .unwrap_err();
            assert!(error.is_unknown(), "{error}");
        }

        until("Raft has stopped", || lead.fatal().is_some()).await;
        assert!(lead.confirm_leadership().await.is_err());
        lead.shutdown().await;
        say("stopped as it should");
    });
}

#[test]
fn a_failed_write_stops_raft_and_a_restart_recovers() {
    let dir = scratch("full");
    let mut child = child("child_whose_disk_stops_taking_writes", dir.path());
    let lines: Vec<_> = BufReader::new(child.stdout.take().unwrap())
        .lines()
        .map(Result::unwrap)
        .collect();
    assert!(child.wait().unwrap().success(), "{lines:?}");
    assert!(
        lines
            .iter()
            .any(|line| line.contains("stopped as it should")),
        "{lines:?}"
    );

    let cluster = cluster_in(dir.path());
    run(async {
        let node = cluster.start("solo").await;
        barrier(&node).await;

        let good: Vec<_> = texts(&node)
            .into_iter()
            .filter(|text| text.starts_with("good"))
            .collect();
        assert_eq!(
            good,
            (0..10)
                .map(|number| format!("good {number}"))
                .collect::<Vec<_>>()
        );

        node.propose(b"again".to_vec()).await.unwrap();
        cluster.stop(node).await;
    });
}

#[test]
fn a_full_disk_refuses_entries_before_raft_sees_them_as_root() {
    narad_launch::skip_without!(Root);
    let dir = scratch("small-disk");
    let disk = dir.path().join("disk");
    let mount = crate::small_disk::small_disk(&dir.path().join("image"), &disk, 48 << 20);
    let filler = disk.join("filler");
    let mut cluster = cluster_in(&disk.join("solo-cluster"));
    cluster.snapshot_every = 100_000;

    run(async {
        let nodes = cluster.found(&["solo"]).await;
        let lead = leader(&nodes).await;
        lead.propose(b"before".to_vec()).await.unwrap();

        let mut file = std::fs::File::create(&filler).unwrap();
        while file.write_all(&[1; 4096]).is_ok() {}
        file.sync_all().unwrap();
        drop(file);

        // The segment in use and the spare have their room; the next one has none.
        let mut taken = 0;
        let refused = loop {
            match lead.propose_within(vec![b'x'; 200_000], HANG).await {
                Ok(_) => taken += 1,
                Err(error) => break error,
            }
        };
        assert!(
            !refused.is_unknown() && refused.to_string().contains("no room"),
            "{refused}"
        );
        assert!(taken * 200_000 > 4 << 20, "the spare was not used: {taken}");
        assert_eq!(lead.fatal(), None);
        assert!(lead.confirm_leadership().await.is_ok());

        std::fs::remove_file(&filler).unwrap();
        lead.propose_within(b"after".to_vec(), HANG).await.unwrap();
        assert_eq!(texts(&lead).last().unwrap(), "after");
        assert_eq!(texts(&lead).len(), taken + 2);
        cluster.stop(lead).await;
    });
    drop(mount);
}
