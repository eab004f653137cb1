//! The public surface only grows: routes, JSON fields, RPC methods, flags, settings, metrics and
//! the Python package's names.
//!
//! `surface.txt` lists it, and is made from the program. [`RECORD`] adds what is new, and removes
//! nothing.

mod declared;
mod observed;

use crate::support::quick;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const LIST: &str = "tests/operations/surface.txt";
const RECORD: &str = "NARAD_RECORD_SURFACE=1 cargo test --workspace --test operations surface::";
/// A line of the list is an owner, such as a command or a route, and its names, with this between
/// them.
const SEPARATOR: &str = " | ";

/// Names by their owner.
#[derive(Default)]
pub(crate) struct Surface(BTreeMap<String, BTreeSet<String>>);

impl Surface {
    fn add(&mut self, owner: impl Into<String>, name: impl Into<String>) {
        self.0.entry(owner.into()).or_default().insert(name.into());
    }

    fn parse(text: &str) -> Self {
        let mut surface = Self::default();
        for line in text.lines() {
            let (owner, names) = line.split_once(SEPARATOR).expect(line);
            names
                .split(SEPARATOR)
                .for_each(|name| surface.add(owner, name));
        }
        surface
    }

    /// A release may word an error better, so the list has only today's sentences. They are changed
    /// there by hand.
    pub(crate) fn without_wording(mut self) -> Self {
        let is_wording = |name: &str| {
            name.starts_with(".error.message \"") || name.starts_with(".error.hint \"")
        };
        for names in self.0.values_mut() {
            names.retain(|name| !is_wording(name));
        }
        self
    }

    /// What `other` lacks, as lines of the list.
    fn beyond(&self, other: &Self) -> String {
        let mut text = String::new();
        let none = BTreeSet::new();
        for (owner, names) in &self.0 {
            let names: Vec<_> = (names - other.0.get(owner).unwrap_or(&none))
                .into_iter()
                .collect();
            if !names.is_empty() {
                text += &format!("{owner}{SEPARATOR}{}\n", names.join(SEPARATOR));
            }
        }
        text
    }
}

/// The surface of a program that was built from `source`.
pub(crate) fn of(cluster_name: &str, program: &str, source: &Path) -> Surface {
    let mut cluster = quick::founders(cluster_name, 3, &[]);
    for node in &mut cluster.nodes {
        node.program = program.into();
    }
    let mut surface = Surface::default();
    surface.add_command(program, &[]);
    surface.add_settings(program, &cluster.dir);
    surface.add_schema(source);
    surface.add_python(source);
    surface.add_cluster(&mut cluster);
    surface
}

fn list() -> String {
    std::fs::read_to_string(LIST).unwrap()
}

pub(crate) fn assert_listed(surface: &Surface) {
    let new = surface.beyond(&Surface::parse(&list()));
    if std::env::var_os("NARAD_RECORD_SURFACE").is_some() {
        let all = Surface::parse(&(list() + &new));
        return std::fs::write(LIST, all.beyond(&Surface::default())).unwrap();
    }
    assert!(
        new.is_empty(),
        "{LIST} lacks:\n{new}To promise what is new, run: {RECORD}"
    );
}

#[test]
fn nothing_listed_is_gone_and_nothing_new_is_unlisted() {
    narad_launch::skip_without!(Program("capnp"));
    let today = of("surface", crate::support::program(), Path::new(".."));
    let gone = Surface::parse(&list()).beyond(&today);
    assert!(
        gone.is_empty(),
        "users count on these, so bring them back:\n{gone}"
    );
    assert_listed(&today);
}
