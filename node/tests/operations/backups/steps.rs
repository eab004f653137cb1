//! What may happen between the steps of a backup, and what then fails it.

use crate::client::{eventually, with_client};
use crate::old_data::jobs::gather;
use crate::support::{Cluster, founders, limit_files, quick, wait_for};
use crate::{
    json, move_to, narad, numbered, produce, run, says, stands_still, voter_and_learner,
    wait_consumed, wait_dead, with_topic, with_voter_and_learner, words,
};
use narad_wire::client::BackupView;
use nix::sys::signal::Signal;
use std::process::Stdio;

/// Backs up n1, and runs `meanwhile` after the first step. The second step is left to the third.
fn back_up_around(
    cluster: &Cluster,
    name: &str,
    meanwhile: impl FnOnce(&str) + Send + 'static,
) -> Result<BackupView, String> {
    let server = cluster.nodes[0].addr();
    let dir = cluster.dir.join(name).display().to_string();

    with_client(Vec::new(), async move |client| {
        let backup = eventually(async || client.begin_backup(&server, &dir).await).await;
        meanwhile(&server);
        client
            .finish_backup(&backup)
            .await
            .map_err(|error| error.to_string())
    })
}

#[test]
fn no_wal_is_cut_before_the_last_node_has_cut_its_logs() {
    let mut cluster = with_voter_and_learner(quick::no_nodes("backup-late-node"));
    cluster.nodes[1]
        .env
        .push(("NARAD_STOP_BEFORE".into(), "cut_logs".into()));
    let server = with_topic(&mut cluster);
    move_to(&server, "n2");

    let dir = cluster.dir.join("backup");
    let mut command = narad(&server, &["backup", dir.to_str().unwrap(), "--json"]);
    let command = command.stdout(Stdio::piped()).spawn().unwrap();
    wait_dead(&mut cluster, 0, "n2");
    cluster.nodes[0]
        .send("POST", "/v1/topics/t/produce", "", "late")
        .unwrap();
    cluster.nodes[1].signal(Signal::SIGCONT);

    let made: serde_json::Value =
        serde_json::from_slice(&command.wait_with_output().unwrap().stdout).unwrap();
    assert_eq!(made["nodes"]["n1"]["records"], 1, "{made}");
    assert!(!made.to_string().contains("older"), "{made}");
}

#[test]
fn a_connection_that_is_lost_before_the_copy_begins_the_backup_again() {
    let mut cluster = voter_and_learner("backup-again");
    cluster.nodes[1]
        .next_env
        .push(("NARAD_STOP_BEFORE".into(), "cut_logs".into()));
    let server = with_topic(&mut cluster);

    let dir = cluster.dir.join("backup");
    let mut command = narad(&server, &["backup", dir.to_str().unwrap()])
        .spawn()
        .unwrap();
    wait_for("n2 is about to cut its logs", || {
        stands_still(cluster.nodes[1].pid()).then_some(())
    });

    // The command is to find nothing but a connection that has ended.
    narad_launch::process::pause(command.id() as i32);
    cluster.nodes[1].kill();
    std::fs::remove_dir_all(dir.join("n2.partial")).unwrap();
    cluster.nodes[1].start_ready();
    narad_launch::process::signal(&command, Signal::SIGCONT);

    assert!(command.wait().unwrap().success());
    assert!(dir.join("n1").exists() && dir.join("n2").exists());
}

#[test]
fn a_log_that_is_created_meanwhile_deletes_nothing_and_an_older_command_is_warned() {
    let mut cluster = voter_and_learner("backup-new-log");
    with_topic(&mut cluster);

    let made = back_up_around(&cluster, "backup", |server| {
        run(server, "topic create new --partitions 8");
        let jobs = crate::produce_everywhere(server, "new", 8, 1);
        wait_consumed(server, "new", &jobs);
        run(server, "topic trim new");

        let topic = json(server, &words("topic describe new"));
        for partition in topic["partitions"].as_array().unwrap() {
            assert_eq!(
                partition["start"] == 0,
                partition["owner"] == "n1",
                "{topic}"
            );
        }
    });

    let made = made.unwrap();
    assert_eq!(made.damaged, [""; 0]);
    says(&made.warning, &["cutLogs", "may lack jobs"]);
}

#[test]
fn a_log_or_a_wal_that_loses_its_pin_fails_the_backup() {
    let mut cluster = voter_and_learner("backup-lost-pin");
    // A write beyond the limit then fails, and does not end the node.
    cluster.nodes[0].starter = ["sh", "-c", "trap '' XFSZ; exec \"$@\"", "sh"]
        .map(String::from)
        .into();
    let server = with_topic(&mut cluster);
    run(&server, "topic create far --partitions 1");
    gather(&cluster.nodes[0], &["far"], "n2");

    // The limit can also fail a log's write in the background, and a backup names a log before a
    // WAL. So the WAL goes first, while this node has no log.
    for (topic, lost) in [("far", "an ingress WAL"), ("t", "partition t/0")] {
        let pid = cluster.nodes[0].pid();
        let addr = cluster.nodes[0].http_addr();
        let call = format!("POST /v1/topics/{topic}/produce");
        let post = move || {
            narad_launch::http::request(&addr, None, &call, "", &"x".repeat(700_000))
                .unwrap()
                .0
        };
        assert_eq!([post(), post(), post()], [202; 3]);

        let made = back_up_around(&cluster, topic, move |server| {
            limit_files(pid, "2000000");
            post();
            limit_files(pid, "unlimited");
            wait_for("it is open again", || {
                (post() == 202 && crate::partition(server)["known"] == true).then_some(())
            });
        });
        says(&made.unwrap_err(), &["closed before it was copied", lost]);
        assert!(!cluster.dir.join(topic).join("n1").exists());
    }
}

#[test]
fn a_child_that_is_detached_meanwhile_fails_the_backup() {
    let mut cluster = founders("backup-detached", 1, &[]);
    let server = with_topic(&mut cluster);
    run(&server, "topic create child --parent t");

    let made = back_up_around(&cluster, "backup", |server| {
        run(server, "topic detach child");
    });
    says(
        &made.unwrap_err(),
        &["topic t was deleted or has lost a child"],
    );
}

#[test]
fn cursors_keep_their_streams_unless_a_feed_takes_a_detour() {
    let mut cluster = with_voter_and_learner(quick::no_nodes("backup-detour"));
    let server = with_topic(&mut cluster);
    run(&server, "topic create child --partitions 8");
    run(&server, "topic attach child --to t");
    run(&server, "topic create late --parent t --delay 1d");
    produce(&server, "t", &numbered("first", 1));
    wait_consumed(&server, "child", &numbered("first", 1));
    cluster.nodes[1].kill();
    wait_dead(&mut cluster, 0, "n2");

    let has_open_stream = |name: &str| {
        let logs = cluster
            .dir
            .join(name)
            .join("n1/partitions")
            .read_dir()
            .unwrap();
        let metas = logs.filter_map(|log| std::fs::read(log.unwrap().path().join("meta")).ok());
        let mut cursors = metas.flat_map(|bytes| {
            narad_storage::format::meta::decode_file(&bytes)
                .unwrap()
                .newest
                .unwrap()
                .cursors
        });
        cursors.any(|cursor| cursor.next < cursor.stream_end)
    };
    back_up_around(&cluster, "calm", |_| {}).unwrap();
    assert!(has_open_stream("calm"));

    let made = back_up_around(&cluster, "detour", |server| {
        // Runs of a thousand records go to each partition of the child in turn.
        let jobs = numbered("later", 8_200);
        produce(server, "t", &jobs);
        wait_consumed(server, "child", &jobs);
    });
    made.unwrap();
    assert!(!has_open_stream("detour"));
}
