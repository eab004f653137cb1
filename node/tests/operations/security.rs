//! TLS, logins and grants on real processes.

mod accounts;
mod careless_clients;
mod certificates;
mod company_certificates;
mod connection_moves;
mod dependent_topics;
mod distant_clients;
pub(crate) mod encrypted_copies;
mod grant_matrix;
mod logins;
mod playbooks;
mod printed_secrets;
mod private_topics;
mod quotas;
mod readers;
mod revocations;
mod schedules;
mod scrapers;
mod turning_on_and_off;

use crate::on_tokio;
use crate::support::{Cluster, founders};
use narad_core::access::Principal;
use narad_core::ids::NodeId;
use narad_wire::client::{Client, ClientOptions, Credentials};
use narad_wire::credentials::Secret;
use narad_wire::runtime::Tokio;
use narad_wire::tls::{Tls, TlsMode};
use std::process::Command;
use std::sync::Arc;

const DAY_S: i64 = 24 * 3_600;

/// A cluster with its certificates.
struct Secure {
    cluster: Cluster,
    certs: String,
    servers: String,
}

fn cert(dir: &str, line: &str) -> String {
    done(command("", &format!("cert {line}")).env("NARAD_CERTS_DIR", dir))
}

fn command(servers: &str, line: &str) -> Command {
    crate::narad(servers, &line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn done(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(
        output.status.success(),
        "{command:?}: {}",
        crate::text(&output)
    );
    String::from_utf8(output.stdout).unwrap().trim().into()
}

#[track_caller]
fn refused(command: &mut Command, why: &str) {
    let output = command.output().unwrap();
    assert!(!output.status.success(), "{command:?}");
    crate::says(&crate::text(&output), &[why]);
}

fn node(id: &str) -> Principal {
    Principal::Node(NodeId(id.into()))
}

impl Secure {
    /// Nothing is started or switched on yet.
    fn prepare(name: &str, nodes: usize) -> Self {
        let cluster = founders(name, nodes, &[]);
        let certs = cluster.dir.join("certs").display().to_string();
        cert(&certs, "ca");
        cert(&certs, "node n1 n2 n3");
        Self {
            servers: cluster.addrs().join(","),
            cluster,
            certs,
        }
    }

    /// Closed from its first start, with a topic `t`.
    fn start(name: &str, nodes: usize) -> Self {
        let log = "narad=debug,narad_wire=debug";
        Self::start_with(name, nodes, &[("NARAD_LOG", log)])
    }

    fn start_with(name: &str, nodes: usize, variables: &[(&str, &str)]) -> Self {
        let mut secure = Self::prepare(name, nodes);
        secure.start_closed(variables);
        secure
    }

    /// Starts prepared nodes with their certificates, and creates the topic `t`.
    fn start_closed(&mut self, variables: &[(&str, &str)]) {
        let tls = self.tls(Principal::Nobody);
        for node in &mut self.cluster.nodes {
            node.set("--certs-dir", &self.certs);
            node.tls = Some(tls.current().client.clone());
            node.next_env.extend(
                variables
                    .iter()
                    .map(|(name, value)| (name.to_string(), value.to_string())),
            );
        }
        self.cluster.start_ready();
        self.root("topic create t --partitions 1");
    }

    fn tls(&self, holder: Principal) -> Arc<Tls> {
        Tls::load(self.certs.as_ref(), holder, TlsMode::Required).unwrap()
    }

    /// The lifetime of the first certificate in `NAME.crt`, without the day of backdating.
    fn lifetime_s(&self, name: &str) -> i64 {
        let path = format!("{}/{name}.crt", self.certs);
        let file = narad_wire::tls::File::read(path.as_ref()).unwrap();
        let chain = file.certificates().unwrap();
        let certificate = narad_text::certificates::parse_der_certificate(&chain[0]).unwrap();

        let validity = certificate.validity();
        validity.not_after.timestamp() - validity.not_before.timestamp() - DAY_S
    }

    /// A command with TLS and without a login.
    fn narad(&self, line: &str) -> Command {
        let mut command = command(&self.servers, line);
        command.env("NARAD_CERTS_DIR", &self.certs);
        command
    }

    /// A command with a token.
    fn user(&self, token: &str, line: &str) -> Command {
        let mut command = self.narad(line);
        command.env("NARAD_TOKEN", token);
        command
    }

    /// Status and body of a request to the first node.
    fn http(&self, token: &str, way: &str, body: &str) -> (u16, String) {
        let (method, path) = way.split_once(' ').unwrap();
        let login = format!("Authorization: Bearer {token}\r\n");
        self.cluster.nodes[0]
            .send(method, path, &login, body)
            .unwrap()
    }

    #[track_caller]
    fn root(&self, line: &str) -> String {
        done(self.narad(line).args(["--as-node", "n1"]))
    }

    fn client(&self, holder: Option<Principal>, token: &str) -> Client<Tokio> {
        let credentials = Credentials {
            tls: holder.map(|holder| self.tls(holder)),
            login: (!token.is_empty()).then(|| (String::new(), Secret(token.into()))),
        };
        Client::secure(
            Tokio,
            ClientOptions::new(vec![self.cluster.nodes[0].addr()]),
            credentials,
        )
    }

    /// Moves `t/0` and waits until it is served there.
    fn move_to(&self, id: &str, narad: impl Fn(&str) -> Command) {
        Self::move_topic("t", id, narad);
    }

    /// The same for another topic's first partition.
    fn move_topic(name: &str, id: &str, narad: impl Fn(&str) -> Command) {
        crate::support::wait_for("the move", || {
            let _ = narad(&format!("cluster move {name}/0 --to {id}")).output();
            crate::support::wait_for("the move ends", || {
                let topic: serde_json::Value = serde_json::from_str(&done(&mut narad(&format!(
                    "topic describe {name} --json"
                ))))
                .unwrap();
                let now = &topic["partitions"][0];
                (now["target"] == "").then(|| now["owner"] == id)
            })
            .then_some(())
        });
    }
}
