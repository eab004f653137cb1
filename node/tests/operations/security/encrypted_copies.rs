//! Whole moves between nodes that speak nothing but TLS.

use super::Secure;

/// Moves 24 MB, which is enough for both streams of a move, to `n2` and back. `n1` runs
/// `old_program`, if there is one.
pub(crate) fn move_there_and_back(old_program: Option<&str>) {
    let name = crate::releases::case_name("encrypted-copy", old_program);
    let mut secure = Secure::prepare(&name, 2);
    if let Some(program) = old_program {
        secure.cluster.node("n1").program = program.into();
    }
    secure.start_closed(&[]);
    secure.root("cluster pause");
    let as_root = |line: &str| secure.narad(&format!("{line} --as-node n1"));
    secure.move_to("n1", as_root);
    secure.root("produce t --count 3000 --size 8000");
    let stored = secure.root("replay t");
    assert_eq!(stored.lines().count(), 3_000);

    for owner in ["n2", "n1"] {
        secure.move_to(owner, as_root);
        assert!(secure.root("replay t") == stored, "at {owner}");
    }
}

#[test]
fn a_large_partition_arrives_whole() {
    move_there_and_back(None);
}
