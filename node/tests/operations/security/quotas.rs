//! Quotas of topics and users.

use super::{Secure, done, refused};
use crate::says;
use crate::support::wait_for;

#[test]
fn a_topic_at_its_quota_refuses_produce_and_keeps_its_records() {
    let mut secure = Secure::start("access-quota-bytes", 2);
    let ann = secure.root("user add ann admin:ann.* --token");
    done(&mut secure.user(&ann, "topic create ann.q --partitions 2"));
    secure.root("topic alter ann.q --quota-bytes 1MiB");

    for quota in ["0", "1GiB"] {
        let line = format!("topic alter ann.q --quota-bytes {quota}");
        refused(&mut secure.user(&ann, &line), "lacks the grant admin");
    }
    done(&mut secure.user(&ann, "topic alter ann.q --max-leases 500"));

    // Neither partition reaches it alone.
    for partition in 0..2 {
        secure.root(&format!(
            "produce ann.q --partition {partition} --count 1 --size 600KiB"
        ));
    }

    let produce = |secure: &Secure| secure.http(&ann, "POST /v1/topics/ann.q/produce", "1");
    let mut stored = 2;
    let refusal = wait_for("the quota", || {
        let (status, body) = produce(&secure);
        stored += usize::from(status == 202);
        (status != 202).then_some(body)
    });

    says(
        &refusal,
        &[
            "ann.q",
            "quota of 1.0 MiB",
            "--dedup-window of 5m",
            "topic trim",
        ],
    );

    secure.cluster.nodes[0].restart();
    refused(
        &mut secure.user(&ann, "produce ann.q --count 1 --size 9"),
        "quota",
    );

    says(&secure.root("topic describe ann.q"), &["reached"]);
    wait_for("the metric", || {
        secure
            .http(&ann, "GET /metrics", "")
            .1
            .contains("narad_topic_at_quota{topic=\"ann.q\"} 1")
            .then_some(())
    });
    assert_eq!(secure.root("replay ann.q --json").lines().count(), stored);

    secure.root("topic alter ann.q --quota-bytes 10MiB");
    assert_eq!(produce(&secure).0, 202);
}

#[test]
fn a_user_creates_no_more_partitions_than_the_quota_also_at_once() {
    let secure = Secure::start("access-quota-partitions", 1);
    let ann = secure.root("user add ann admin:ann.* --token");
    done(&mut secure.user(&ann, "topic create ann.a --partitions 2"));

    says(
        &secure.root("user quota ann --partitions 10"),
        &["quota: 10"],
    );
    refused(
        &mut secure.user(&ann, "user quota ann --partitions 0"),
        "lacks the grant admin",
    );

    let created = std::thread::scope(|scope| {
        let create = |n| {
            let mut command = secure.user(&ann, &format!("topic create ann.{n} --partitions 3"));
            scope.spawn(move || command.output().unwrap().status.success())
        };
        let all: Vec<_> = (0..6).map(create).collect();
        all.into_iter()
            .map(|creator| usize::from(creator.join().unwrap()))
            .sum::<usize>()
    });
    assert_eq!(created, 2);

    for line in [
        "topic alter ann.a --partitions 5",
        "topic create ann.child --parent ann.a --partitions 3",
    ] {
        refused(
            &mut secure.user(&ann, line),
            "11 partitions, and the quota is 10",
        );
    }

    let bob = secure.root("user add bob admin:ann.* --token");
    refused(
        &mut secure.user(&bob, "topic alter ann.a --partitions 5"),
        "the quota is 10",
    );
    refused(
        &mut secure.user(&ann, "topic create ann.a --partitions 9"),
        "exists",
    );

    done(&mut secure.user(&ann, "topic delete ann.a"));
    done(&mut secure.user(&ann, "topic create ann.b --partitions 4"));
    secure.root("user quota ann --partitions 0");
    done(&mut secure.user(&ann, "topic alter ann.b --partitions 20"));
}
