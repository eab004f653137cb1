//! A node without logins, and the machine's other accounts.

use crate::support::{Cluster, Node, founders, wait_logged};
use crate::{ok, on_tokio, says, text, with_topic};
use narad_launch::http;
use narad_wire::client::{Client, ClientOptions};
use narad_wire::error::Subcode;
use narad_wire::runtime::Tokio;
use nix::libc;
use nix::sys::signal::Signal;
use nix::unistd::{Uid, setfsuid};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::unix::process::CommandExt;

const ANN: u32 = 4_001;
const BOB: u32 = 4_002;
/// The node's group is Bob's primary one.
const PASSWD: &str =
    "root:x:0:0::/:/bin/sh\nann:x:4001:4001::/:/bin/sh\nbob:x:4002:4200::/:/bin/sh\n";
const DELETE: &[u8] = b"DELETE /v1/topics/t HTTP/1.1\r\nHost: narad\r\n\r\n";

/// One node in the group `queue`, with files of accounts that only it sees. It is not started yet.
fn with_accounts(name: &str) -> Cluster {
    let mut cluster = founders(name, 1, &[]);
    std::fs::write(cluster.dir.join("passwd"), PASSWD).unwrap();
    std::fs::write(cluster.dir.join("group"), "queue:x:4200:\n").unwrap();

    let prefix = "setpriv --regid 4200 --clear-groups --pdeathsig keep unshare -m sh -c";
    let script = r#"mount --bind "$0/passwd" /etc/passwd && mount --bind "$0/group" /etc/group &&
        exec "$@""#;
    let dir = cluster.dir.display().to_string();
    let words = prefix.split(' ').chain([script, &dir]);
    cluster.nodes[0].starter = words.map(String::from).collect();
    cluster
}

/// Runs `work` on a thread whose new sockets belong to this account.
fn as_account<T: Send>(uid: u32, work: impl FnOnce() -> T + Send) -> T {
    let changed = || {
        setfsuid(Uid::from_raw(uid));
        work()
    };
    std::thread::scope(|scope| scope.spawn(changed).join().unwrap())
}

fn request_as(uid: u32, node: &Node, call: &str) -> (u16, String) {
    let addr = node.http_addr();
    as_account(uid, || http::request(&addr, None, call, "", "").unwrap())
}

fn connect_as(uid: u32, addr: &str) -> TcpStream {
    as_account(uid, || TcpStream::connect(addr).unwrap())
}

fn answer_to(mut stream: TcpStream, request: &[u8]) -> String {
    stream.write_all(request).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

#[test]
fn another_account_gets_only_the_health_checks_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = with_accounts("accounts-refused");
    let server = with_topic(&mut cluster);
    let node = &cluster.nodes[0];

    let (status, body) = request_as(ANN, node, "DELETE /v1/topics/t");
    assert_eq!(status, 403);
    says(
        &body,
        &["otherAccount", "ann (uid 4001)", "usermod -aG queue ann"],
    );

    let (status, body) = request_as(ANN, node, "GET /?Action=ListQueues");
    assert_eq!(status, 403);
    says(&body, &["AccessDenied", "ann (uid 4001)"]);

    let listing = async || {
        let client = Client::with(Tokio, ClientOptions::new(vec![server.clone()]));
        client.info().await.unwrap();
        client.list_topics().await.unwrap_err().subcode()
    };
    let subcode = as_account(ANN, || on_tokio(listing()));
    assert_eq!(subcode, Some(Subcode::OtherAccount));

    let bulk = connect_as(ANN, &format!("127.0.0.1:{}", node.port + 1));
    assert_eq!(answer_to(bulk, b""), "");
    wait_logged(node, r#""port":"bulk""#);

    for call in ["GET /healthz", "GET /readyz", "GET /metrics"] {
        assert_eq!(request_as(ANN, node, call).0, 200, "{call}");
    }
}

#[test]
fn metrics_name_no_topic_to_another_account_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = with_accounts("accounts-metrics");
    with_topic(&mut cluster);
    let names_topic = |uid| {
        let (_, metrics) = request_as(uid, &cluster.nodes[0], "GET /metrics");
        metrics.contains(r#"topic="t""#)
    };

    assert!(names_topic(0));
    assert!(!names_topic(ANN));
}

#[test]
fn a_node_of_another_account_cannot_join_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = with_accounts("accounts-join");
    cluster.start_ready();
    cluster.add("n2", &[&format!("--join={}", cluster.nodes[0].addr())]);

    // The capabilities let it use the test's directory, wherever that is.
    let capabilities = "+dac_override,+ipc_lock";
    let starter = format!(
        "setpriv --reuid {ANN} --inh-caps {capabilities} --ambient-caps {capabilities} \
         --pdeathsig keep"
    );
    cluster.nodes[1].starter = starter.split(' ').map(String::from).collect();
    cluster.nodes[1].start();

    wait_logged(&cluster.nodes[1], "ann (uid 4001)");
    assert!(cluster.nodes[0].member("n2").is_none());
}

#[test]
fn the_members_of_the_group_are_served_without_a_restart_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = with_accounts("accounts-members");
    cluster.start_ready();
    let status_for = |uid| request_as(uid, &cluster.nodes[0], "GET /v1/topics").0;
    assert_eq!([ANN, BOB].map(status_for), [403, 200]);

    std::fs::write(cluster.dir.join("group"), "queue:x:4200:ann\n").unwrap();
    crate::wait_for("ann is served", || (status_for(ANN) == 200).then_some(()));
}

#[test]
fn an_insecure_node_serves_every_account_as_root() {
    narad_launch::skip_without!(Root);
    let cluster = crate::support::started("accounts-insecure", 1, &["--insecure"]);
    assert_eq!(request_as(ANN, &cluster.nodes[0], "GET /v1/topics").0, 200);
}

#[test]
fn accounts_are_told_apart_over_ipv6_and_mapped_addresses_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = with_accounts("accounts-ipv6");
    let port = cluster.nodes[0].port + 2;

    for (bound, called) in [("127.0.0.1", "[::ffff:127.0.0.1]"), ("[::1]", "[::1]")] {
        let node = &mut cluster.nodes[0];
        node.set("--http", &format!("{bound}:{port}"));
        node.start();

        let addr = format!("{called}:{port}");
        let status_for = |uid| {
            let answer = as_account(uid, || http::request(&addr, None, "GET /v1/topics", "", ""));
            answer.ok().map(|(status, _)| status)
        };
        crate::wait_for("bob is served", || status_for(BOB).filter(|s| *s == 200));
        assert_eq!(status_for(ANN), Some(403), "{called}");
        node.kill();
    }
}

#[test]
fn a_closed_socket_does_not_pass_for_roots_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = with_accounts("accounts-closed");
    let server = with_topic(&mut cluster);
    let node = &cluster.nodes[0];

    narad_launch::process::pause(node.pid());
    let mut closed = connect_as(ANN, &node.http_addr());
    closed.write_all(DELETE).unwrap();
    drop(closed);

    // A socket that is closed only for writing still has its owner. This change follows the other.
    let mut half_closed = connect_as(BOB, &node.http_addr());
    let pause = b"POST /v1/topics/t/pause HTTP/1.1\r\nHost: narad\r\n\r\n";
    half_closed.write_all(pause).unwrap();
    half_closed.shutdown(Shutdown::Write).unwrap();
    node.signal(Signal::SIGCONT);

    says(&answer_to(half_closed, b""), &["HTTP/1.1 20"]);
    ok(&server, &["topic", "describe", "t"]);
}

#[test]
fn a_lookup_that_hangs_holds_up_only_its_account_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = with_accounts("accounts-hung");
    // Nothing ever writes to this pipe, so opening it blocks.
    let groups = cluster.dir.join("group");
    std::fs::remove_file(&groups).unwrap();
    nix::unistd::mkfifo(&groups, nix::sys::stat::Mode::S_IRUSR).unwrap();
    let server = with_topic(&mut cluster);
    let node = &cluster.nodes[0];

    let waiting = connect_as(BOB, &node.http_addr());
    ok(&server, &["topic", "list"]);
    says(&answer_to(waiting, DELETE), &["HTTP/1.1 503", "look up"]);
    assert_eq!(request_as(BOB, node, "GET /readyz").0, 200);
}

#[test]
fn accounts_outside_a_user_namespace_are_refused_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = founders("accounts-namespace", 1, &[]);
    let node = &mut cluster.nodes[0];

    node.starter = vec!["unshare".into(), "--user".into()];
    says(&text(&node.command().output().unwrap()), &["another uid"]);

    node.starter.push("--map-root-user".into());
    node.start_ready();
    assert_eq!(request_as(0, node, "GET /v1/topics").0, 200);
    let (_, body) = request_as(ANN, node, "GET /v1/topics");
    says(&body, &["outside its user namespace"]);
}

#[test]
fn a_check_names_the_connected_accounts_that_a_restart_would_refuse_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = with_accounts("accounts-check");
    let node = &mut cluster.nodes[0];
    node.next_env.push(("NARAD_INSECURE".into(), "true".into()));
    node.start_ready();

    let _member = connect_as(BOB, &node.addr());
    let checked = node.command().arg("--check").output().unwrap();
    assert!(checked.status.success(), "{}", text(&checked));

    let _other = connect_as(ANN, &format!("[::ffff:127.0.0.1]:{}", node.port));
    let checked = node.command().args(["--check", "--json"]).output().unwrap();
    assert_eq!(checked.status.code(), Some(1));
    says(
        &text(&checked),
        &[r#""code":"accounts""#, "usermod -aG queue ann"],
    );
}

#[test]
fn on_a_kernel_that_cannot_say_a_node_names_the_remedy_and_does_not_start() {
    let mut cluster = founders("accounts-no-diag", 1, &[]);
    let mut command = cluster.nodes[0].command();

    // A kernel without `tcp_diag` answers with this error.
    let forbid = || narad_launch::process::forbid_call(libc::SYS_sendto, libc::ENOENT);
    // SAFETY: between fork and exec there are two system calls, and nothing allocates or locks.
    unsafe { command.pre_exec(forbid) };
    let ended = command.output().unwrap();
    says(&text(&ended), &["tcp_diag", "AF_NETLINK", "--insecure"]);
    assert_eq!(ended.status.code(), Some(1));
    assert!(!cluster.nodes[0].dir.exists());
}

#[test]
fn a_browser_is_served_only_under_the_nodes_own_names() {
    let mut cluster = founders("accounts-hosts", 1, &[]);
    let node = &mut cluster.nodes[0];
    node.set("--advertise-bulk", "queue.example");
    node.start_ready();

    let browser = "User-Agent: Mozilla/5.0\r\nAccept-Language: en\r\n";
    let get = |path: &str, host: &str, headers: &str| {
        let head = format!("Host: {host}\r\n{headers}Connection: close");
        let request = format!("GET {path} HTTP/1.1\r\n{head}\r\n\r\n");
        let stream = TcpStream::connect(node.http_addr()).unwrap();
        answer_to(stream, request.as_bytes())
    };

    let refused = get("/v1/topics", "pages.example:7422", browser);
    says(&refused, &["HTTP/1.1 403", "foreignHost"]);
    let same_origin = "Referer: http://pages.example/\r\n";
    let refused = get("/?Action=ListQueues", "pages.example", same_origin);
    says(&refused, &["HTTP/1.1 403", "a name in its settings"]);

    for (host, headers) in [("queue.example:80", browser), ("pages.example", "")] {
        says(&get("/v1/topics", host, headers), &["HTTP/1.1 200"]);
    }
}
