//! What users hand to a command is understood or named: lines, contexts and settings.

use crate::setup::{fails, founding};
use crate::support::commands::{narad, ok};
use std::io::Write;
use std::process::{Command, Stdio};

/// The text in each wide encoding, with and without a byte order mark.
fn wide(text: &str) -> Vec<(&'static str, Vec<u8>)> {
    let forms = [text.to_owned(), format!("\u{feff}{text}")].map(|text| {
        let short = || text.encode_utf16();
        let long = || text.chars().map(u32::from);
        [
            ("UTF-16LE", short().flat_map(u16::to_le_bytes).collect()),
            ("UTF-16BE", short().flat_map(u16::to_be_bytes).collect()),
            ("UTF-32LE", long().flat_map(u32::to_le_bytes).collect()),
            ("UTF-32BE", long().flat_map(u32::to_be_bytes).collect()),
        ]
    });
    forms.concat()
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

#[test]
fn wide_text_is_named_and_binary_records_are_stored() {
    let (cluster, server) = founding(1, &[]);
    ok(&server, &["topic", "create", "t", "--partitions", "1"]);
    let produce =
        |flags: &[&str], input: &[u8]| fed(narad(&server, &["produce", "t"]).args(flags), input);

    for text in ["a\r\nb\r\n", "\nодин\nдва", "上海の注文\n二番\n"] {
        for (name, bytes) in wide(text) {
            ends(produce(&[], &bytes), 1, name);
        }
    }

    let file = cluster.dir.join("input");
    for (name, bytes) in wide("{\"value\":1}\r\n") {
        std::fs::write(&file, &bytes).unwrap();
        ends(
            produce(&["--from-json", "--file", file.to_str().unwrap()], b""),
            1,
            name,
        );
        ends(produce(&["--key-separator", ":"], &bytes), 1, name);
    }
    assert_eq!(ok(&server, &["replay", "t"]), "");

    ends(
        produce(&["--file", "-"], b"kept\n\xff\xfea\0\n\0"),
        1,
        "UTF-16LE from line 2",
    );

    let binary: [&[u8]; 7] = [
        b"\xff\xfe\n",
        b"\xff\xfe\x00\x01\x02\n\xfe\xff\x80\n",
        b"a\0b\0c\n",
        b"hello\0\nworld!\0\n",
        b"hello!\0\nworld!\0\n",
        b"\x01\0\x02\0\n\0\x03\0\n",
        b"\0\0\0\n",
    ];
    for bytes in binary {
        ends(produce(&[], bytes), 0, "confirmed");
    }
    let stored = narad(&server, &["replay", "t"]).output().unwrap().stdout;
    assert_eq!(stored, [&b"kept\n"[..], &binary.concat()].concat());

    ends(produce(&[], b"o\0n\0l\0y\0"), 0, "begins like UTF-16LE");
    ends(produce(&[], b"\x1f\x8b\x08\0"), 0, "begins like gzip");
    ends(produce(&[], b"a\rb"), 0, "a CR that ends no line");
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
        (r#"{"key":"k"}"#, "no payload"),
        (r#"[{"value":"x"}]"#, "array"),
        ("{\n  \"value\": \"x\"\n}\n", "jq -c"),
    ] {
        ends(produce(line), 1, part);
    }

    ends(
        produce(r#"{"payload":{"n":1},"order_id":7,"headers":null}"#),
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
        "yes",
    );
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
    for (name, bytes) in wide("node_id = \"n1\"\r\n") {
        check(&bytes, name);
    }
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
    for (name, bytes) in wide("# correct horse\r\n") {
        std::fs::write(&secret, &bytes).unwrap();
        for flag in ["--password-file", "--token-file"] {
            ends(
                fed(narad(&server, &["ping", flag]).arg(&secret), b""),
                2,
                name,
            );
        }
        ends(
            fed(&mut narad(&server, &["user", "add", "ann"]), &bytes),
            1,
            name,
        );
        std::fs::write(&contexts, &bytes).unwrap();
        let mut list = narad(&server, &["context", "list"]);
        ends(fed(list.env("XDG_CONFIG_HOME", &cluster.dir), b""), 1, name);
    }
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
