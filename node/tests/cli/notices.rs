//! Commands say which cluster they change, how they have read a number, and what blocks a drain.

use crate::setup::{founding, window};
use crate::support::commands::{
    fails, json, lines_and_notes, narad, ok, output, run, says, text, words,
};
use crate::support::{Cluster, free_ports, program, wait_for};
use serde_json::Value;
use std::fs::File;
use std::io::{Read, Write};
use std::process::Command;

/// A command that has only the contexts in the cluster's directory to go by.
fn with_contexts(cluster: &Cluster, line: &str) -> Command {
    let mut command = narad("", &words(line));
    command.env("XDG_CONFIG_HOME", &cluster.dir);
    command
}

/// The standard error of a command that must succeed.
#[track_caller]
fn notes_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", text(&output));
    String::from_utf8(output.stderr).unwrap()
}

/// One node, which is saved as the default context `prod`.
fn production() -> (Cluster, String) {
    let (cluster, server) = founding(1, &[]);
    notes_of(with_contexts(&cluster, "context add prod --server").arg(&server));
    notes_of(&mut with_contexts(&cluster, "context use prod"));
    (cluster, server)
}

#[test]
fn only_context_use_makes_a_context_the_default() {
    let home = tempfile::tempdir().unwrap();
    let default_after = |line: &str| {
        let mut command = narad("", &words(line));
        command.arg("--json").env("XDG_CONFIG_HOME", home.path());
        let saved: Value = serde_json::from_slice(&command.output().unwrap().stdout).unwrap();
        saved["current"].clone()
    };

    let added = default_after("context add prod --server 127.0.0.1:1");
    assert_eq!(added, Value::Null);
    assert_eq!(default_after("context use prod"), "prod");
}

#[test]
fn only_a_change_through_the_default_context_names_it() {
    let (cluster, server) = production();
    let notice = format!("using the default context \"prod\" ({server})");

    for (line, is_named) in [
        ("topic create t", true),
        ("produce t --count 1 --size 1", true),
        ("peek t", false),
        ("consume t", true),
        ("cluster throttle unlimited", true),
        ("cluster throttle", false),
        ("cluster status", false),
        ("topic pause t --context prod", false),
        (&format!("topic resume t --server {server}"), false),
        ("topic pause t --json", false),
        ("topic delete t --dry-run", false),
        ("topic delete t", true),
    ] {
        let notes = notes_of(&mut with_contexts(&cluster, line));
        assert_eq!(notes.contains(&notice), is_named, "{line}: {notes}");
    }
}

#[test]
fn a_failed_lookup_and_an_overridden_choice_say_where_commands_go() {
    let (cluster, server) = production();
    let lookup = with_contexts(&cluster, "topic describe missing").output();
    says(&text(&lookup.unwrap()), &["default context \"prod\""]);

    for line in ["context use prod", "context list"] {
        let mut command = with_contexts(&cluster, line);
        assert!(!notes_of(&mut command).contains("overrides"));
        says(
            &notes_of(command.env("NARAD_SERVER", &server)),
            &["overrides", &server],
        );
    }
}

#[test]
fn questions_name_the_default_context_and_a_delete_asks_none() {
    let (cluster, server) = production();
    run(&server, "topic create t");

    for (line, asks) in [
        ("topic purge t", true),
        ("cluster drain n1", true),
        ("topic delete t", false),
    ] {
        let (mut screen, terminal) = window(24, 200);
        screen.write_all(b"n\n").unwrap();

        let mut child = with_contexts(&cluster, line)
            .stdin(terminal.try_clone().unwrap())
            .stdout(terminal.try_clone().unwrap())
            .stderr(terminal)
            .spawn()
            .unwrap();

        // A terminal reports its end as an error.
        let mut shown = Vec::new();
        let _ = screen.read_to_end(&mut shown);
        let shown = String::from_utf8_lossy(&shown);
        assert_eq!(child.wait().unwrap().success(), !asks, "{shown}");

        let is_question = |row: &str| row.contains("[y/N]") && row.contains("context \"prod\"");
        assert_eq!(shown.lines().any(is_question), asks, "{shown}");
    }
}

#[test]
fn the_commands_that_dev_suggests_reach_its_own_node() {
    let (cluster, server) = production();
    let dev_server = format!("127.0.0.1:{}", free_ports());
    let log = cluster.dir.join("greeting");
    let variables = [("NARAD_CONTEXT", "prod"), ("NARAD_USER", "ann")];

    let mut dev = with_contexts(&cluster, &format!("dev --listen {dev_server} --data-dir"))
        .arg(cluster.dir.join("dev"))
        .envs(variables)
        .stderr(File::create(&log).unwrap())
        .spawn()
        .unwrap();
    let greeting = wait_for("the suggestions", || {
        let greeting = std::fs::read_to_string(&log).ok();
        greeting.filter(|greeting| greeting.contains("narad consume jobs"))
    });

    // A warning about the disk has indented lines too.
    let starts = ["  export ", "  narad ", "  echo "];
    let is_command = |line: &&str| starts.iter().any(|start| line.starts_with(start));
    let suggested = Vec::from_iter(greeting.lines().filter(is_command));
    let script = format!("narad() {{ \"$0\" \"$@\"; }}\n{}", suggested.join("\n"));
    let typed = Command::new("bash")
        .args(["-ec", &script, program()])
        .env("XDG_CONFIG_HOME", &cluster.dir)
        .envs(variables)
        .output()
        .unwrap();
    let at_dev = output(&dev_server, &words("topic describe jobs"));
    dev.kill().unwrap();
    dev.wait().unwrap();

    assert!(typed.status.success(), "{}", text(&typed));
    assert!(at_dev.status.success(), "{}", text(&at_dev));
    says(&run(&server, "topic list"), &["no topics"]);
}

#[test]
fn the_audit_log_has_a_name_beside_each_number_of_a_topic() {
    let (cluster, server) = founding(1, &[]);
    for line in [
        "topic create mails",
        "topic create copy",
        "topic alter mails --partitions 4",
        "topic attach copy --to mails",
        "topic detach copy",
        "topic delete mails",
    ] {
        run(&server, line);
    }

    let log = cluster.nodes[0].log();
    let events = log.lines().filter_map(|line| line.split_once(" audit: "));
    let events: Vec<Value> = events
        .map(|(_, event)| serde_json::from_str(event).unwrap())
        .collect();
    let details = |command: &str| {
        let event = events
            .iter()
            .find(|event| event["what"]["command"] == command);
        event.expect(command)["what"].clone()
    };

    assert_eq!(details("grow_topic")["name"], "mails");
    assert_eq!(
        details("attach_child")["attachment"]["parent_name"],
        "mails"
    );
    assert_eq!(details("detach_child")["name"], "copy");
    assert_eq!(details("delete_topic")["name"], "mails");
    assert!(details("delete_topic")["topic"].is_u64());
}

#[test]
fn an_implausible_bare_number_is_refused_and_one_with_a_unit_is_taken() {
    let (_cluster, server) = founding(1, &[]);
    let create = words("topic create t --delete-acked --dedup-window 3600ms");
    says(
        &lines_and_notes(&server, &create).1,
        &["its settings: dedup window 3.6 s, delete acked on"],
    );

    for (line, meaning) in [
        ("topic alter t --retention-ms 7 --accept-loss", "7 ms"),
        ("topic alter t --quota-bytes 500000 --json", "488 KiB"),
        ("topic create late --parent t --delay 3600", "3.6 s"),
        ("consume t --visibility-ms 300", "300 ms"),
        ("replay t --from-time 15", "a time in January 1970"),
        ("cluster throttle 50", "50 B/s"),
    ] {
        let refused = output(&server, &words(line));
        assert_eq!(refused.status.code(), Some(2), "{line}");
        says(
            &text(&refused),
            &[&format!("has no unit, so it means {meaning}")],
        );
    }
    says(&run(&server, "topic describe t"), &["any age", "for 3.6 s"]);
}

#[test]
fn a_file_of_settings_warns_of_a_forgotten_unit() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("narad.toml");
    std::fs::write(&file, "cache_bytes = 4").unwrap();

    let told = fails(
        "",
        &["serve", "--check", "--config", file.to_str().unwrap()],
    );
    says(&told, &["cache_bytes = 4 has no unit, so it means 4 B"]);
}

#[test]
fn the_check_warns_of_more_memory_than_there_is() {
    let (mut cluster, _) = founding(1, &[]);
    let mut check = cluster.nodes[0].command();
    check.args(["--check", "--memory", "1000000GiB"]);

    says(&notes_of(&mut check), &["`memory` exceeds", "`shards`"]);
}

#[test]
fn the_log_warns_of_more_memory_than_there_is() {
    let (cluster, _) = founding(1, &["--memory", "1000000GiB"]);

    let fields = ["memory_bytes=1073741824000000", "available_bytes="];
    says(&cluster.nodes[0].log(), &fields);
}

#[test]
fn a_drain_prints_its_summary_and_each_obstacle_once() {
    let (_cluster, server) = founding(1, &[]);
    run(&server, "topic create t");

    for option in ["--dry-run", "--if-possible", "--yes"] {
        let told = text(&output(&server, &["cluster", "drain", "n1", option]));
        for part in [
            "3 partitions to move",
            "no other node can take its partitions",
            "start a node",
            "n1 is needed as a voter",
        ] {
            assert_eq!(told.matches(part).count(), 1, "{part}: {told}");
        }
    }

    let status = json(&server, &["cluster", "status"]);
    assert_eq!(status["members"][0]["draining"], true);
}

#[test]
fn the_help_calls_narad_a_work_queue() {
    assert!(ok("", &["--help"]).starts_with("Narad: a durable work queue"));
}
