//! Tests of the data directory: what is refused, and that a refusal changes nothing.

use super::*;
use crate::config::ServeArgs;
use tempfile::TempDir;

struct Place {
    root: TempDir,
}

impl Place {
    fn new() -> Self {
        let root = TempDir::new().unwrap();
        Self { root }
    }

    fn config(&self, id: &str, join: bool) -> Config {
        Config::from_args_and_file(ServeArgs {
            node_id: Some(id.into()),
            data_dir: Some(self.root.path().join("data")),
            listen: Some("127.0.0.1:1".into()),
            cpus: Some("none".into()),
            allow_volatile_disk: Some(true),
            join: join.then(|| vec!["127.0.0.1:9".into()]),
            ..ServeArgs::default()
        })
        .unwrap()
    }

    fn files(&self) -> Vec<String> {
        let Ok(entries) = std::fs::read_dir(self.root.path().join("data")) else {
            return Vec::new();
        };
        let mut names: Vec<String> = entries
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }
}

#[test]
fn a_directory_keeps_its_identity_and_admits_one_holder() {
    let place = Place::new();
    let first = open_and_lock(&place.config("a", true)).unwrap();
    assert!(first.is_newly_created());
    let disk = first.disk_id();
    let again = open_and_lock(&place.config("a", true)).unwrap_err();
    let DataDirError::InUse { pid, .. } = &again else {
        panic!("{again}");
    };
    assert_eq!(*pid, Some(std::process::id()));
    drop(first);
    // A restart needs neither --peers nor --join.
    let second = open_and_lock(&place.config("a", false)).unwrap();
    assert!(!second.is_newly_created());
    assert_eq!(second.disk_id(), disk);
}

#[test]
fn what_is_refused_is_left_as_it_was() {
    let place = Place::new();
    let error = open_and_lock(&place.config("a", false)).unwrap_err();
    assert!(matches!(error, DataDirError::NoCluster { .. }), "{error}");
    assert!(!place.root.path().join("data").exists());

    std::fs::create_dir(place.root.path().join("data")).unwrap();
    std::fs::write(place.root.path().join("data/letter"), "x").unwrap();
    let error = open_and_lock(&place.config("a", true)).unwrap_err();
    assert!(matches!(error, DataDirError::Foreign { .. }), "{error}");
    assert_eq!(place.files(), ["letter"]);
    std::fs::remove_file(place.root.path().join("data/letter")).unwrap();

    let member = open_and_lock(&place.config("a", true)).unwrap();
    save_cluster_id(member.path(), ClusterId(5)).unwrap();
    drop(member);
    let before = place.files();
    let error = open_and_lock(&place.config("b", true)).unwrap_err();
    assert!(matches!(error, DataDirError::OtherNode { .. }), "{error}");

    let file = place.root.path().join("data/node.json");
    let good = std::fs::read(&file).unwrap();
    std::fs::write(&file, "{\"format\": 3, \"of\": \"the future\"}").unwrap();
    let error = open_and_lock(&place.config("a", true)).unwrap_err();
    assert!(
        matches!(error, DataDirError::NewerFormat { found: 3, .. }),
        "{error}"
    );
    std::fs::write(&file, "{\"form").unwrap();
    let error = open_and_lock(&place.config("a", true)).unwrap_err();
    assert!(matches!(error, DataDirError::Damaged { .. }), "{error}");
    std::fs::write(&file, good).unwrap();
    assert_eq!(place.files(), before);
}

#[test]
fn a_first_start_that_was_cut_off_can_be_repeated() {
    let place = Place::new();
    std::fs::create_dir(place.root.path().join("data")).unwrap();
    std::fs::write(place.root.path().join("data/LOCK"), "99").unwrap();
    std::fs::write(place.root.path().join("data/node.json.new"), "{").unwrap();
    assert!(
        open_and_lock(&place.config("a", true))
            .unwrap()
            .is_newly_created()
    );
}

#[test]
fn a_directory_that_no_cluster_took_is_free_once_its_node_has_stopped() {
    let place = Place::new();
    let first = open_and_lock(&place.config("a", true)).unwrap();
    let path = first.path().to_owned();
    let disk = first.disk_id();
    for error in [
        open_and_lock(&place.config("b", true)).unwrap_err(),
        claim::vacate_for_restore(&path).unwrap_err(),
    ] {
        assert!(matches!(error, DataDirError::InUse { .. }), "{error}");
    }
    drop(first);

    let second = open_and_lock(&place.config("b", true)).unwrap();
    assert_eq!(second.node_id().as_str(), "b");
    assert_ne!(second.disk_id(), disk);
    drop(second);

    let _restoring = claim::vacate_for_restore(&path).unwrap();
    assert_eq!(place.files(), ["LOCK"]);
    let error = open_and_lock(&place.config("b", true)).unwrap_err();
    assert!(matches!(error, DataDirError::InUse { .. }), "{error}");
}

#[test]
fn a_vote_a_log_a_record_or_an_unknown_file_keeps_a_directory_from_being_freed() {
    for name in [
        "raft/vote",
        "raft/log-00000000000000000000.seg",
        "shards/0/wal/00000000000000000000-1.seg",
        "partitions/t4-p0-e1/meta",
        "letter",
    ] {
        let place = Place::new();
        drop(open_and_lock(&place.config("a", true)).unwrap());
        let path = place.root.path().join("data");
        let file = path.join(name);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(&file, [0, 0, 1]).unwrap();
        let before = place.files();

        let error = open_and_lock(&place.config("b", true)).unwrap_err();
        assert!(matches!(error, DataDirError::OtherNode { .. }), "{error}");
        let error = claim::vacate_for_restore(&path).unwrap_err();
        assert!(matches!(error, DataDirError::NotEmpty { .. }), "{error}");
        assert_eq!(place.files(), before);
    }
}

#[test]
fn a_port_that_is_taken_is_named() {
    let place = Place::new();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut config = place.config("a", true);
    config.listen = taken.local_addr().unwrap();
    let error = bind_ports(&config).unwrap_err();
    assert!(error.to_string().starts_with("--listen"), "{error}");
    assert!(!place.root.path().join("data").exists());
}

#[test]
fn the_cluster_is_noted_once_and_stays() {
    let place = Place::new();
    let first = open_and_lock(&place.config("a", true)).unwrap();
    assert_eq!(first.cluster_id(), None);
    let disk = first.disk_id();
    for id in [5, 6] {
        save_cluster_id(first.path(), ClusterId(id)).unwrap();
    }
    drop(first);
    let again = open_and_lock(&place.config("a", false)).unwrap();
    assert_eq!(again.cluster_id(), Some(ClusterId(5)));
    assert_eq!(again.disk_id(), disk);
}
