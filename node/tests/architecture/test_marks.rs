//! The marks that keep plain `cargo test` from running what only a script can run.
//!
//! The scripts choose tests by their names and modules, and `cargo test` by these marks. A test
//! that lacks its mark is a trap for a newcomer, and one with a stray `#[ignore]` is never run.

use crate::{each_source, root};

const LONG_MARK: &str = r#"#[ignore = "takes long: scripts/long.sh runs it"]"#;
const RELEASE_MARK: &str = r#"#[ignore = "needs an earlier release: scripts/releases.sh runs it"]"#;

/// Ignored tests that no profile of `.config/nextest.toml` runs, because other code starts them.
const STARTED_BY_OTHERS: [&str; 2] = [
    "node/raft/tests/cluster/crash.rs",
    "node/tests/chaos/cases.rs",
];

/// A test function as its source shows it.
#[derive(Debug)]
struct Test {
    /// Its path in the repository.
    file: String,
    name: String,
    is_long: bool,
    ignore_mark: Option<String>,
    first_statement: String,
}

impl Test {
    fn is_of_release(&self) -> bool {
        self.file.contains("tests/operations/releases") || self.file.ends_with("chaos/releases.rs")
    }
}

fn tests_in(file: &str, text: &str) -> Vec<Test> {
    let lines: Vec<&str> = text.lines().collect();
    let mut tests = Vec::new();
    let mut is_in_long_module = false;

    for (at, line) in lines.iter().enumerate() {
        match *line {
            "mod long {" => is_in_long_module = true,
            "}" => is_in_long_module = false,
            _ => {}
        }
        if line.trim() != "#[test]" {
            continue;
        }

        let rest: Vec<&str> = lines[at..].iter().take(8).map(|line| line.trim()).collect();
        let Some(signature_at) = rest.iter().position(|line| line.starts_with("fn ")) else {
            continue;
        };
        let name = rest[signature_at]["fn ".len()..].split('(').next().unwrap();
        let attributes = &rest[..signature_at];
        let ignore_mark = attributes.iter().find(|line| line.starts_with("#[ignore"));

        tests.push(Test {
            file: file.to_owned(),
            name: name.to_owned(),
            is_long: is_in_long_module || file.ends_with("/long.rs"),
            ignore_mark: ignore_mark.map(|mark| mark.to_string()),
            first_statement: rest.get(signature_at + 1).unwrap_or(&"").to_string(),
        });
    }
    tests
}

fn all_tests() -> Vec<Test> {
    let root = root();
    let mut tests = Vec::new();
    each_source(&root, &mut |path, text| {
        let file = path.strip_prefix(&root).unwrap().to_str().unwrap();
        tests.extend(tests_in(file, text));
    });
    tests
}

/// Checks that exactly the tests which `is_chosen` have this mark.
fn assert_marked(mark: &str, is_chosen: fn(&Test) -> bool) {
    let mut tests = all_tests();
    assert!(tests.iter().any(is_chosen), "no test needs {mark}");

    tests.retain(|test| is_chosen(test) != (test.ignore_mark.as_deref() == Some(mark)));
    assert!(tests.is_empty(), "add or remove {mark}: {tests:#?}");
}

#[test]
fn long_tests_are_ignored() {
    assert_marked(LONG_MARK, |test| test.is_long);
}

#[test]
fn tests_of_earlier_releases_are_ignored() {
    assert_marked(RELEASE_MARK, Test::is_of_release);
}

#[test]
fn no_other_test_is_ignored() {
    let mut others = all_tests();
    others.retain(|test| test.ignore_mark.is_some() && !test.is_long && !test.is_of_release());

    let files: Vec<_> = others.iter().map(|test| test.file.as_str()).collect();
    let is_known = files.iter().all(|file| STARTED_BY_OTHERS.contains(file));
    assert!(is_known && files.len() == 3, "{others:#?}");
}

#[test]
fn a_test_that_needs_root_is_skipped_without_it() {
    for (suffix, need) in [("_as_root", "Root"), ("_over_a_link", "Devices")] {
        let guard = format!("skip_without!({need});");
        let mut tests = all_tests();
        // The sandbox of chaos skips all its tests.
        tests.retain(|test| test.name.ends_with(suffix) && !test.file.contains("tests/chaos/"));
        assert!(!tests.is_empty(), "no name ends in {suffix}");

        tests.retain(|test| !test.first_statement.ends_with(&guard));
        assert!(tests.is_empty(), "begin these with {guard} {tests:#?}");
    }
}
