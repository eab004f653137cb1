//! Exit codes that postpone or reject a record.

use super::Queue;
use crate::json_lines;
use crate::setup::{fails, produce};

const FLAGS: &str = "--postpone-on 74,75 --postpone-for 20ms --reject-on 65";
const COUNTS: [&str; 3] = ["postponed", "rejected", "failed"];

#[test]
fn a_postponed_delivery_does_not_count_and_a_rejected_record_dies_at_once() {
    let queue = Queue::new("--max-deliveries 2 --dead-letter dead");
    produce(&queue.server, "t", "job\n");
    let script = "printf $NARAD_DELIVERIES; [ $(wc -c < out) = 4 ] || exit 75; echo no such customer >&2; exit 65";
    assert_eq!(
        queue.work(&format!("{FLAGS} --count 4"), script).code(),
        Some(0)
    );
    assert_eq!(queue.text("out"), "1111");
    assert_eq!(queue.counts(COUNTS), [3, 1, 0]);
    let dead = json_lines(&queue.ok("consume dead --json --follow --count 1"));
    assert_eq!(dead[0]["headers"]["narad.reason"], "no such customer");
}

#[test]
fn a_refused_reject_is_said_and_its_record_retried() {
    let queue = Queue::new("--retry-backoff 10ms --visibility-ms 1h");
    produce(&queue.server, "t", "job\n");
    assert_eq!(
        queue.work(&format!("{FLAGS} --count 1"), "exit 65").code(),
        Some(0)
    );
    queue.wait_told("cannot be rejected");
    assert_eq!(queue.counts(COUNTS), [0, 0, 1]);
    assert_eq!(queue.take(1), ["job2"]);
    for flags in [
        "--reject-on 0",
        "--postpone-for 1s",
        "--postpone-on 3 --reject-on 3",
        "--postpone-on 3 --postpone-for 13h",
    ] {
        let line = format!("work t {flags} -- true");
        fails(&queue.server, 2, &Vec::from_iter(line.split(' ')));
    }
}

#[test]
fn until_empty_gives_up_on_a_key_that_stays_postponed_and_sits_out_retries() {
    let queue = Queue::new("--ordered --retry-backoff 2s");
    queue.ok("produce t --count 2 --size 9 --key k");
    let flags = "--until-empty --timeout 2 --postpone-on 1 --postpone-for 2s";
    assert_eq!(queue.work(flags, "false").code(), Some(1));
    queue.wait_told("earlier record of their key");
    let job = "[ $NARAD_OFFSET = 1 ] || [ $NARAD_DELIVERIES = 6 ]";
    assert_eq!(queue.work("--until-empty --timeout 5", job).code(), Some(0));
}
