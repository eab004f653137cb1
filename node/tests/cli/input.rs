//! What users hand to a command is understood or named: lines, contexts and settings.

use crate::setup::{fails, founding};
use crate::support::commands::{narad, ok};
use crate::support::wait_settled;
use std::io::Write;
use std::process::{Command, Stdio};

/// The text as Windows PowerShell saves it.
fn utf16(text: &str) -> Vec<u8> {
    let marked = format!("\u{feff}{text}");
    marked.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

/// The exit code, and everything that was printed.
fn fed(command: &mut Command, input: &[u8]) -> (Option<i32>, String) {
    let command = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    let output = child.wait_with_output().unwrap();
    let printed = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8(printed).unwrap())
}

#[track_caller]
fn ends((code, printed): (Option<i32>, String), wanted: i32, part: &str) {
    assert!(
        code == Some(wanted) && printed.contains(part),
        "{code:?}, {part:?}: {printed}"
    );
}

/// The keys and values of a topic's records, as the JSON of `replay` has them.
fn stored(server: &str) -> Vec<String> {
    wait_settled(server);
    let records = crate::json_lines(&ok(server, &["replay", "t", "--json"]));
    let fields = |record: &serde_json::Value| {
        let texts = ["key", "value", "value_hex"].map(|name| record[name].as_str());
        Vec::from_iter(texts.into_iter().flatten()).join("=")
    };
    records.iter().map(fields).collect()
}

#[test]
fn a_file_as_people_save_it_gives_the_jobs_of_a_clean_one() {
    let (cluster, server) = founding(1, &[]);
    ok(&server, &["topic", "create", "t", "--partitions", "1"]);
    let file = cluster.dir.join("input");
    let mut expected = Vec::new();

    for (flags, [first, second]) in [
        (&[][..], ["k=é", "k=上"]),
        (&["--key-separator", ":"], ["k:é", "k:上"]),
        (
            &["--from-json"],
            [r#"{"key":"k","value":"é"}"#, r#"{"key":"k","value":"上"}"#],
        ),
    ] {
        let produce = || narad(&server, &[&["produce", "t"], flags].concat());
        let windows = format!("{first}\r\n\r\n{second}\r\n \r\n");
        let joined = format!("\u{feff}{first}\n\n\n\u{feff}{second}\r");

        ends(fed(&mut produce(), &utf16(&windows)), 0, "2 empty lines");
        ends(fed(&mut produce(), joined.as_bytes()), 0, "2 empty lines");
        std::fs::write(&file, format!("\u{feff}{windows}")).unwrap();
        ends(fed(produce().arg("--file").arg(&file), b""), 0, "2 records");
        expected.extend(["k=é", "k=上"].repeat(3));
    }
    assert_eq!(stored(&server), expected);
}

#[test]
fn a_line_that_is_no_text_is_refused_and_raw_keeps_each_byte() {
    let (_cluster, server) = founding(1, &[]);
    ok(&server, &["topic", "create", "t", "--partitions", "1"]);
    let produce =
        |flags: &[&str], input: &[u8]| fed(narad(&server, &["produce", "t"]).args(flags), input);

    ends(produce(&[], b"\ngr\xfc\xdf\n"), 1, "line 2 is not UTF-8");
    ends(produce(&[], b"a\0\n\0"), 1, "line 1 has a NUL byte");
    ends(produce(&[], b"\xff\xfe\x3d\xd8b\0"), 1, "line 1 is damaged");
    ends(produce(&["--file", "-", "--size", "5"], b""), 2, "--size");
    ends(produce(&[], b"a\rb\r"), 1, "a CR that ends no line");
    ends(produce(&["--raw"], b"\xff\xfea\0\n\nb\r\n"), 0, "3 records");

    assert_eq!(stored(&server), ["fffe6100", "", "b\r"]);
}

#[test]
fn whole_stores_all_input_as_one_record() {
    let (_cluster, server) = founding(1, &[]);
    let create = "topic create t --partitions 1 --max-record-bytes 1KiB";
    crate::support::commands::run(&server, create);
    let produce = |input: &[u8]| fed(&mut narad(&server, &["produce", "t", "--whole"]), input);

    ends(produce(b""), 1, "the input is empty");
    ends(produce(&[b'\n'; 1_025]), 1, "more than 1024 bytes");
    ends(produce(b"a\r\n\nb\n"), 0, "1 record ");

    assert_eq!(stored(&server), ["a\r\n\nb\n"]);
}

#[test]
fn a_dropped_dedup_id_is_reported() {
    let (_cluster, server) = founding(1, &[]);
    ok(&server, &["topic", "create", "t", "--partitions", "1"]);
    let produce = |line: &str| {
        let mut command = narad(&server, &["produce", "t", "--from-json"]);
        fed(&mut command, line.as_bytes())
    };

    let (_, told) = produce(r#"{"value":"x","dedup_id":"a"}"#);
    assert!(!told.contains("dropped"), "{told}");
    wait_settled(&server);
    let read = ok(&server, &["replay", "t", "--json"]);
    ends(
        produce(&read),
        0,
        "dedup_id of a line with an offset is dropped",
    );
}

#[test]
fn an_option_in_a_line_is_refused_by_name() {
    let (_cluster, server) = founding(1, &[]);
    ok(&server, &["topic", "create", "t", "--partitions", "1"]);
    let produce = |line: &str| {
        fed(
            &mut narad(&server, &["produce", "t", "--from-json"]),
            line.as_bytes(),
        )
    };

    for (line, part) in [
        (
            r#"{"value":"x","delay":5}"#,
            "line 1: delay: time unit needed",
        ),
        (
            r#"{"value":"x","header":{"a":"b"}}"#,
            "did you mean headers?",
        ),
        (r#"{"value":"x","dedupId":"1"}"#, "dedup_id"),
        (r#"{"value":"x","kye":"k"}"#, "did you mean key?"),
        (r#"{"value":"x","time":5}"#, "did you mean time_ms?"),
        (r#"{"value":"x","partition":0}"#, "--partition"),
        (r#"{"value":"x","value_hex":"00"}"#, "differ"),
        (r#"{"value":"x","opts":{"delay":5}}"#, "not nested"),
        (r#"{"key":"k"}"#, "no payload"),
        (r#"[{"value":"x"}]"#, "array"),
        ("{\n  \"value\": \"x\"\n}\n", "jq -c"),
    ] {
        ends(produce(line), 1, part);
    }

    ends(
        produce(r#"{"payload":{"n":1},"_order_id":7,"headers":null}"#),
        0,
        "1 record ",
    );
    assert_eq!(ok(&server, &["replay", "t"]), "{\"n\":1}\n");
}

#[test]
fn a_context_that_cannot_be_followed_is_an_error_and_can_be_repaired() {
    let (cluster, server) = founding(1, &[]);
    let file = cluster.dir.join("narad/contexts.toml");
    let with = |variable: (&str, &str), words: &str| {
        let mut command = narad("", &words.split(' ').collect::<Vec<_>>());
        fed(
            command
                .env("XDG_CONFIG_HOME", &cluster.dir)
                .envs([variable]),
            b"",
        )
    };
    let run = |words: &str| with(("NARAD_CONTEXT", ""), words);
    ends(
        run(&format!("context add prod --server {server}")),
        0,
        "prod",
    );
    ends(run("context use prod"), 0, "yes");
    let good = std::fs::read_to_string(&file).unwrap();
    let edit = |from: &str, to: &str| std::fs::write(&file, good.replace(from, to)).unwrap();

    edit("\"prod\"", "\"Prod\"");
    ends(run("ping"), 2, "no context \"Prod\"; did you mean prod?");
    ends(with(("NARAD_SERVER", &server), "ping"), 2, "current in");
    ends(run("ping --context prod"), 0, "");
    ends(run("context list"), 0, "no context \"Prod\"");
    ends(run("context use prod"), 0, "yes");
    ends(run("ping"), 0, "");
    edit("\"prod\"", "\"gone\"");
    ends(run("context delete gone"), 0, "prod");
    assert!(!std::fs::read_to_string(&file).unwrap().contains("current"));

    std::fs::write(&file, &good).unwrap();
    ends(with(("NARAD_CONTEXT", "test"), "ping"), 2, "NARAD_CONTEXT");
    ends(
        with(("NARAD_CONTEX", "test"), "ping"),
        0,
        "did you mean NARAD_CONTEXT?",
    );
    ends(
        run(&format!("context add test --server {server}")),
        0,
        "test",
    );
    ends(
        run("context add test --server 127.0.0.1:1"),
        0,
        &format!("replaces the context \"test\", which was for {server}"),
    );
    let overridden = |words| with(("NARAD_SERVER", &server), words);
    ends(
        overridden("ping --context test"),
        0,
        "NARAD_SERVER overrides",
    );
    assert!(!overridden("ping --context prod").1.contains("overrides"));
    ends(
        with(("NARAD_CONTEXT", "test"), "context use prod"),
        0,
        "overrides",
    );

    for (from, to, code, part) in [
        ("current ", "current\u{a0}", 1, "no-break space"),
        ("current", "curent", 1, "did you mean current?"),
        ("[contexts.", "[context.", 1, "did you mean contexts?"),
        ("server", "servers", 1, "did you mean server?"),
        ("server", "#server", 2, "has no server"),
    ] {
        edit(from, to);
        ends(run("ping"), code, part);
    }
    std::fs::remove_file(&file).unwrap();
    std::os::unix::fs::symlink("nowhere", &file).unwrap();
    ends(run("context list"), 1, "contexts.toml");
}

#[test]
fn a_file_of_settings_is_read_whole_or_named() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("narad.toml");
    let check = |bytes: &[u8], part: &str| {
        std::fs::write(&file, bytes).unwrap();
        let error = fails(
            "",
            2,
            &["serve", "--check", "--config", file.to_str().unwrap()],
        );
        assert!(error.contains(part), "{part}: {error}");
    };
    check(&utf16("node_id = \"n1\"\r\n"), "UTF-16");
    check(b"node_id = \"n1\"\n# gr\xfc\xdf\n", "line 2 is not UTF-8");
    check(b"data-dir = \"x\"", "did you mean data_dir?");
    check(b"dead_after = 5", "did you mean dead_after_ms?");
    check("#\n".repeat(1 << 20).as_bytes(), "larger than");
}

#[test]
fn wide_contexts_and_secrets_are_named() {
    let (cluster, server) = founding(1, &[]);
    let secret = cluster.dir.join("secret");
    let contexts = cluster.dir.join("narad/contexts.toml");
    std::fs::create_dir(cluster.dir.join("narad")).unwrap();
    let bytes = utf16("# correct horse\r\n");

    std::fs::write(&secret, &bytes).unwrap();
    for flag in ["--password-file", "--token-file"] {
        let mut ping = narad(&server, &["ping", flag]);
        ends(fed(ping.arg(&secret), b""), 2, "UTF-16");
    }
    let mut add = narad(&server, &["user", "add", "ann"]);
    ends(fed(&mut add, &bytes), 1, "UTF-16");

    std::fs::write(&contexts, &bytes).unwrap();
    let mut list = narad(&server, &["context", "list"]);
    list.env("XDG_CONFIG_HOME", &cluster.dir);
    ends(fed(&mut list, b""), 1, "UTF-16");
}

#[test]
fn a_count_is_taken_in_every_notation() {
    let refusal = |args: &[&str]| fails("127.0.0.1:1", 2, args);
    for number in ["5e3", "5_000", "5,000"] {
        for flag in ["--ahead", "--concurrency"] {
            assert!(refusal(&["work", "t", flag, number, "--", "true"]).contains("5000 is not in"));
        }
    }
    assert!(refusal(&["consume", "t", "--count", "5.000"]).contains("is ambiguous"));
}
