//! Which outside crate may be used where, and that the decisions name no clock, socket or file.

use crate::{ARROWS, dependencies, each_source, manifest, root};
use std::collections::BTreeSet;
use std::path::Path;

/// Crates that only these directories may use. What is not listed is free for all but the core.
const KEPT_TO: [(&str, &[&str]); 10] = [
    ("openraft", &["node/raft"]),
    ("openraft-rt", &["node/raft"]),
    ("hyper", &["node/api", "bench", "bench/check"]),
    ("prometheus-client", &["node/base"]),
    ("clap_complete", &["node/program"]),
    // bench answers calls itself: the bare echo that produce is measured against.
    (
        "capnp",
        &[
            "schema",
            "wire",
            "node/api",
            "node/base",
            "node/control",
            "node/fuzz",
            "node/shard",
            "bench",
        ],
    ),
    ("capnp-rpc", &["wire", "bench"]),
    ("capnpc", &["schema"]),
    ("zerocopy", &["storage"]),
    (
        "glommio",
        &[
            "node/hooks",
            "node/raft",
            "storage",
            "wire",
            "node/program",
            "node/api",
            "node/base",
            "node/control",
            "node/mover",
            "node/shard",
            "bench",
            "bench/check",
        ],
    ),
];

/// What would let a decision depend on the machine.
const FORBIDDEN_NAMES: [&str; 8] = [
    "std::",
    "extern crate std",
    "Instant",
    "SystemTime",
    "thread_rng",
    "unsafe ",
    "println!",
    "dbg!",
];

#[test]
fn outside_crates_stay_where_they_belong() {
    let mut met = 0;
    for (dir, _) in ARROWS {
        let used = dependencies(&manifest(&root().join(dir)));
        for (name, places) in KEPT_TO.iter().filter(|(name, _)| used.contains(*name)) {
            met += 1;
            assert!(places.contains(&dir), "{dir} must not use {name}");
        }
    }

    assert!(
        met >= KEPT_TO.len(),
        "only {met} of the crates are met: is the table out of date?"
    );
}

#[test]
fn the_core_depends_on_serde_alone() {
    let used = dependencies(&manifest(&root().join("node/core")));
    assert_eq!(used, BTreeSet::from(["serde".to_owned()]));
}

#[test]
fn the_reader_of_manifests_sees_every_form() {
    let manifest = "[dependencies]\na = \"1\"\nb.workspace = true\n# c = 1\n[dependencies.d]\n\
                    path = \"x\"\n[target.'cfg(unix)'.dependencies]\ne = \"1\"\n[features]\nf = []\n";
    let expected = ["a", "b", "d", "e"].map(str::to_owned);
    assert_eq!(
        dependencies(&manifest.parse().unwrap()),
        BTreeSet::from(expected)
    );
}

#[test]
fn the_core_names_no_clock_socket_or_file() {
    let source = root().join("node/core/src");
    let library = std::fs::read_to_string(source.join("lib.rs")).expect("a crate");
    for attribute in ["#![no_std]", "#![forbid(unsafe_code)]"] {
        assert!(
            library.lines().any(|line| line == attribute),
            "{attribute} is missing"
        );
    }

    let mut looked_at = 0;
    each_source(&source, &mut |path, text| {
        looked_at += 1;
        assert_no_forbidden_name(path.strip_prefix(&source).unwrap(), text);
    });
    assert!(looked_at > 20, "only {looked_at} files were looked at");
}

/// Comments may say what they like, and tests may print.
fn assert_no_forbidden_name(path: &Path, text: &str) {
    if path.iter().any(|part| part == "tests") {
        return;
    }

    let file = path.to_string_lossy();
    let forbidden: &[&str] = match file.ends_with("tests.rs") {
        true => &["extern crate std", "use std::"],
        false => &FORBIDDEN_NAMES,
    };

    let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    for (number, line) in (1..).zip(product.lines()) {
        let code = line.split("//").next().unwrap();
        for name in forbidden {
            assert!(
                !code.contains(name),
                "{file}:{number}: the core may not name {name:?}"
            );
        }
    }
}
