//! A deletion neither looks like damage to a read, nor holds up a move.

use super::{fill_segments, segment_files};
use crate::support::{Node, founders, sweeping_founders, wait_for};
use crate::{move_to, narad, run, says, text, with_topic, words};
use std::io::Read;
use std::process::{Output, Stdio};

/// Holds a read of each command at the disk of n1, while `delete` takes its first segments away.
fn read_beside(name: &str, commands: &[&str], delete: fn(&str)) -> Vec<Output> {
    let mut cluster = sweeping_founders(name, 2);
    let hold = cluster.dir.join("hold");
    let node = &mut cluster.nodes[0];
    node.set_all(&["--segment-bytes=1MiB", "--cache-bytes=65536"]);
    node.env
        .push(("NARAD_HOLD_READS".into(), hold.display().to_string()));
    let server = with_topic(&mut cluster);
    fill_segments(&server, 6);

    std::fs::write(&hold, "").unwrap();
    let node = &cluster.nodes[0];
    let held_reads = || node.log().matches("held on purpose").count();
    let mut readers = Vec::new();
    for command in commands {
        let before = held_reads();
        let mut reader = narad(&server, &words(command));
        reader.stdout(Stdio::null()).stderr(Stdio::piped());
        readers.push(reader.args(["--timeout", "5m"]).spawn().unwrap());
        wait_for(command, || (held_reads() > before).then_some(()));
    }

    delete(&server);
    wait_for("the segments are gone", || {
        (segment_files(node).len() <= 2).then_some(())
    });
    std::fs::remove_file(hold).unwrap();

    let outputs = readers
        .into_iter()
        .map(|reader| reader.wait_with_output().unwrap())
        .collect();
    assert_no_damage(node);
    outputs
}

fn assert_no_damage(node: &Node) {
    for name in ["skipped_records", "failed_reads", "decayed_segments"] {
        assert_eq!(
            node.metric(&format!("narad_{name}_total")),
            Some(0),
            "{name}"
        );
    }
}

const READERS: [&str; 4] = ["replay t", "peek t", "peek t --search absent", "consume t"];

#[test]
fn reads_that_retention_overtakes_report_no_damage() {
    let outputs = read_beside("overtaken-retention", &READERS, |server| {
        run(server, "topic alter t --retention-bytes 1MiB --accept-loss");
    });

    for output in &outputs {
        assert!(output.status.success(), "{}", text(output));
    }
    says(&text(&outputs[0]), &["no longer kept"]);
}

#[test]
fn reads_of_a_copy_that_has_moved_go_on_at_the_new_owner() {
    for output in read_beside("overtaken-move", &READERS[..3], |server| {
        move_to(server, "n2")
    }) {
        assert!(output.status.success(), "{}", text(&output));
    }
}

#[test]
fn reads_and_feeds_of_a_topic_that_is_deleted_report_no_damage() {
    let commands = [
        &READERS[..],
        &["topic create child --parent t --from start"],
    ]
    .concat();
    let outputs = read_beside("overtaken-topic", &commands, |server| {
        run(server, "topic delete t");
    });

    for told in outputs.iter().map(text) {
        assert!(!told.contains("be read"), "{told}");
    }
}

#[test]
fn a_replay_says_that_its_topic_was_replaced() {
    let mut cluster = founders("replay-replaced", 1, &[]);
    let server = with_topic(&mut cluster);
    fill_segments(&server, 1);

    // The record is larger than the pipe, so the command waits.
    let mut replay = narad(&server, &["replay", "t"]);
    let mut replay = replay
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    replay
        .stdout
        .as_mut()
        .unwrap()
        .read_exact(&mut [0])
        .unwrap();
    run(&server, "topic delete t");
    run(&server, "topic create t --partitions 1");

    let output = replay.wait_with_output().unwrap();
    assert!(!output.status.success());
    says(
        &String::from_utf8_lossy(&output.stderr),
        &["deleted and created again"],
    );
}

#[test]
fn a_node_receives_a_move_while_it_finishes_an_interrupted_deletion() {
    let mut cluster = founders("interrupted-deletion", 2, &[]);
    let server = with_topic(&mut cluster);
    fill_segments(&server, 1);

    // Sparse files take no room, but millions of paced steps.
    let trash = cluster.nodes[1].dir.join("deleting/t9-p0-e1");
    std::fs::create_dir_all(&trash).unwrap();
    let file = |number: u32| trash.join(format!("{number:03}.seg"));
    for number in 0..500 {
        std::fs::File::create(file(number))
            .unwrap()
            .set_len(1 << 40)
            .unwrap();
    }
    cluster.nodes[1].restart();

    move_to(&server, "n2");
    wait_for("the deletion goes on", || {
        (0..500).find(|number| file(*number).metadata().unwrap().len() < 1 << 40)
    });
}
