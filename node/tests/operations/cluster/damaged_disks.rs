//! Disks that are damaged or full.

use crate::cluster::disk_kinds::{on_small_disk, segments};
use crate::support::{Cluster, founders, wait_for};
use crate::{
    fails, json, load, move_to, numbered, ok, partition, produce, producing, run, says,
    wait_appended, wait_consumed, wait_metric, with_topic, words,
};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;

fn flip(path: &Path, at: usize) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at as u64).unwrap();
    file.write_all_at(&[!byte[0]], at as u64).unwrap();
    file.sync_all().unwrap();
}

fn places(bytes: &[u8], word: &str) -> Vec<usize> {
    (0..bytes.len())
        .filter(|at| bytes[*at] == word.as_bytes()[0] && bytes[*at..].starts_with(word.as_bytes()))
        .collect()
}

/// The lines in a segment, with their positions.
fn records(path: &Path) -> Vec<(usize, String)> {
    let bytes = fs::read(path).unwrap();
    places(&bytes, "record")
        .into_iter()
        .map(|at| {
            (
                at,
                String::from_utf8_lossy(&bytes[at..at + 1_007]).into_owned(),
            )
        })
        .collect()
}

/// Damages a byte so far from the record that is so many percent into a segment; the lines of its
/// frame.
fn damage(path: &Path, percent: usize, distance: isize) -> Vec<String> {
    let all = records(path);
    let frames = places(&fs::read(path).unwrap(), "NRF1");
    let frame = |at: usize| frames.partition_point(|begin| *begin < at);
    let hit = all[(all.len() - 1) * percent / 100].0;
    flip(path, hit.strict_add_signed(distance));
    all.into_iter()
        .filter(|(at, _)| frame(*at) == frame(hit))
        .map(|(_, line)| line)
        .collect()
}

/// Nodes with several segments of `t` on n1; the second node's address, and the lines.
fn filled(mut cluster: Cluster) -> (Cluster, String, Vec<String>) {
    cluster.nodes[0].set("--segment-bytes", "1MiB");
    let server = with_topic(&mut cluster);
    let lines = numbered(&format!("{:.<1000}", "record"), 6_500);
    for part in lines.chunks(250) {
        produce(&server, "t", part);
    }
    wait_appended(&server, lines.len());
    let other = cluster.nodes[1].addr();
    (cluster, other, lines)
}

#[test]
fn a_node_with_damaged_segments_leaves_under_load_and_the_report_names_them() {
    let (mut cluster, server, mut lines) = filled(founders("damaged-drain", 4, &[]));

    let (_, files) = segments(&cluster.nodes[0]);
    let hit = [(0, 10), (0, 70), (1, 100), (2, 0), (files.len() - 1, 50)];
    let lost = hit
        .map(|(file, percent)| damage(&files[file], percent, 100))
        .concat();
    // A header's fields, and the zeros behind them.
    flip(&files[3], 20);
    flip(&files[4], 400);
    lines.retain(|line| !lost.contains(line));

    ok(&server, &["cluster", "resume"]);
    lines.extend(load::during(&server, || {
        let report = ok(&server, &["cluster", "decommission", "n1", "--wait"]);
        says(
            &report,
            &["n1 is out of the cluster", "t/0 was damaged on n1"],
        );
        for file in files[..5].iter().chain(files.last()) {
            let name = [file.file_name().unwrap().to_str().unwrap()];
            says(&report, &name);
            says(&cluster.nodes[0].log(), &name);
        }
    }));

    assert!(cluster.nodes[0].wait_end().success());
    assert_eq!(
        json(&server, &["cluster", "decommission", "n1"])["damaged"][0]["damaged_records"],
        lost.len()
    );

    let owner = cluster.node(partition(&server)["owner"].as_str().unwrap());
    wait_metric(
        owner,
        &format!("narad_arrived_damaged_records_total {}", lost.len()),
    );
    assert!(owner.metric("narad_copy_suspect_segments_total") > Some(0));

    // It is no trap for the next owner either.
    owner.restart();
    move_to(&server, if owner.id == "n2" { "n3" } else { "n2" });
    wait_consumed(&server, "t", &lines);
    says(
        &owner.log(),
        &["unless the damage came with an earlier move"],
    );
}

#[test]
fn a_search_or_a_list_that_passes_damaged_jobs_counts_each_once_and_fails() {
    let (mut cluster, server, _) = filled(founders("damaged-search", 2, &[]));
    assert!(cluster.nodes[0].stop().success());
    let (_, files) = segments(&cluster.nodes[0]);
    let lost = damage(&files[0], 50, 100);
    cluster.nodes[0].start();
    cluster.wait_ready();

    wait_for("the owner answers", || {
        let page = cluster.nodes[1].get("/v1/topics/t/jobs?search=absent")?;
        (page["skipped"].as_u64()? > 0).then_some(())
    });

    let counted = format!("\"skipped\":{}", lost.len());
    for options in ["--search absent", "--newest", "--ready"] {
        let told = fails(&server, &words(&format!("peek t {options} --json")));
        says(&told, &[&counted, "could not be read (checksum)"]);
    }
}

#[test]
fn a_copy_that_has_met_damage_outlasts_the_cancel_of_its_drain() {
    let (cluster, server, mut lines) = filled(founders("damaged-cancel", 2, &[]));
    let (_, files) = segments(&cluster.nodes[0]);
    let lost = damage(&files[0], 0, 100);
    lines.retain(|line| !lost.contains(line));

    run(&server, "cluster throttle 256KiB/s");
    run(&server, "cluster resume");
    run(&server, "cluster decommission n1 --yes");

    // The second segment takes several heartbeats, which tell the leader of the damage.
    wait_for("the copy is well past the damage", || {
        let view = json(&server, &["cluster", "moves"]);
        let running = &view["moves"][0];
        let has_met_damage = running["damaged_records"].as_u64()? > 0;
        (has_met_damage && running["bytes_done"].as_u64()? >= 2 << 20).then_some(())
    });
    run(&server, "cluster decommission n1 --cancel");

    run(&server, "cluster throttle 2MiB/s");
    wait_for("the move ends", || {
        (partition(&server)["target"] == "").then_some(())
    });
    assert_eq!(partition(&server)["owner"], "n2");
    wait_consumed(&server, "t", &lines);
}

#[test]
fn damage_from_before_a_start_moves_too() {
    let (mut cluster, server, mut lines) = filled(founders("damaged-stopped", 2, &[]));
    assert!(cluster.nodes[0].stop().success());
    let (_, files) = segments(&cluster.nodes[0]);
    let last = files.len() - 1;
    let lost = [(0, 50), (last, 30)]
        .map(|(file, percent)| damage(&files[file], percent, 100))
        .concat();
    flip(&files[1], 0);
    flip(&files[2], 8);
    flip(&files[last], 20);
    // The header of a frame.
    let lost = [lost, damage(&files[3], 0, -40)].concat();
    lines.retain(|line| !lost.contains(line));
    cluster.nodes[0].start();
    cluster.wait_ready();
    move_to(&server, "n2");
    wait_consumed(&server, "t", &lines);
}

#[test]
fn a_bad_sector_and_files_that_are_short_or_gone_cost_their_records_and_no_others_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = founders("bad-sector", 2, &[]);
    let mount = on_small_disk(&mut cluster.nodes[0], 1 << 30);
    let (mut cluster, server, lines) = filled(cluster);

    assert!(cluster.nodes[0].stop().success());
    let (_, files) = segments(&cluster.nodes[0]);
    let cut = |file: usize| {
        File::options()
            .write(true)
            .open(&files[file])
            .unwrap()
            .set_len(700_001)
            .unwrap()
    };

    let whole: usize = files[..4].iter().map(|file| records(file).len()).sum();
    crate::small_disk::break_block(&mount, &mount.0.with_extension("image"), &files[0], 100);
    cut(1);
    fs::remove_file(&files[2]).unwrap();

    cluster.nodes[0].start();
    cluster.wait_ready();
    cut(3);
    move_to(&server, "n2");

    let lost = json(&server, &["cluster", "moves", "--history"])["finished"][0]["damaged_records"]
        .as_u64()
        .unwrap() as usize;
    assert!(lost < whole * 3 / 4, "{lost} of {whole}");
    assert_eq!(
        ok(&server, &["consume", "t"]).lines().count() + lost,
        lines.len()
    );
    drop(mount);
}

#[test]
fn a_consumer_of_single_records_passes_a_lost_segment_in_one_call() {
    let (mut cluster, _, lines) = filled(founders("lost-segment", 2, &[]));
    // Another node would poll a slow owner twice, and might then deliver out of order.
    let server = cluster.nodes[0].addr();
    assert!(cluster.nodes[0].stop().success());
    let (_, files) = segments(&cluster.nodes[0]);
    let [before, lost] = [0, 1].map(|file| records(&files[file]).len());
    fs::remove_file(&files[1]).unwrap();
    cluster.nodes[0].start();
    cluster.wait_ready();
    wait_appended(&server, lines.len());
    let take = |count: usize| ok(&server, &["consume", "t", "--count", &count.to_string()]);
    assert_eq!(take(before).lines().count(), before);
    assert_eq!(take(1).trim_end(), lines[before + lost]);
    wait_metric(
        &cluster.nodes[0],
        &format!("narad_skipped_records_total {lost}"),
    );
    assert_eq!(
        take(lines.len()).lines().count(),
        lines.len() - before - lost - 1
    );
}

#[test]
fn a_node_starts_on_a_disk_without_a_free_byte_and_retention_makes_room_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = founders("full-start", 1, &[]);
    let mount = on_small_disk(&mut cluster.nodes[0], 500 << 20);
    let server = with_topic(&mut cluster);
    ok(
        &server,
        &["produce", "t", "--count", "100", "--size", "500KiB"],
    );

    let node = &mut cluster.nodes[0];
    for round in ["first", "second"] {
        node.kill();
        let mut filler = File::create(mount.0.join(round)).unwrap();
        for bytes in [4 << 20, 1 << 10, 1 << 10] {
            let end = |file: &File| file.metadata().unwrap().len() as i64;
            while nix::fcntl::posix_fallocate(&filler, end(&filler), bytes).is_ok() {}
            nix::unistd::syncfs(&filler).unwrap();
        }

        filler = File::create(mount.0.join("byte")).unwrap();
        assert!(filler.write_all(b"x").is_err());
        node.start_ready();
        assert_eq!(partition(&server)["hwm"], 100);
    }

    // Acks behind a record that is out want a file of their own.
    crate::clients::command_notices::strand_one(&server);
    ok(&server, &["consume", "t", "--count", "1"]);

    ok(
        &server,
        &[
            "topic",
            "alter",
            "t",
            "--retention-ms",
            "1s",
            "--accept-loss",
        ],
    );
    wait_for("retention makes room", || {
        let disk = nix::sys::statvfs::statvfs(&mount.0).unwrap();
        (disk.blocks_free() * disk.fragment_size() > 48 << 20).then_some(())
    });
}

/// As after a failed sync: the page cache holds, as clean, what the disk does not have.
#[test]
fn a_start_reads_raft_files_from_the_disk_and_not_from_the_page_cache_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = founders("past-the-cache", 1, &[]);
    let node = &mut cluster.nodes[0];
    let mount = on_small_disk(node, 32 << 20);
    node.start_ready();
    for topic in ["only-in-the-cache", "later", "last"] {
        ok(
            &node.addr(),
            &["topic", "create", topic, "--partitions", "1"],
        );
    }
    node.kill();
    nix::unistd::syncfs(File::open(&mount.0).unwrap()).unwrap();
    let cached = || {
        node.dir
            .join("raft")
            .read_dir()
            .unwrap()
            .any(|file| !places(&fs::read(file.unwrap().path()).unwrap(), "only-in").is_empty())
    };
    assert!(cached());
    let image = mount.0.with_extension("image");
    for at in places(&fs::read(&image).unwrap(), "only-in") {
        flip(&image, at);
    }
    node.start();
    assert!(!node.wait_end().success());
    says(&node.log(), &["raft/", "corrupt"]);
}

#[test]
fn a_damaged_compacted_segment_counts_its_jobs_and_not_those_that_were_acked_between_them() {
    let mut cluster = founders("compaction-damage", 2, &["--segment-bytes=64MiB"]);
    let server = with_topic(&mut cluster);
    let line = |n| match n % 21 {
        0 => format!(r#"{{"value":"{}","delay_ms":86400000}}"#, "w".repeat(1_000)),
        _ => format!(r#"{{"value":"{}"}}"#, "x".repeat(18_000)),
    };
    let lines: Vec<_> = (0..1_050).map(line).collect();
    let child = producing(&server, &words("produce t --from-json"), &lines);
    assert!(child.wait_with_output().unwrap().status.success());
    run(&server, "consume t --follow --buffered --count 1000");
    run(&server, "topic alter t --delete-acked");
    wait_for("a compaction", || {
        (partition(&server)["bytes"].as_u64()? < 64 << 10).then_some(())
    });
    let node = &mut cluster.nodes[0];
    assert!(node.stop().success());
    // Without its header, the second frame does not tell how many records it had.
    let file = segments(node).1.remove(0);
    let mut bytes = fs::read(&file).unwrap();
    let second = (0..bytes.len())
        .filter(|at| bytes[*at..].starts_with(b"NRF1"))
        .nth(1);
    bytes[second.unwrap() + 20] ^= 1;
    fs::write(&file, bytes).unwrap();
    node.start_ready();
    move_to(&server, "n2");

    let replay = crate::narad(&server, &words("replay t")).output().unwrap();
    let lost = 50 - String::from_utf8_lossy(&replay.stdout).lines().count();
    says(
        &crate::text(&replay),
        &[&format!(" {lost} records could not be read")],
    );
    let told = wait_for("the move's report", || {
        let moves = cluster.nodes[1].get("/v1/cluster/moves")?;
        let mut finished = moves["finished"].as_array()?.iter();
        finished.find_map(|finished| {
            finished["damaged_records"]
                .as_u64()
                .filter(|told| *told > 0)
        })
    });
    assert_eq!(told, lost as u64);
    // This read passes the damage on its way to the next record, beyond the range.
    let last_intact = 16 * 21;
    let before = format!(
        "replay t --partition 0 --from {last_intact} --to {}",
        last_intact + 2
    );
    assert_eq!(run(&server, &before).lines().count(), 1);
}

#[test]
fn damage_in_the_last_write_of_a_quiet_log_is_counted_after_a_crash() {
    let mut cluster = crate::support::sweeping_founders("quiet-damage", 1);
    let server = with_topic(&mut cluster);
    produce(&server, "t", &numbered(&format!("{:.<1000}", "record"), 50));
    wait_appended(&server, 50);

    let node = &mut cluster.nodes[0];
    let segment = segments(node).1.remove(0);
    wait_for("the log's end is saved", || {
        let meta = fs::read(segment.with_file_name("meta")).ok()?;
        let has_end = |slot: &[u8]| slot.get(64..72) == Some(&50_u64.to_le_bytes());
        meta.chunks(4_096).any(has_end).then_some(())
    });
    node.kill();
    let lost = damage(&segment, 100, 500).len();
    node.start_ready();

    let replay = crate::narad(&server, &words("replay t")).output().unwrap();
    says(
        &crate::text(&replay),
        &[&format!(" {lost} record"), "could not be read"],
    );
}
