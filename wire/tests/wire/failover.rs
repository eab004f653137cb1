//! Clients behind host names and load balancers, and at a node that is cut off from the others.

use crate::common::{Cluster, Mood, PATIENCE, TOPIC, run, until, value};
use futures::future::{FutureExt, LocalBoxFuture};
use narad_wire::client::{Client, ClientOptions, Credentials, Record};
use narad_wire::credentials::Secret;
use narad_wire::error::Subcode;
use narad_wire::runtime::{Glommio, Runtime, Socket};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const NAME: &str = "queue.test:7420";

/// Glommio, on which [`NAME`] has these addresses, and nothing else can be reached.
#[derive(Clone)]
struct OneName(Vec<SocketAddr>);

impl Runtime for OneName {
    type Stream = Socket;

    fn connect(
        &self,
        addr: &str,
        deadline: Duration,
    ) -> LocalBoxFuture<'static, io::Result<Socket>> {
        Glommio.connect(addr, deadline)
    }

    fn addresses_of(&self, addr: &str) -> LocalBoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        let found = (addr == NAME).then(|| self.0.clone());
        std::future::ready(found.ok_or(io::ErrorKind::NotFound.into())).boxed_local()
    }

    fn sleep(&self, time: Duration) -> LocalBoxFuture<'static, ()> {
        Glommio.sleep(time)
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        Glommio.spawn(task);
    }
}

/// Only a query's attempt times out before the test does.
fn patient(servers: Vec<String>) -> ClientOptions {
    let mut options = ClientOptions::new(servers);
    options.deadline = 2 * PATIENCE;
    options.pool.connect_deadline = 2 * PATIENCE;
    options.attempt = Duration::from_millis(500);
    options
}

/// A balancer before one node. While `is_frozen`, the connections from before get no answers.
fn balancer(node: String, is_frozen: Arc<AtomicBool>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();

    let relay = move |mut near: TcpStream| -> io::Result<()> {
        let mut far = TcpStream::connect(&node)?;
        let mut calls = near.try_clone()?;
        let mut upstream = far.try_clone()?;
        std::thread::spawn(move || io::copy(&mut calls, &mut upstream));

        let is_frozen = is_frozen.clone();
        let is_old = !is_frozen.load(Ordering::SeqCst);
        std::thread::spawn(move || {
            let mut buffer = [0; 4_096];
            while let Ok(length @ 1..) = far.read(&mut buffer) {
                while is_old && is_frozen.load(Ordering::SeqCst) {
                    std::thread::sleep(Duration::from_millis(5));
                }
                let _ = near.write_all(&buffer[..length]);
            }
        });
        Ok(())
    };
    std::thread::spawn(move || listener.incoming().try_for_each(|near| relay(near?)));
    addr
}

#[test]
fn a_silent_first_address_does_not_block_its_name() {
    run(async {
        let cluster = Cluster::start(1, 1);
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let addresses = vec![
            silent.local_addr().unwrap(),
            cluster.addr(0).parse().unwrap(),
        ];

        let client = Client::with(OneName(addresses), patient(vec![NAME.into()]));
        assert_eq!(client.info().await.unwrap().id, "n0");
    });
}

#[test]
fn dials_that_share_a_lookup_all_connect() {
    run(async {
        let cluster = Cluster::start(1, 1);
        let name = cluster.addr(0).replace("127.0.0.1", "localhost");
        let dials = (0..4).map(|_| Glommio.connect(&name, PATIENCE));
        futures::future::try_join_all(dials).await.unwrap();
    });
}

#[test]
fn a_silent_connection_is_replaced_and_keeps_its_open_produce() {
    run(async {
        let cluster = Cluster::start(1, 1);
        let is_frozen = Arc::new(AtomicBool::new(false));
        let runtime = OneName(vec![balancer(cluster.addr(0), is_frozen.clone())]);
        let client = Client::with(runtime, patient(vec![NAME.into()]));
        client.connect_any(PATIENCE).await.unwrap();

        is_frozen.store(true, Ordering::SeqCst);
        let records = [Record::new(value(0))];
        let query_and_thaw = async {
            until("the record", || cluster.stored().len() == 1).await;
            client.describe_topic(TOPIC).await.unwrap();
            is_frozen.store(false, Ordering::SeqCst);
        };

        let (results, ()) =
            futures::join!(client.produce_once(TOPIC, &records, None), query_and_thaw);
        assert!(results.unwrap()[0].is_ok());
        assert_eq!(cluster.calls(0, "produce"), 1);
    });
}

#[test]
fn an_unconfirmed_refusal_of_a_login_stands_only_if_no_other_node_accepts_it() {
    run(async {
        let cluster = Cluster::start(2, 2);
        let ask = async || {
            let login = Some(("ann".into(), Secret("new password".into())));
            let options = patient(cluster.addrs.borrow().clone());
            let client = Client::secure(Glommio, options, Credentials { tls: None, login });
            client.info().await
        };

        cluster.mood(0, Mood::CutOff);
        assert_eq!(ask().await.unwrap().id, "n1");

        cluster.kill(1).await;
        let error = ask().await.unwrap_err();
        assert_eq!(error.subcode(), Some(Subcode::Unconfirmed));
    });
}
