//! A topic read as a log: where a replay ends, what it says of gaps, and following.

use crate::client::{self, with_client};
use crate::support::{Cluster, Node, founders, started, wait_for};
use crate::{fails, move_to, narad, numbered, produce, producing, run, says, text, with_topic};
use crate::{wait_appended, words};
use narad_core::ids::{Offset, PartitionIndex};
use narad_wire::client::{Produced, Record};
use narad_wire::error::Subcode;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::io::{BufRead, BufReader, Lines, Read};
use std::process::{Child, ChildStdout, Stdio};

/// A running `narad replay`.
pub(crate) struct Reader {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Reader {
    pub(crate) fn start(servers: &str, line: &str) -> Self {
        let mut command = narad(servers, &words(line));
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, lines }
    }

    pub(crate) fn take(&mut self, count: usize) -> Vec<String> {
        let lines = Vec::from_iter(self.lines.by_ref().take(count).map(Result::unwrap));
        assert_eq!(lines.len(), count, "{}", self.errors());
        lines
    }

    fn errors(&mut self) -> String {
        let mut errors = String::new();
        let pipe = self.child.stderr.as_mut().unwrap();
        pipe.read_to_string(&mut errors).unwrap();
        errors
    }

    /// The rest of its output, its errors, and whether it has succeeded.
    fn end(mut self) -> (Vec<String>, String, bool) {
        let rest = self.lines.by_ref().map(Result::unwrap).collect();
        (rest, self.errors(), self.child.wait().unwrap().success())
    }

    fn signal(&self) {
        kill(Pid::from_raw(self.child.id().cast_signed()), Signal::SIGINT).unwrap();
    }

    fn interrupt(self) -> (Vec<String>, String, bool) {
        self.signal();
        self.end()
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn one_node(name: &str, partitions: u32) -> (Cluster, String) {
    let cluster = started(name, 1, &[]);
    let server = cluster.nodes[0].addr();
    run(
        &server,
        &format!("topic create t --partitions {partitions}"),
    );
    (cluster, server)
}

fn produce_to(server: &str, partition: u32, lines: &[String]) {
    let line = format!("produce t --partition {partition}");
    let output = producing(server, &words(&line), lines).wait_with_output();
    assert!(output.unwrap().status.success());
}

/// The options that follow "go on with".
fn resume_options(errors: &str) -> String {
    let (_, rest) = errors.rsplit_once("go on with ").expect(errors);
    rest.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn sorted(mut lines: Vec<String>) -> Vec<String> {
    lines.sort();
    lines
}

/// The status of a page of `t/0`, and its lines.
fn page(node: &Node, query: &str) -> (u16, Vec<Value>) {
    let path = format!("/v1/topics/t/records?partition=0&{query}");
    let (status, body) = node.http("GET", &path).unwrap();
    let lines = body.lines().map(|line| serde_json::from_str(line).unwrap());
    (status, lines.collect())
}

/// The first 400 records of `t` are deleted, and five are left.
fn trimmed(name: &str) -> (Cluster, String) {
    let (cluster, server) = one_node(name, 1);
    produce(&server, "t", &numbered("old", 400));
    run(&server, "consume t --count 400");
    wait_for("they are deleted", || {
        run(&server, "topic trim t");
        (crate::partition(&server)["start"] == 400).then_some(())
    });
    produce(&server, "t", &numbered("new", 5));
    (cluster, server)
}

#[test]
fn a_deleted_offset_fails_the_command_whose_hint_leads_on() {
    let (_cluster, server) = trimmed("replay-deleted");

    for more in [
        "--partition 0 --from 10",
        "--from 0:10",
        "--from 0:10 --follow",
    ] {
        let errors = fails(&server, &words(&format!("replay t {more}")));
        says(&errors, &["offsets 10 to 399 are no longer kept"]);

        let resumed = run(&server, &format!("replay t {}", resume_options(&errors)));
        assert_eq!(Vec::from_iter(resumed.lines()), numbered("new", 5));
    }
}

#[test]
fn the_hint_of_an_empty_partition_does_not_lead_past_deleted_records() {
    let (_cluster, server) = trimmed("replay-deleted-zero");

    for more in ["", " --partition 0", " --follow"] {
        let errors = fails(&server, &words(&format!("replay t --from 0:0{more}")));
        says(&errors, &["offsets 0 to 399 are no longer kept"]);
    }
}

#[test]
fn a_deleted_offset_fails_http_but_offset_0_does_not() {
    let (cluster, _) = trimmed("replay-deleted-http");

    let (status, lines) = page(&cluster.nodes[0], "offset=10&wait=60s");
    assert_eq!(
        (status, &lines[0]["error"]["next_offset"]),
        (410, &400.into())
    );
    assert_eq!(page(&cluster.nodes[0], "offset=0").1[0]["offset"], 400);
}

#[test]
fn a_deleted_offset_fails_rust_once() {
    let (_cluster, server) = trimmed("replay-deleted-rust");

    with_client(vec![server], async |client| {
        let mut replay = client.replay("t", PartitionIndex(0), Offset(10), None);
        let error = replay.next().await.unwrap_err();
        assert_eq!(error.subcode(), Some(Subcode::RecordsDeleted));

        let batch = replay.next().await.unwrap().unwrap();
        assert_eq!(batch.records[0].offset, Offset(400));
    });
}

/// Of the 30 records of `t`, those from 10 to 19 are damaged.
fn damaged(name: &str) -> (Cluster, String) {
    let (mut cluster, server) = one_node(name, 1);
    with_client(vec![server.clone()], async |client| {
        for word in ["first", "second", "third"] {
            let batch = vec![client::text(word); 10];
            client.produce_once("t", &batch, None).await.unwrap();
        }
    });

    let node = &mut cluster.nodes[0];
    assert!(node.stop().success());
    let file = crate::uptime::segment_files(node).remove(0);
    let mut bytes = std::fs::read(&file).unwrap();
    let at = bytes.windows(6).position(|part| part == b"second");
    bytes[at.unwrap()] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    node.start_ready();
    wait_appended(&server, 30);
    (cluster, server)
}

#[test]
fn a_page_of_http_ends_before_damage_and_the_next_says_where_to_go_on() {
    let (cluster, _) = damaged("replay-damaged-http");
    let node = &cluster.nodes[0];

    assert_eq!(page(node, "offset=0").1.len(), 10);
    let (status, lines) = page(node, "offset=10");
    assert_eq!(
        (status, &lines[0]["error"]["next_offset"]),
        (410, &20.into())
    );
    assert_eq!(page(node, "offset=20").1.len(), 10);
}

#[test]
fn damage_ends_a_follower_after_the_intact_records() {
    let (_cluster, server) = damaged("replay-damaged-follow");

    let (lines, errors, is_success) = Reader::start(&server, "replay t --follow").end();

    assert_eq!((lines.len(), is_success), (20, false), "{errors}");
    says(&errors, &["10 records before offset 30", "--from 0:30"]);
}

#[test]
fn a_replay_ends_where_all_logs_ended_when_it_began() {
    let (_cluster, server) = one_node("replay-ends", 2);
    // These are more than the pipe holds, so the command stays in the first partition.
    let stored = numbered(&format!("{:.<1000}", "stored"), 500);
    produce_to(&server, 0, &stored);
    let mut reader = Reader::start(&server, "replay t");
    reader.take(1);

    for partition in 0..2 {
        produce_to(&server, partition, &numbered("late", 3));
    }

    assert_eq!(reader.end().0, stored[1..]);
}

#[test]
fn the_hint_after_ctrl_c_leads_to_the_rest_of_all_partitions() {
    let (_cluster, server) = one_node("replay-hint", 3);
    let stored = crate::produce_everywhere(&server, "t", 3, 20_000);
    let mut reader = Reader::start(&server, "replay t");
    let mut lines = reader.take(20_001);

    let (rest, errors, is_success) = reader.interrupt();
    assert!(!is_success, "{errors}");
    let resumed = run(&server, &format!("replay t {}", resume_options(&errors)));

    lines.extend(rest.into_iter().chain(resumed.lines().map(String::from)));
    assert!(lines == stored, "{} lines; {errors}", lines.len());
}

#[test]
fn ctrl_c_gives_a_hint_although_nobody_reads_the_output() {
    let (_cluster, server) = one_node("replay-stalled", 1);
    produce_to(&server, 0, &numbered(&format!("{:.<1000}", "stored"), 500));
    let mut reader = Reader::start(&server, "replay t");
    reader.take(1);

    reader.signal();

    says(&reader.errors(), &["go on with --from 0:"]);
}

#[test]
fn the_hint_of_a_follower_has_the_offset_at_which_its_time_has_begun() {
    let (_cluster, server) = one_node("replay-hint-time", 1);
    with_client(vec![server.clone()], async |client| {
        let old = Record {
            time: narad_core::ids::WallMs(1_700_000_000_000),
            ..client::text("old")
        };
        client.produce_once("t", &[old], None).await.unwrap();
    });

    let line = "replay t --follow --from-time 1h --partition 0 --to 1";
    let (lines, errors, _) = Reader::start(&server, line).end();

    assert!(lines.is_empty());
    says(&errors, &["the next offset is 1"]);
}

#[test]
fn a_time_leaves_out_an_older_record_that_follows_a_newer_one() {
    let (cluster, server) = one_node("replay-times", 1);
    with_client(vec![server.clone()], async |client| {
        let records = [1, 3, 2, 4].map(|step| Record {
            time: narad_core::ids::WallMs(1_700_000_000_000 + step * 1_000),
            ..client::text(&step.to_string())
        });
        client.produce_once("t", &records, None).await.unwrap();
    });

    assert_eq!(run(&server, "replay t --from-time 1700000003"), "3\n4\n");
    let (_, lines) = page(&cluster.nodes[0], "from_time=1700000003");
    assert_eq!(
        Vec::from_iter(lines.iter().map(|line| &line["payload"])),
        ["3", "4"]
    );
}

#[test]
fn a_follower_has_each_record_once_through_a_move_a_kill_and_a_new_partition() {
    let mut cluster = founders("replay-follow", 3, &[]);
    let server = with_topic(&mut cluster);
    let mut reader = Reader::start(&cluster.addrs().join(","), "replay t --follow");
    let mut round = |name: &str, partition| {
        let lines = numbered(name, 50);
        produce_to(&server, partition, &lines);
        assert_eq!(sorted(reader.take(50)), lines);
    };

    round("first", 0);
    move_to(&server, "n2");
    round("moved", 0);
    cluster.node("n2").kill();
    cluster.node("n2").start_ready();
    round("restarted", 0);
    run(&server, "topic alter t --partitions 2");
    round("added", 1);

    let (rest, errors, is_success) = reader.interrupt();
    assert!(rest.is_empty() && is_success, "{rest:?} {errors}");
    assert_eq!(resume_options(&errors), "--from 0:150,1:50");
}

#[test]
fn a_follower_ends_when_its_topic_is_deleted() {
    let (_cluster, server) = one_node("replay-follow-deleted", 2);
    produce_to(&server, 0, &numbered("only", 1));
    let mut reader = Reader::start(&server, "replay t --follow");
    reader.take(1);

    run(&server, "topic delete t");

    let (_, errors, is_success) = reader.end();
    assert!(!is_success, "{errors}");
}

#[test]
fn a_replay_says_how_many_confirmed_records_have_not_reached_their_partitions() {
    let mut cluster = founders("replay-arrivals", 3, &[]);
    let server = with_topic(&mut cluster);
    move_to(&server, "n2");
    cluster.node("n2").kill();
    produce_to(&server, 0, &numbered("waiting", 3));

    let mut reader = Reader::start(&server, "replay t");

    let mut notices = BufReader::new(reader.child.stderr.take().unwrap()).lines();
    says(
        &notices.next().unwrap().unwrap(),
        &["left out: 3 confirmed records"],
    );
}

#[test]
fn a_node_holds_a_replay_until_the_owner_has_a_record() {
    let mut cluster = founders("replay-waits", 2, &["--shards=2"]);
    let server = with_topic(&mut cluster);

    // The first wait finds no log yet, and the last goes through another node.
    for (offset, at) in [(0, 0), (1, 0), (2, 1)] {
        let node = &cluster.nodes[at];
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| page(node, &format!("offset={offset}&wait=60s")));
            assert!(
                page(node, &format!("offset={offset}&wait=300ms"))
                    .1
                    .is_empty()
            );

            produce(&server, "t", &numbered("new", 1));
            assert_eq!(waiting.join().unwrap().1[0]["offset"], offset);
        });
    }
}

#[test]
fn a_batch_that_waits_for_the_owners_is_not_overtaken() {
    let (_cluster, server) = one_node("produce-order", 1);

    let places = with_client(vec![server], async |client| {
        // Only a batch without keys looks the owners up.
        let batches = [[client::text("first")], [client::text("second").key("k")]];
        let producer = client.round_robin_producer("t");
        let calls = batches.iter().map(|batch| producer.produce_once(batch));
        let results = futures::future::join_all(calls).await.into_iter();
        Vec::from_iter(results.map(|result| result.unwrap().remove(0).unwrap().place))
    });

    let at = |offset| Produced::Committed {
        partition: PartitionIndex(0),
        offset: Offset(offset),
    };
    assert_eq!(places, [at(0), at(1)]);
}

#[test]
fn offsets_without_their_partitions_are_wrong_usage() {
    for line in ["replay t --from 5", "replay t --from 1:5 --partition 0"] {
        let output = narad("127.0.0.1:1", &words(line)).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{}", text(&output));
    }
}
