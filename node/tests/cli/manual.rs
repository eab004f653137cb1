//! The manual has no dead link, in the repository and as the packages lay it out, and its page on
//! moves agrees with the settings.

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};
use std::path::{Path, PathBuf};
use std::process::Command;

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// The anchor that GitHub and most viewers give a heading.
fn anchor(heading: &str) -> String {
    let kept = heading
        .chars()
        .filter(|character| character.is_alphanumeric() || [' ', '-', '_'].contains(character));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

#[derive(Default)]
struct Page {
    links: Vec<String>,
    anchors: Vec<String>,
}

fn parse(path: &Path) -> Page {
    let text = std::fs::read_to_string(path).unwrap();
    let mut page = Page::default();
    let mut heading = String::new();
    for event in Parser::new_ext(&text, Options::ENABLE_TABLES) {
        match event {
            Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                page.links.push(dest_url.into_string());
            }
            Event::Start(Tag::Heading { .. }) => heading.clear(),
            Event::Text(text) | Event::Code(text) => heading.push_str(&text),
            Event::End(TagEnd::Heading(_)) => page.anchors.push(anchor(&heading)),
            _ => {}
        }
    }
    page
}

/// Whether a link of `page` leads to a file below `root`, and to a heading of it if it names one.
fn is_alive(root: &Path, page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = match file {
        "" => page.to_owned(),
        _ => page.with_file_name(file),
    };
    target.canonicalize().is_ok_and(|target| {
        target.starts_with(root.canonicalize().unwrap())
            && (anchor.is_empty()
                || parse(&target)
                    .anchors
                    .iter()
                    .any(|defined| defined == anchor))
    })
}

fn dead_links(root: &Path, pages: &[PathBuf]) -> Vec<String> {
    let mut dead = Vec::new();
    for page in pages {
        for link in parse(page).links {
            if !link.contains("://") && !is_alive(root, page, &link) {
                let name = page.strip_prefix(root).unwrap().display();
                dead.push(format!("{name}: {link}"));
            }
        }
    }
    dead
}

fn output(command: &mut Command) -> String {
    let output = command.current_dir(repository()).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{error}");
    String::from_utf8(output.stdout).unwrap()
}

fn repository_pages() -> Vec<PathBuf> {
    let names = output(Command::new("git").args(["ls-files", "*.md"]));
    names.lines().map(|name| repository().join(name)).collect()
}

#[test]
fn the_pages_of_the_repository_have_no_dead_link() {
    let pages = repository_pages();
    assert!(pages.contains(&repository().join("node/docs/guides/handbook.md")));
    assert_eq!(dead_links(repository(), &pages), [""; 0]);
}

/// `scripts/package.sh` makes the same directory for the tarball, and checks that the .deb has it
/// unchanged.
#[test]
fn the_packaged_manual_has_every_page_and_no_dead_link() {
    let dir = tempfile::tempdir().unwrap();
    output(Command::new(repository().join("scripts/lib/manual.sh")).arg(dir.path()));
    let files = dir.path().read_dir().unwrap();
    let pages: Vec<_> = files
        .map(|file| file.unwrap().path())
        .filter(|path| path.extension().is_some_and(|end| end == "md"))
        .collect();
    assert_eq!(dead_links(dir.path(), &pages), [""; 0]);

    let links =
        |pages: &[PathBuf]| -> usize { pages.iter().map(|page| parse(page).links.len()).sum() };
    let sources = repository_pages();
    assert_eq!(
        (pages.len(), links(&pages)),
        (sources.len(), links(&sources))
    );

    // Units, settings, package scripts, alerts and error hints name these.
    for link in [
        "CHANGELOG.md",
        "cli.md#notations",
        "cluster.md",
        "handbook.md#a-lost-quorum",
        "handbook.md#leaving-a-bad-disk",
        "handbook.md#replacing-a-dead-disk",
        "handbook.md#restoring",
        "install.md#going-back",
        "machines.md",
        "moves.md",
        "narad.toml",
        "records.md#large-payloads",
        "security.md",
    ] {
        assert!(is_alive(dir.path(), &pages[0], link), "{link}");
    }
}

#[test]
fn missing_files_and_headings_and_links_out_of_the_manual_are_found() {
    let dir = tempfile::tempdir().unwrap();
    let page = dir.path().join("a.md");
    let text =
        "# A `b`, c\n[1](#a-b-c) [2](a.md#a-b-c) [3](b.md) [4](a.md#d) [5](..) `[6](e.md)`\n";
    std::fs::write(&page, text).unwrap();
    assert_eq!(
        dead_links(dir.path(), &[page]),
        ["a.md: b.md", "a.md: a.md#d", "a.md: .."]
    );
}

#[test]
fn the_page_on_rpc_has_the_right_partitions_for_its_keys() {
    use narad_core::routing::{partition_for_key, stable_hash};
    let page = include_str!("../../../schema/README.md");

    for key in ["ann", "order-42"] {
        let hash = stable_hash(key.as_bytes());
        let [of_3, of_100] = [3, 100].map(|count| partition_for_key(key.as_bytes(), count));
        let row = format!("| `{key}` | `{hash:#018x}` | {of_3} | {of_100} |");
        assert!(page.contains(&row), "{row}");
    }
}

/// A test of `narad-base` compares the sample file with the program's defaults.
#[test]
fn the_page_on_moves_has_each_of_their_settings_with_its_default() {
    let page = include_str!("../../docs/reference/moves.md");
    let sample = include_str!("../../docs/narad.toml");

    let mut checked = 0;
    for section in sample.split("# --- ") {
        for setting in section.lines().filter_map(|line| line.strip_prefix("#= ")) {
            let (name, default) = setting.split_once(" = ").unwrap();
            let row = format!("\n| `{name}` | ");
            let Some((_, cells)) = page.split_once(&row) else {
                assert!(!section.starts_with("moves"), "{name} is not on the page");
                continue;
            };

            // The number of movers depends on the machine, so the sample only has an example.
            if name != "movers" {
                assert!(cells.starts_with(&format!("`{default}` |")), "{setting}");
                checked += 1;
            }
        }
    }
    assert!(checked >= 10, "only {checked} settings were found");
}
