//! A topic warns while a partition shares a node with its copy.

use crate::support::{founders, wait_for};
use crate::{described, move_to, run, says, with_topic};

#[test]
fn a_topic_warns_while_a_partition_shares_a_node_with_its_copy() {
    let mut cluster = founders("copy-warnings", 1, &[]);
    let server = with_topic(&mut cluster);
    let warnings = |topic: &str| described(&server, topic)["warnings"].take();
    for line in [
        "topic create copy --parent t --max-acked-ahead 2",
        "topic create late --parent t --delay 1h",
        "topic create wide --parent t --partitions 2",
        "topic create feed --partitions 1 --feed-only",
        "topic create fed --parent feed",
    ] {
        run(&server, line);
    }
    assert!(warnings("t").is_null(), "one node cannot keep them apart");

    // Rebalancing is paused, so everything stays on n1.
    let joiner = cluster.add("n2", &[&format!("--join={server}")]);
    cluster.nodes[joiner].start_ready();
    let of_parent = wait_for("a warning", || warnings("t").as_array().cloned());
    assert_eq!(of_parent.len(), 1, "{of_parent:?}");
    for topic in ["late", "wide", "feed", "fed"] {
        assert!(warnings(topic).is_null(), "{topic}");
    }

    let sentence = "t shares a node with its child copy in partition 0,";
    for topic in ["t", "copy"] {
        says(&warnings(topic).to_string(), &[sentence, "move copy/0"]);
        says(
            &run(&server, &format!("topic describe {topic}")),
            &[sentence],
        );
    }
    // The command derives the warnings about settings itself, and gets them from the node too.
    let shown = run(&server, "topic describe copy");
    assert_eq!(shown.matches("has no effect").count(), 1, "{shown}");

    move_to(&server, "n2");
    assert!(warnings("t").is_null());
    assert!(!warnings("copy").to_string().contains(sentence));
}
