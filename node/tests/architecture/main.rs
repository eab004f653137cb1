//! Who may import whom, and other rules of the architecture that the compiler does not check.
//!
//! Invariants: a crate depends only on the crates that `ARROWS` lists for it.

mod layering;
mod sentences;
mod test_marks;
mod tidy;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

// As `build.rs` asks the linker to.
narad_wire::runtime_hooks!();

/// Crate directory, and what of this workspace it may depend on, without the prefix `narad-`.
const ARROWS: [(&str, &str); 23] = [
    ("node/launch", ""),
    ("storage/tests", ""),
    ("node/hooks", ""),
    ("node/hooks/cflags", ""),
    ("node/core", ""),
    ("schema", ""),
    ("storage", "core hooks"),
    ("node/raft", "core hooks storage"),
    ("node/sqs", "core"),
    ("wire", "core hooks schema"),
    ("wire/client", "wire"),
    ("node/sim", "core storage"),
    (
        "bench",
        "check cli core launch schema sqs storage text wire",
    ),
    ("bench/check", "cli core storage text wire"),
    ("node/text", "core wire"),
    ("node/cli", "text core wire"),
    ("node/base", "text core raft schema storage wire"),
    ("node/control", "base text core raft schema storage wire"),
    ("node/mover", "base text core schema storage wire"),
    ("node/shard", "base text core schema sqs storage wire"),
    (
        "node/api",
        "shard control base text core schema sqs storage wire",
    ),
    (
        "node/program",
        "api cli shard control mover base text core raft storage wire",
    ),
    ("node", "program shard control mover base text storage wire"),
];

/// The crates that only the program uses, and the program itself.
const PROGRAM: [&str; 9] = [
    "node",
    "node/api",
    "node/base",
    "node/cli",
    "node/control",
    "node/mover",
    "node/program",
    "node/shard",
    "node/text",
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the workspace")
        .to_owned()
}

fn manifest(path: &Path) -> toml::Table {
    let text = std::fs::read_to_string(path.join("Cargo.toml")).expect("a manifest");
    text.parse().expect("TOML")
}

/// Names of dependencies and build dependencies, of every target.
fn dependencies(manifest: &toml::Table) -> BTreeSet<String> {
    let mut tables = vec![manifest];
    if let Some(targets) = manifest.get("target").and_then(toml::Value::as_table) {
        tables.extend(targets.values().filter_map(toml::Value::as_table));
    }
    let mut names = BTreeSet::new();
    for table in tables {
        for kind in ["dependencies", "build-dependencies"] {
            let found = table.get(kind).and_then(toml::Value::as_table);
            names.extend(found.into_iter().flat_map(|table| table.keys().cloned()));
        }
    }
    names
}

#[test]
fn no_arrow_outside_the_table() {
    let members: BTreeSet<String> = manifest(&root())["workspace"]["members"]
        .as_array()
        .expect("members")
        .iter()
        .map(|member| member.as_str().expect("a path").to_owned())
        .collect();
    let known: BTreeSet<String> = ARROWS.iter().map(|(dir, _)| (*dir).to_owned()).collect();
    assert_eq!(
        members, known,
        "every crate of the workspace stands in the table"
    );
    for (dir, allowed) in ARROWS {
        let dependencies = dependencies(&manifest(&root().join(dir)));
        for name in dependencies.iter().filter(|name| name.starts_with("narad")) {
            let is_allowed = allowed
                .split(' ')
                .any(|short| *name == format!("narad-{short}"));
            assert!(is_allowed, "{dir} must not import {name}");
        }
    }
}

#[test]
fn client_commands_need_no_glommio() {
    for dir in ["node/cli", "node/text"] {
        let manifest = manifest(&root().join(dir));
        assert!(!dependencies(&manifest).contains("glommio"), "{dir}");
        let wire = &manifest["dependencies"]["narad-wire"];
        assert_eq!(wire["default-features"].as_bool(), Some(false), "{dir}");
    }
}

type Module = Vec<String>;

/// The modules of a crate, without their tests.
struct Modules(BTreeMap<Module, Source>);

#[derive(Default)]
struct Source {
    tokens: Vec<String>,
    /// Every path in the code.
    paths: Vec<Vec<String>>,
    /// The names that `use` brings in, with their paths.
    uses: Vec<(String, Vec<String>)>,
}

impl Source {
    fn of(text: &str) -> Self {
        let mut code = String::new();
        for line in text.lines().filter(|line| !line.trim().starts_with("//")) {
            for c in line.replace("::", "∷").chars().chain([' ']) {
                match c.is_alphanumeric() || c == '_' {
                    true => code.push(c),
                    false => code.extend([' ', c, ' ']),
                }
            }
        }
        let tokens: Vec<_> = code.split_whitespace().collect();
        let mut source = Self::default();
        let mut rest = &tokens[..];
        loop {
            rest = match rest {
                ["use", path @ ..] => source.read(path, Vec::new(), true),
                [_, "∷", ..] => source.read(rest, Vec::new(), false),
                [_, rest @ ..] => rest,
                [] => break,
            };
        }
        source.tokens = tokens.into_iter().map(String::from).collect();
        source
    }

    /// Notes the paths of a tree such as `a::{b, c::D as E}`, and returns what follows it.
    fn read<'a>(
        &mut self,
        mut rest: &'a [&'a str],
        mut path: Vec<String>,
        is_use: bool,
    ) -> &'a [&'a str] {
        if rest[0] == "{" {
            while matches!(rest[0], "{" | ",") {
                rest = &rest[1..];
                if rest[0] != "}" {
                    rest = self.read(rest, path.clone(), is_use);
                }
            }
            return &rest[1..];
        }
        path.extend((rest[0] != "self").then(|| rest[0].to_owned()));
        let (name, rest) = match &rest[1..] {
            ["∷", rest @ ..] => return self.read(rest, path, is_use),
            ["as", name, rest @ ..] if is_use => (name.to_string(), rest),
            rest => (path.last().cloned().unwrap_or_default(), rest),
        };
        self.uses.extend(is_use.then(|| (name, path.clone())));
        self.paths.push(path);
        rest
    }

    fn defines(&self, name: &str) -> bool {
        let kinds = ["fn", "struct", "enum", "const", "static", "type", "trait"];
        // A name that a macro pastes together begins with a bracket, and is not known here.
        name != "["
            && self
                .tokens
                .windows(2)
                .any(|pair| pair[1] == name && kinds.contains(&&*pair[0]))
    }
}

impl Modules {
    fn of(dir: &str) -> Self {
        let source = root().join(dir).join("src");
        let mut all = BTreeMap::new();
        each_source(&source, &mut |path, text| {
            let path = path.strip_prefix(&source).unwrap().with_extension("");
            let names = path.iter().map(|name| name.to_str().unwrap().to_owned());
            let module: Module = names
                .filter(|name| name != "mod" && name != "lib")
                .collect();
            if !module.iter().any(|name| name.ends_with("tests")) {
                let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
                all.insert(module, Source::of(product));
            }
        });
        Self(all)
    }

    /// The module that a path leads to from `at`, through re-exports. What is not of this crate
    /// leads nowhere else.
    fn resolve(&self, at: &[String], path: &[String]) -> Module {
        let ([name, rest @ ..], Some(source)) = (path, self.0.get(at)) else {
            return at.to_vec();
        };
        let child = [at, &path[..1]].concat();
        match name.as_str() {
            "crate" => self.resolve(&[], rest),
            "super" => self.resolve(&at[..at.len().saturating_sub(1)], rest),
            _ if self.0.contains_key(&child) => self.resolve(&child, rest),
            _ => {
                let found = source.uses.iter().find_map(|(used, path)| {
                    let glob = [at, &path[..1]].concat();
                    match used.as_str() {
                        "*" => self.0.get(&glob)?.defines(name).then_some(glob),
                        _ => (used == name && path[0] != *name)
                            .then(|| self.resolve(at, &[path, rest].concat())),
                    }
                });
                found.unwrap_or_else(|| at.to_vec())
            }
        }
    }

    /// The imports that lie on a circle of siblings. A module counts together with all below it.
    fn circles(&self) -> Vec<String> {
        let mut edges = BTreeMap::new();
        for (module, source) in &self.0 {
            for path in &source.paths {
                let target = self.resolve(module, path);
                if let Some(fork) = module.iter().zip(&target).position(|(a, b)| a != b) {
                    let edge = (module[..=fork].join("/"), target[..=fork].join("/"));
                    edges.entry(edge).or_insert((module, path));
                }
            }
        }

        let on_circle = edges.iter().filter(|((from, to), _)| {
            let mut reached = BTreeSet::new();
            let mut open = vec![to];
            while let Some(at) = open.pop() {
                let next = edges.keys().filter(|(a, b)| a == at && reached.insert(b));
                open.extend(next.map(|(_, b)| b));
            }
            reached.contains(from)
        });

        on_circle
            .map(|((from, to), (module, path))| {
                format!(
                    "{from} -> {to}: {} uses {}",
                    module.join("/"),
                    path.join("::")
                )
            })
            .collect()
    }
}

#[test]
fn only_a_module_and_its_own_children_import_each_other() {
    let sample = [
        ("", "pub use b::B as Hidden; pub use c::*;"),
        ("a", "use inner::I;"),
        ("a/inner", "use {super::A, crate::{Hidden,}};"),
        ("b", "fn f() { super::g() }"),
        ("c", "use crate::a::{self, A}; fn g() {}"),
        ("e", "use crate::a::A;"),
    ]
    .map(|(name, text)| {
        (
            name.split_terminator('/').map(String::from).collect(),
            Source::of(text),
        )
    });
    assert_eq!(
        Modules(sample.into()).circles(),
        [
            "a -> b: a/inner uses crate::Hidden",
            "b -> c: b uses super::g",
            "c -> a: c uses crate::a"
        ]
    );

    let crates = ARROWS
        .iter()
        .filter(|(dir, ..)| root().join(dir).join("src").is_dir());
    let mut found: Vec<_> = crates
        .map(|(dir, ..)| (dir, Modules::of(dir).circles()))
        .collect();
    found.retain(|(_, edges)| !edges.is_empty());
    assert!(
        found.is_empty(),
        "move items to break these circles: {found:#?}"
    );
}

#[test]
fn the_architecture_page_names_every_crate_and_only_files_that_exist() {
    let page = include_str!("../../docs/ARCHITECTURE.md");
    let quoted: Vec<_> = page.split('`').skip(1).step_by(2).collect();
    for (dir, _) in ARROWS {
        let is_part_of_another = dir.ends_with("/tests") || dir.ends_with("/cflags");
        assert!(is_part_of_another || quoted.contains(&dir), "{dir}");
    }
    let tops = ["node/", "storage/", "wire/", "schema/", "scripts/"];
    for path in quoted
        .iter()
        .filter(|text| tops.iter().any(|top| text.starts_with(top)))
    {
        // A command has arguments after its path.
        let path = path.split(' ').next().expect("a first word");
        assert!(root().join(path.replace('*', ".rs")).exists(), "{path}");
    }
}

#[test]
fn records_are_deleted_only_with_a_barrier_and_threads_are_awaited_with_bounded_wakers() {
    let deletions = [
        "layout::delete_",
        "log.delete_before(",
        "log.retain(",
        "log.compact(",
        "log.cut_to_limit(",
    ];
    let mut deleting_files = 0;
    for dir in PROGRAM.into_iter().chain(["node/raft", "storage", "wire"]) {
        each_source(&root().join(dir).join("src"), &mut |path, text| {
            let text: String = text
                .split("#[cfg(test)]")
                .take(1)
                .flat_map(str::split_whitespace)
                .collect();
            let may_delete = !PROGRAM.contains(&dir) || path.ends_with("base/src/barrier.rs");
            let deletes = deletions.iter().any(|call| text.contains(call));
            deleting_files += usize::from(deletes && PROGRAM.contains(&dir));
            assert!(may_delete || !deletes, "{path:?} needs a `RaftReadBarrier`");
            assert!(
                !text.contains(".spawn_blocking("),
                "{path:?} needs `wakers::blocking`"
            );
        });
    }
    assert_eq!(deleting_files, 1);
}

/// A watched value stays locked to the end of the statement that reads it, and a spawned task runs
/// at once. A second read behind a waiting writer deadlocks, so such a statement must do nothing
/// else.
#[test]
fn no_lock_of_a_watched_value_is_held_while_anything_else_happens() {
    let harmless = |line: &str| {
        let plain = |rest: &str| {
            let field = rest.trim_end_matches(';').trim_end_matches(".clone()");
            field
                .chars()
                .all(|c| c.is_ascii_lowercase() || c == '_' || c == '.')
        };
        let (before, after) = line
            .split_once(".borrow_and_update()")
            .expect("it is there");
        let copied = before.starts_with("let ") && after.ends_with(';') && plain(after);
        // Of a condition it is dropped before the block; a flag is copied out of it.
        let asked = ["if *", "while !*", "while *", "if !*"];
        copied || asked.iter().any(|begin| before.starts_with(begin))
    };

    let mut seen = 0;
    let mut look = |path: &Path, text: &str| {
        // openraft's own kind of watch has to hand the guard on.
        if path.ends_with("runtime/channels.rs") {
            return;
        }
        for line in text.lines().map(str::trim) {
            if line.contains(".borrow_and_update()") && !line.starts_with("assert") {
                seen += 1;
                assert!(harmless(line), "{}: {line}", path.display());
            }
        }
    };

    for dir in PROGRAM.into_iter().chain(["node/raft"]) {
        each_source(&root().join(dir).join("src"), &mut look);
    }
    assert!(seen >= 5, "{seen}");

    assert!(!harmless(
        "mover.reconcile(&meta.borrow_and_update().clone());"
    ));
    assert!(!harmless(
        "let n = count(&meta.borrow_and_update().clone());"
    ));
    assert!(!harmless(
        "if let Some(x) = meta.borrow_and_update().clone() {"
    ));
}

#[test]
fn every_file_says_what_it_is_for() {
    let mut looked_at = 0;
    for (dir, _) in ARROWS.iter().filter(|(dir, ..)| !dir.ends_with("tests")) {
        each_source(&root().join(dir).join("src"), &mut |path, text| {
            looked_at += 1;
            assert!(text.starts_with("//! "), "{} has no header", path.display());
        });
    }
    assert!(looked_at > 50, "only {looked_at} files were looked at");
}

/// Calls `look` with every Rust file below a directory.
fn each_source(dir: &Path, look: &mut impl FnMut(&Path, &str)) {
    for entry in std::fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            if holds_sources(&path) {
                each_source(&path, look);
            }
        } else if path.extension().is_some_and(|end| end == "rs") {
            look(
                &path,
                &std::fs::read_to_string(&path).expect("a source file"),
            );
        }
    }
}

/// Whether a directory is neither hidden nor made by Cargo or npm.
fn holds_sources(dir: &Path) -> bool {
    let name = dir.file_name().expect("a name").to_string_lossy();
    let is_build = dir.join("CACHEDIR.TAG").exists()
        || (name == "target" && dir.with_file_name("Cargo.toml").exists());
    !(is_build || name == "node_modules" || name.starts_with('.'))
}
