//! The grant `read`. `grant_matrix` has what it allows.

use super::{Secure, done, refused};

#[test]
fn the_first_read_grant_finalises_and_says_so() {
    let secure = Secure::start("access-read-finalises", 1);

    let mut adding = secure.narad("user add ann read:t --no-password --as-node n1");
    let told = crate::text(&adding.output().unwrap());

    crate::says(&told, &["this has finalised", "0.22.0"]);
}

#[test]
fn a_reader_replays_and_peeks_but_takes_no_job_also_after_a_restart() {
    let mut secure = Secure::start("access-read", 1);
    secure.root("produce t --count 1 --size 4");
    let token = secure.root("user add ann read:t --token");
    secure.cluster.nodes[0].restart();

    for line in ["replay t", "peek t", "peek t --ready", "topic consumers t"] {
        assert!(!done(&mut secure.user(&token, line)).is_empty(), "{line}");
    }
    refused(&mut secure.user(&token, "consume t"), "consume:t");
}
