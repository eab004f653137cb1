//! Commands that a playbook repeats at every run.

use super::{Secure, cert, command, done};
use crate::support::wait_for;
use crate::{says, text};
use std::fs::{self, File};
use std::process::Stdio;

#[test]
fn certificates_that_exist_are_left_alone_and_the_others_are_made() {
    let secure = Secure::prepare("playbook-certs", 1);
    let read = |name: &str| fs::read(format!("{}/{name}", secure.certs)).unwrap();
    let before = ["ca.key", "node.n1.key"].map(read);

    cert(&secure.certs, "ca --if-not-exists");
    cert(&secure.certs, "node n1 n4 --if-not-exists");

    assert_eq!(["ca.key", "node.n1.key"].map(read), before);
    assert!(!read("node.n4.key").is_empty());
}

#[test]
fn a_certificate_that_is_kept_is_checked() {
    let secure = Secure::prepare("playbook-bad-certs", 1);
    let run = |line| {
        let mut narad = command("", line);
        narad.env("NARAD_CERTS_DIR", &secure.certs);
        narad.output().unwrap()
    };

    let other_host = run("cert node n1 --host queue.example --if-not-exists");
    fs::write(format!("{}/node.n1.crt", secure.certs), "").unwrap();
    let empty = run("cert node n1 --if-not-exists");

    assert!(other_host.status.success());
    says(&text(&other_host), &["is not valid for queue.example"]);
    assert!(!empty.status.success());
    says(&text(&empty), &["node.n1.crt"]);
}

#[test]
fn a_topic_and_a_user_that_exist_are_left_alone_with_a_warning_of_differences() {
    let secure = Secure::start("playbook-names", 1);
    let as_root = |line| {
        secure
            .narad(line)
            .args(["--as-node", "n1"])
            .output()
            .unwrap()
    };
    secure.root("topic create u --max-leases 3 --if-not-exists");
    let token = secure.root("user add app produce:u --token --if-not-exists");

    let topic = as_root("topic create u --max-leases 4 --visibility-ms 30s --if-not-exists");
    let user = as_root("user add app produce:u consume:u --token --if-not-exists");

    assert!(topic.status.success() && user.status.success());
    says(&text(&topic), &["asked for in: max_leases\n"]);
    says(&text(&user), &["lacks consume:u"]);
    assert!(user.stdout.is_empty());
    done(&mut secure.user(&token, "produce u --count 1 --size 1"));
}

#[test]
fn a_worker_outlives_the_same_password_and_ends_at_another() {
    let secure = Secure::start("playbook-password", 1);
    let dir = &secure.cluster.dir;
    let set_password = |line: &str, password: &str| {
        fs::write(dir.join("password"), password).unwrap();
        let input = File::open(dir.join("password")).unwrap();
        done(secure.narad(line).args(["--as-node", "n1"]).stdin(input));
    };
    set_password("user add app consume:t", "the same password");

    let mut work = secure.narad("work t -- sh -c");
    work.arg("touch ran-$NARAD_OFFSET").current_dir(dir);
    work.envs([
        ("NARAD_USER", "app"),
        ("NARAD_PASSWORD", "the same password"),
    ]);
    let mut worker = work.stderr(Stdio::null()).spawn().unwrap();
    let mut run_job = |offset: u64| {
        secure.root("produce t --count 1 --size 1");
        wait_for("the job runs", || {
            assert_eq!(worker.try_wait().unwrap(), None);
            dir.join(format!("ran-{offset}")).exists().then_some(())
        });
    };

    run_job(0);
    // A playbook runs on all of its hosts at once.
    let playbooks = [(); 6].map(|()| {
        let input = File::open(dir.join("password")).unwrap();
        let mut passwd = secure.narad("user passwd app --as-node n1");
        passwd.stdin(input).stdout(Stdio::null()).spawn().unwrap()
    });
    for mut playbook in playbooks {
        assert!(playbook.wait().unwrap().success());
    }
    run_job(1);

    set_password("user passwd app", "another password");
    assert_eq!(worker.wait().unwrap().code(), Some(1));
}
