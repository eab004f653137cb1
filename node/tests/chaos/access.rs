//! A cluster that requires TLS and logins: its certificates, its users, and a task that keeps
//! changing those users.
//!
//! A sandbox is a process with one cluster, so the logins are global.

use crate::history::Recorder;
use crate::sandbox::run;
use crate::setup::{self, Client};
use crate::world::World;
use narad_core::access::Principal;
use narad_core::ids::NodeId;
use narad_wire::client::{Credentials, NewSecret};
use narad_wire::credentials::Secret;
use narad_wire::error::{Subcode, WireError};
use narad_wire::tls::{Tls, TlsMode};
use std::process::Command;
use std::sync::{Arc, OnceLock};

pub(crate) const CERTS_DIR: &str = "/dev/shm/certs";
const WORKER_NAME: &str = "load";
const GUEST_NAME: &str = "guest";
/// The latest ones are tried at the end; many more would meet the limit of wrong logins.
const ENDED_LOGINS_TRIED: usize = 4;

static TLS: OnceLock<Arc<Tls>> = OnceLock::new();
pub(crate) static ADMIN: OnceLock<Secret> = OnceLock::new();
/// May only produce and consume.
pub(crate) static WORKER: OnceLock<Secret> = OnceLock::new();

fn cert(words: &[&str]) {
    run(Command::new(crate::support::program())
        .arg("cert")
        .args(words)
        .args(["--certs-dir", CERTS_DIR]));
}

fn load(holder: Principal) -> Arc<Tls> {
    Tls::load(CERTS_DIR.as_ref(), holder, TlsMode::Required).unwrap()
}

/// For all nodes and clients that are made from now on.
pub(crate) fn require() {
    cert(&["ca"]);
    TLS.set(load(Principal::Nobody)).unwrap();
}

pub(crate) fn tls() -> Option<Arc<Tls>> {
    TLS.get().cloned()
}

/// Gives a new node its certificate, if it needs one.
pub(crate) fn certify(node: &str) {
    if tls().is_some() {
        cert(&["node", node]);
    }
}

pub(crate) fn credentials(token: Option<&Secret>) -> Credentials {
    Credentials {
        tls: tls(),
        login: token.map(|token| (String::new(), token.clone())),
    }
}

pub(crate) fn is_turned_away(error: &WireError) -> bool {
    let reasons = [
        Subcode::TlsRequired.as_str(),
        Subcode::NoLogin.as_str(),
        Subcode::WrongSecret.as_str(),
        Subcode::Unconfirmed.as_str(),
        Subcode::LoginEnded.as_str(),
        Subcode::MissingGrant.as_str(),
    ];
    error
        .fault()
        .is_some_and(|fault| reasons.contains(&&*fault.detail))
}

/// In place of the one that an attempt without an answer may have left.
async fn add(client: &Client, name: &str, grants: &[&str]) -> Result<Secret, WireError> {
    let grants: Vec<_> = grants.iter().map(|grant| (*grant).to_owned()).collect();
    let _ = client.delete_user(name).await;
    Ok(client.add_user(name, &grants, &NewSecret::Token).await?.1)
}

/// A guest comes, gets another secret and goes. Meanwhile the load's user gains and loses a grant
/// that it never uses.
pub(crate) async fn change_users(client: &Client, recorder: &Recorder) -> Result<(), WireError> {
    let spare = ["create:spare".to_owned()];
    let done = |label, ended: Option<Secret>| {
        let mut history = recorder.get();
        history.count(format!("users: {label}"), 1);
        history.ended_logins.extend(ended);
    };
    let first = add(client, GUEST_NAME, &["consume:*"]).await?;
    done("added", None);
    client.change_grants(WORKER_NAME, &spare, &[]).await?;
    done("grants changed", None);
    let second = client.set_secret(GUEST_NAME, &NewSecret::Token).await?;
    done("secrets changed", Some(first));
    client.change_grants(WORKER_NAME, &[], &spare).await?;
    done("grants changed", None);
    client.delete_user(GUEST_NAME).await?;
    done("deleted", Some(second));
    Ok(())
}

impl World {
    /// With a node's key, as the manual says.
    pub(crate) fn add_users(&mut self) -> Result<(), String> {
        let node = Credentials {
            tls: Some(load(Principal::Node(NodeId(self.machines[0].id())))),
            login: None,
        };
        for (token, name, grants) in [
            (&ADMIN, "root", &["admin"][..]),
            (&WORKER, WORKER_NAME, &["produce:*", "consume:*"]),
        ] {
            let made = self.until(|_| {
                setup::block_on(async {
                    let client = setup::client_with([setup::addr(0)], node.clone());
                    add(&client, name, grants).await
                })
                .map_err(|error| format!("no answer: {error}"))
            })?;
            token.set(made).unwrap();
        }
        self.until(|world| world.logins())
    }

    /// Every node lets the load's user in, and nobody without a login or with one that was ended.
    pub(crate) fn logins(&self) -> Result<(), String> {
        let ended = self.load.recorder.get().ended_logins.clone();
        for host in 0..self.load.hosts {
            let enter = |token| {
                setup::block_on(async {
                    let client = setup::client_with([setup::addr(host)], credentials(token));
                    client.members().await.map(drop)
                })
            };
            enter(WORKER.get()).map_err(|error| format!("turned away: {error}"))?;
            let latest = ended.iter().rev().take(ENDED_LOGINS_TRIED);
            for token in latest.map(Some).chain([None]) {
                let answer = enter(token);
                if !answer.as_ref().is_err_and(is_turned_away) {
                    return Err(format!("not turned away: at host {host}: {answer:?}"));
                }
            }
        }
        Ok(())
    }
}
