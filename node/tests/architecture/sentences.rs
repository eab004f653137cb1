//! No code decides on our own sentences, or rewording a message would change what a program does.
//!
//! The check knows sentences by the names under which we keep them, so it finds the usual slips,
//! and is no proof.

use crate::root;
use std::path::{Path, PathBuf};

const PRODUCT: [&str; 15] = [
    "node/api/src",
    "node/base/src",
    "node/cli/src",
    "node/control/src",
    "node/core/src",
    "node/hooks/src",
    "node/mover/src",
    "node/program/src",
    "node/raft/src",
    "node/shard/src",
    "node/sqs/src",
    "node/text/src",
    "schema/python/src",
    "storage/src",
    "wire/src",
];

/// The variables and fields that hold sentences, besides the field `message`.
const SENTENCES: [&str; 5] = ["blocker", "held", "hint", "note", "what"];

/// The methods of Rust and Python that search a text.
const SEARCHES: [&str; 8] = [
    "contains",
    "ends_with",
    "endswith",
    "split_once",
    "starts_with",
    "startswith",
    "strip_prefix",
    "strip_suffix",
];

/// The words that exempt a file, if its name or a directory's has one of them.
const EXEMPTING_WORDS: [&str; 2] = ["test", "tests"];

#[test]
fn no_code_decides_on_a_sentence() {
    let root = root();
    let mut files = Vec::new();
    for dir in PRODUCT {
        collect_sources(&root.join(dir), &mut files);
    }
    assert!(files.len() > 300, "only {} files were found", files.len());

    let mut found = Vec::new();
    for path in files {
        let file = path.strip_prefix(&root).unwrap();
        if is_exempt(file) {
            continue;
        }
        for line in deciding_lines(&std::fs::read_to_string(&path).unwrap()) {
            found.push(format!("{}:{line}", file.display()));
        }
    }

    assert!(found.is_empty(), "read a code or a field: {found:#?}");
}

#[test]
fn an_offending_line_is_found() {
    let refused = [
        r#"if fault.message.contains("is full") {"#,
        "let advice = self.hint.strip_prefix(MAY_HAVE_CHANGED);",
        r#"match what.split_once(" of a ") {"#,
        "Refused(fault) if fault.hint == FULL_DISK_HINT => {",
        r#"if error.message != "busy":"#,
        r#"if note.startswith("balanced"):"#,
    ];
    for code in refused {
        assert_eq!(deciding_lines(&format!("\n{code}")), [2], "{code}");
    }
}

#[test]
fn other_lines_are_allowed() {
    let allowed = [
        "if fault.subcode() == Some(Subcode::DiskHangs) {",
        "if previous.hint == next.hint {",
        "if fault.hint.is_empty() {",
        "if withheld.contains(&offset) {",
        "\n#[cfg(test)]\nmod tests {\nassert!(error.hint.contains(\"n1\"));",
    ];
    for code in allowed {
        assert!(deciding_lines(code).is_empty(), "{code}");
    }
}

#[test]
fn only_a_whole_word_exempts_a_file() {
    assert!(is_exempt(Path::new("node/core/src/leases/tests/model.rs")));
    assert!(!is_exempt(Path::new("node/core/src/latest.rs")));
}

fn collect_sources(dir: &Path, files: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            collect_sources(&path, files);
        } else if path
            .extension()
            .is_some_and(|end| end == "rs" || end == "py")
        {
            files.push(path);
        }
    }
}

fn is_exempt(file: &Path) -> bool {
    let file = file.to_string_lossy();
    let mut words = file.split(['/', '_', '.']);

    // The traces of other programs are text by nature.
    file.contains("work/trace") || words.any(|word| EXEMPTING_WORDS.contains(&word))
}

/// The numbers of the lines, above the file's tests, that search or compare a sentence.
fn deciding_lines(text: &str) -> Vec<usize> {
    let tests_at = text.find("\n#[cfg(test)]\nmod tests {");
    let product = &text[..tests_at.unwrap_or(text.len())];

    (1..)
        .zip(product.lines())
        .filter(|(_, line)| searches_a_sentence(line) || compares_a_sentence(line))
        .map(|(number, _)| number)
        .collect()
}

fn searches_a_sentence(line: &str) -> bool {
    line.match_indices('.').any(|(at, _)| {
        let receiver = &line[..at];
        let mut words = receiver.rsplit(|c: char| !c.is_alphanumeric() && c != '_');
        let name = words.next().unwrap_or_default();
        let is_sentence = SENTENCES.contains(&name) || receiver.ends_with(".message");

        let call = line[at + 1..].split_once('(');
        is_sentence && call.is_some_and(|(method, _)| SEARCHES.contains(&method))
    })
}

/// Whether a hint or a message is compared with a literal or a constant.
fn compares_a_sentence(line: &str) -> bool {
    let comparisons = [".hint == ", ".hint != ", ".message == ", ".message != "];

    comparisons
        .iter()
        .flat_map(|comparison| line.split(comparison).skip(1))
        .any(|other| other.starts_with(|c: char| c == '"' || c.is_ascii_uppercase()))
}
