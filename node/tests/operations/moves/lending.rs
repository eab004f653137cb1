//! Large moves, whose source lends its memory to the socket.

use crate::support::{Cluster, founders, wait_for};
use crate::{move_to, run, wait_appended, with_topic};

const RECORDS: usize = 800;
const RECORD_BYTES: usize = 64 << 10;

/// Moves more than the pool of lent memory holds from n1 to n2, and checks that it arrives whole.
pub(crate) fn move_large_partition(cluster: &Cluster) {
    let server = cluster.nodes[0].addr();
    run(&server, "cluster throttle unlimited");
    run(
        &server,
        &format!("produce t --count {RECORDS} --size {RECORD_BYTES}"),
    );
    wait_appended(&server, RECORDS);
    let before = run(&server, "peek t");

    move_to(&server, "n2");
    assert!(run(&server, "peek t") == before, "the records differ");

    // A wrong byte would have been caught and copied again, so only this shows it.
    for node in &cluster.nodes {
        let suspects = node.metric("narad_copy_suspect_segments_total");
        assert_eq!(suspects.unwrap_or(0), 0, "{}", node.log());
        assert!(!node.log().contains("wrong checksum"), "{}", node.log());
    }
}

#[test]
fn a_large_move_is_lent_and_no_frame_arrives_wrong() {
    let mut cluster = founders("lending", 2, &[]);
    with_topic(&mut cluster);
    move_large_partition(&cluster);

    wait_for("the lent bytes are counted", || {
        let lent_bytes = cluster.nodes[0].metric("narad_copy_lent_bytes_total")?;
        (lent_bytes >= narad_wire::limits::BULK_STREAM_POOL_BYTES as u64).then_some(())
    });
}
