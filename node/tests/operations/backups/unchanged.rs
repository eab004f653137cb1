//! No command on a stopped node's files changes a backup.

use crate::old_data::jobs::gather;
use crate::support::{Node, copy_dir, quick, wait_for};
use crate::{fails, json, numbered, ok, produce, run, says, wait_consumed, wait_dead};
use narad_base::data_dir::copying::list_recursively;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Every name below a directory, with the bytes of the files.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut contents = BTreeMap::new();
    for path in list_recursively(dir).unwrap() {
        let bytes = path.is_file().then(|| std::fs::read(&path).unwrap());
        contents.insert(path, bytes);
    }
    contents
}

#[test]
fn a_backup_or_a_plain_copy_is_salvaged_only_through_a_restore() {
    let mut cluster = crate::with_voter_and_learner(quick::no_nodes("unchanged-salvage"));
    cluster.nodes.iter_mut().for_each(Node::start_ready);
    let server = cluster.node("n1").addr();
    run(&server, "topic create t --partitions 1");
    gather(&cluster.nodes[0], &["t"], "n2");
    let jobs = numbered("job", 20);
    produce(&server, "t", &jobs);
    crate::wait_appended(&server, jobs.len());

    // n1 inherits no partition of which it has an old copy.
    let partitions = cluster.node("n1").dir.join("partitions");
    wait_for("n1 has no copy", || {
        let mut copies = partitions.read_dir().into_iter().flatten();
        copies.next().is_none().then_some(())
    });

    let backups = cluster.dir.join("backups");
    ok(&server, &["backup", backups.to_str().unwrap()]);
    assert!(cluster.node("n2").stop().success());
    copy_dir(&cluster.node("n2").dir, &backups.join("copy"));
    wait_dead(&mut cluster, 0, "n2");
    run(&server, "cluster forget n2 --accept-loss");
    let before = contents(&backups);

    for name in ["n2", "copy"] {
        let backup = backups.join(name).display().to_string();
        says(&fails(&server, &["salvage", &backup]), &["narad restore"]);

        let restored = cluster.dir.join(format!("restored-{name}"));
        let restored = restored.to_str().unwrap();
        ok("", &["restore", &backup, "--data-dir", restored]);
        assert_eq!(json(&server, &["salvage", restored])["records"], jobs.len());
        wait_consumed(&server, "t", &jobs);
    }

    assert!(contents(&backups) == before, "a backup has changed");
}

#[test]
fn the_other_commands_refuse_a_backup_or_only_read_it() {
    let mut cluster = quick::founders("unchanged-others", 1, &[]);
    let server = crate::with_topic(&mut cluster);
    produce(&server, "t", &numbered("job", 20));
    let backups = cluster.dir.join("backups");
    ok(&server, &["backup", backups.to_str().unwrap()]);
    let before = contents(&backups);

    let backup = backups.join("n1").display().to_string();
    for more in [&[][..], &["--accept-loss"]] {
        let args = [&["recover-quorum", &backup], more].concat();
        says(&fails("", &args), &["narad restore"]);
    }

    let segment = before.keys().find(|path| {
        path.starts_with(backups.join("n1/partitions"))
            && path.extension().is_some_and(|end| end == "seg")
    });
    ok("", &["dump", segment.unwrap().to_str().unwrap()]);
    ok("", &["verify", &backup]);
    let to = cluster.dir.join("restored").display().to_string();
    ok("", &["restore", &backup, "--data-dir", &to, "--first"]);

    assert!(contents(&backups) == before, "the backup has changed");
}
