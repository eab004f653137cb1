//! Commands say what they take and what they leave waiting.

use crate::client::{ask, with_client};
use crate::support::{Node, founders, wait_for, wait_settled};
use crate::{
    lines_and_notes, move_to, narad, numbered, ok, partition, produce, says, text, wait_metric,
    with_topic,
};
use narad_wire::client::calls::ConsumeRequest;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io::Write;
use std::process::{Child, Command, Stdio};

/// A consumer takes one record for ten minutes and is not heard of again.
pub(crate) fn strand_one(server: &str) {
    with_client(vec![server.to_owned()], |client| async move {
        let ask = ConsumeRequest {
            visibility_ms: 600_000,
            ..ask(1, 1_000)
        };
        while client.consume_once("t", ask).await.unwrap().is_empty() {}
        // Behind this call the node knows that the answer has arrived.
        client.describe_topic("t").await.unwrap();
    });
}

/// Stops the node under a producer, and then gives it one record and these lines of JSON. Returns
/// the producer, whose input stays open, and a reader of its notes.
fn producer_in_doubt(node: &Node, lines: &str) -> (Child, impl Fn() -> String + use<>) {
    let path = node.dir.with_extension("told");
    let args = ["produce", "t", "--timeout", "10m", "--from-json"];
    let mut producer = narad(&node.addr(), &args)
        .stdin(Stdio::piped())
        .stderr(std::fs::File::create(&path).unwrap())
        .spawn()
        .unwrap();
    wait_for("it has looked up the topic, and reads its input", || {
        let threads = std::fs::read_dir(format!("/proc/{}/task", producer.id())).ok()?;
        threads
            .filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("comm")).ok())
            .find(|name| name.trim() == "input")
    });

    // One write is one batch, and the notice about its id shows that the command has taken it.
    node.pause();
    let input = producer.stdin.as_mut().unwrap();
    let record = r#"{"value":"b","offset":0,"dedup_id":"b"}"#;
    input
        .write_all(format!("{record}\n{lines}").as_bytes())
        .unwrap();
    let told = move || std::fs::read_to_string(&path).unwrap();
    wait_for("the notice", || told().find("dedup_id"));
    (producer, told)
}

/// Sends SIGTERM, and returns the exit code.
fn terminate(child: &mut Child) -> Option<i32> {
    kill(Pid::from_raw(child.id() as i32), Signal::SIGTERM).unwrap();
    wait_for("it ends", || child.try_wait().unwrap()).code()
}

/// What a line of the shell prints; `$NARAD` is the program.
fn shell(server: &str, line: &str) -> String {
    let mut command = Command::new("bash");
    command
        .args(["-o", "pipefail", "-c", line])
        .env("NARAD", crate::support::program())
        .env("NARAD_SERVER", server);
    let ended = command.stdin(Stdio::null()).output().unwrap();
    assert!(ended.status.success(), "{line}: {}", text(&ended));
    String::from_utf8_lossy(&ended.stdout).into_owned()
}

#[test]
fn one_stuck_record_holds_nothing_back_and_keeps_its_lease() {
    let mut cluster = founders("stuck", 2, &[]);
    let server = with_topic(&mut cluster);
    produce(&server, "t", &["stuck".to_owned()]);
    strand_one(&server);

    for event in ["kill", "stop", "move"] {
        produce(&server, "t", &numbered(event, 5_000));
        wait_settled(&server);
        let (lines, notes) =
            lines_and_notes(&server, &["consume", "t", "--count", "5000", "--follow"]);
        assert_eq!(lines.len(), 5_000);
        says(&notes, &["1 record is in flight, until 2"]);
        assert_eq!(partition(&server)["in_flight"], 1);

        let node = &mut cluster.nodes[usize::from(event == "move")];
        match event {
            "kill" => {
                wait_metric(node, "narad_unwritten_frontiers 0");
                node.kill();
            }
            "stop" => assert!(node.stop().success()),
            _ => {
                move_to(&server, "n2");
                assert_eq!(partition(&node.addr())["acked_ahead"], 15_000);
                node.kill();
            }
        }

        node.start_ready();
        assert_eq!(ok(&node.addr(), &["peek", "t"]), "", "after a {event}");
        assert_eq!(partition(&node.addr())["in_flight"], 1, "after a {event}");
    }
}

#[test]
fn consume_says_what_waits_behind_a_bound_and_at_an_owner_that_is_away() {
    let mut cluster = founders("left", 3, &[]);
    let server = with_topic(&mut cluster);
    ok(&server, &["topic", "alter", "t", "--max-leases", "1"]);
    produce(&server, "t", &numbered("a", 8));
    wait_settled(&server);
    strand_one(&server);
    says(
        &lines_and_notes(&server, &["consume", "t"]).1,
        &["7 records are blocked behind", "--max-leases"],
    );
    says(
        &lines_and_notes(&server, &["consume", "t", "--json"]).1,
        &[r#""blocked":7"#, r#""in_flight":1"#],
    );
    cluster.nodes[0].kill();
    let (_, notes) = lines_and_notes(&cluster.nodes[1].addr(), &["consume", "t"]);
    says(&notes, &["partition 0 on n1 cannot be reached"]);
}

#[test]
fn looking_is_not_taking_and_a_pipe_takes_what_is_read() {
    let mut cluster = founders("pipes", 1, &[]);
    let server = with_topic(&mut cluster);
    let mut lines = numbered("a", 500);
    lines[2] = "long".repeat(50_000);
    produce(&server, "t", &lines);
    wait_settled(&server);

    let mut left = &lines[..];
    for (line, count) in [
        (r#""$NARAD" consume t | head -n 1"#, 1),
        (r#""$NARAD" consume t --follow | head -n 100"#, 100),
        // Slower than the leases last.
        (
            r#""$NARAD" consume t --visibility-ms 4s | { sleep 6; read -r one; echo "$one"; }"#,
            1,
        ),
    ] {
        assert!(shell(&server, line).lines().eq(&left[..count]), "{line}");
        left = &left[count..];
        assert!(lines_and_notes(&server, &["peek", "t"]).0 == left, "{line}");
    }

    // A program that reads only after the exit.
    let args = ["consume", "t", "--json", "--count", "30", "--buffered"];
    let mut child = narad(&server, &args)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    wait_for("it ends", || child.try_wait().unwrap());
    let got = text(&child.wait_with_output().unwrap());
    assert_eq!(got.matches(r#""deliveries":1,"#).count(), 30, "{got}");
}

#[test]
fn a_terminal_shows_the_escapes_of_a_record_and_a_pipe_gets_them() {
    let mut cluster = founders("escapes", 1, &[]);
    let server = with_topic(&mut cluster);
    let record = "é\u{1b}[2J\u{9b}0m".to_owned();
    produce(&server, "t", std::slice::from_ref(&record));
    assert_eq!(
        ok(
            &server,
            &["consume", "t", "--no-ack", "--follow", "--count", "1"]
        ),
        record + "\n"
    );
    for command in [
        "peek t",
        "peek t --json",
        "replay t --partition 0 --from-time 1700000000",
        "consume t",
    ] {
        let shown = shell(
            &server,
            &format!(r#"script -qec '"$NARAD" {command} 2>/dev/null' /dev/null"#),
        );
        assert!(
            shown.contains("é\\") && !shown.contains(['\u{1b}', '\u{9b}']),
            "{command}: {shown:?}"
        );
    }
}

#[test]
fn one_signal_ends_a_command_that_would_wait_for_ten_minutes() {
    let mut cluster = founders("signals", 1, &[]);
    let server = with_topic(&mut cluster);
    produce(&server, "t", &numbered("a", 1));

    let readers = ["consume t --follow", "cluster members --watch"].map(|line| {
        let path = cluster.dir.join(&line[..7]);
        let mut command = narad(&server, &["--timeout", "10m"]);
        command
            .args(line.split(' '))
            .stdout(std::fs::File::create(&path).unwrap())
            .stderr(Stdio::piped());
        let child = command.spawn().unwrap();
        wait_for("it is at work", || {
            (path.metadata().ok()?.len() > 0).then_some(())
        });
        child
    });

    let (mut producer, told) = producer_in_doubt(&cluster.nodes[0], "");
    // This lets the pause before the next look of the watch pass.
    std::thread::sleep(std::time::Duration::from_secs(2));

    assert_eq!(terminate(&mut producer), Some(1), "{}", told());
    says(&told(), &["may not be stored"]);
    for mut reader in readers {
        let code = terminate(&mut reader);
        let said = text(&reader.wait_with_output().unwrap());
        assert!(
            code == Some(0) && !said.contains("may not be stored"),
            "{said}"
        );
    }
}

#[test]
fn a_bad_line_does_not_hide_that_earlier_ones_are_in_doubt() {
    let mut cluster = founders("bad-line-in-doubt", 1, &[]);
    with_topic(&mut cluster);
    let (mut producer, told) = producer_in_doubt(&cluster.nodes[0], "{\"value\":2}\nbad\n");

    assert_eq!(terminate(&mut producer), Some(1));
    says(
        &told(),
        &["from record 1 on some may not be stored", "line 3"],
    );
    assert!(!told().contains("before it are stored"), "{}", told());
}

#[test]
fn the_admin_port_minds_the_format_and_the_origin() {
    // The requests name this host, which a browser may do only if it is in the settings.
    let mut cluster = founders("origins", 1, &["--advertise-bulk=narad"]);
    let server = with_topic(&mut cluster);
    ok(&server, &["cluster", "pause"]);
    let node = &cluster.nodes[0];
    let (_, plain) = node
        .http_with("GET", "/metrics", "Accept: text/plain;version=0.0.4\r\n")
        .unwrap();
    says(&plain, &["# TYPE narad_heartbeats_failed_total counter"]);
    says(&node.http("GET", "/metrics").unwrap().1, &["# EOF"]);
    let resume = |header| {
        node.http_with("DELETE", "/v1/cluster/pause", &format!("{header}\r\n"))
            .unwrap()
            .0
    };
    for header in [
        "Origin: http://other.example",
        "origin: null",
        "Origin: http://narad:81",
        "Sec-Fetch-Site: same-site",
    ] {
        assert_eq!(resume(header), 403, "{header}");
    }
    assert_eq!(node.get("/v1/cluster/pause").unwrap()["paused"], true);
    assert_eq!(resume("Origin: http://narad"), 200);
}

#[test]
fn a_node_that_stood_still_gives_no_records_to_calls_that_were_given_up() {
    let mut cluster = founders("standstill", 1, &[]);
    let server = with_topic(&mut cluster);
    ok(&server, &["topic", "alter", "t", "--visibility-ms", "1h"]);
    let lines = numbered("a", 1_000);
    produce(&server, "t", &lines);
    let pid = cluster.nodes[0].pid();
    with_client(vec![server], async move |client| {
        client.describe_topic("t").await.unwrap();
        let first = client.consume_once("t", ask(1, 1_000)).await.unwrap();
        narad_launch::process::pause(pid);
        // The connection stays, and is used again afterwards.
        for _ in 0..4 {
            let call = client.consume_once("t", ask(200, 0));
            narad_wire::rpc::with_deadline(std::time::Duration::from_secs(3), call)
                .await
                .unwrap_err();
        }
        kill(Pid::from_raw(pid), Signal::SIGCONT).unwrap();
        let rest = lines.into_iter().skip(first.len()).collect();
        crate::client::drain(&client, "t", &rest).await;
    });
}
