//! A user for each kind of secret. One release adds them, and they must log in at another.

use crate::releases::printed;
use crate::support::Node;
use base64::prelude::*;
use narad_core::ids::WallMs;
use narad_sqs::signature::{DayKey, Head, time_text};
use serde::{Deserialize, Serialize};

const PASSWORD: &str = "saved password";

/// Their secrets, which count only in the archive's cluster.
#[derive(Serialize, Deserialize)]
pub(super) struct Users {
    token: String,
    key_id: String,
    key_secret: String,
}

/// From its next start on, the node has a certificate and checks logins, also in clear text.
pub(crate) fn check_logins(node: &mut Node, access: &str) {
    let dir = node.dir.with_file_name("certs");
    let certs = dir.to_str().unwrap();
    if !dir.exists() {
        crate::ok("", &["cert", "ca", "--certs-dir", certs]);
    }
    crate::ok("", &["cert", "node", &node.id, "--certs-dir", certs]);
    node.set("--certs-dir", certs);
    node.set("--tls", "optional");
    node.set("--access", access);
}

impl Users {
    /// Adding takes a login, so the node has a certificate meanwhile. That would expire in the
    /// archive.
    pub(super) fn add(node: &mut Node) -> Self {
        check_logins(node, "required");
        node.restart();
        let certs = node.dir.with_file_name("certs");
        std::fs::write(certs.join("password"), PASSWORD).unwrap();
        let [_, token, key] = ["ann", "bob --token", "eve --access-key"].map(|user| {
            let mut add =
                super::own_command(node, &format!("user add {user} produce:jobs --as-node n1"));
            add.stdin(std::fs::File::open(certs.join("password")).unwrap());
            printed(add.env("NARAD_CERTS_DIR", &certs))
        });
        for flag in ["--certs-dir", "--tls", "--access"] {
            node.unset(flag);
        }
        node.restart();
        std::fs::remove_dir_all(certs).unwrap();
        let variable = |name| {
            key.lines()
                .find_map(|line| line.strip_prefix(name))
                .unwrap()
                .into()
        };
        Self {
            token: token.trim().into(),
            key_id: variable("AWS_ACCESS_KEY_ID="),
            key_secret: variable("AWS_SECRET_ACCESS_KEY="),
        }
    }

    /// Each may produce to `jobs`, and not to `dead`.
    pub(super) fn log_in(&self, node: &Node) {
        let basic = BASE64_STANDARD.encode(format!("ann:{PASSWORD}"));
        for (topic, status, sqs_answer) in
            [("jobs", 202, "MessageId"), ("dead", 403, "AccessDenied")]
        {
            for login in [format!("Basic {basic}"), format!("Bearer {}", self.token)] {
                let path = format!("/v1/topics/{topic}/produce");
                let head = format!("Authorization: {login}\r\n");
                let answer = node.send("POST", &path, &head, "job").unwrap();
                assert_eq!(answer.0, status, "{login}: {}", answer.1);
            }
            crate::says(&self.send_signed(node, topic), &[sqs_answer]);
        }
    }

    fn send_signed(&self, node: &Node, queue: &str) -> String {
        let time = time_text(WallMs(super::now_ms().cast_unsigned()));
        let body = format!("Action=SendMessage&QueueUrl=/000000000000/{queue}&MessageBody=job");
        let head = Head {
            method: "POST",
            path: "/",
            query: "",
            headers: &[("host", b"narad"), ("x-amz-date", time.as_bytes())],
        };
        let scope = format!("{}/us-east-1/sqs/aws4_request", &time[..8]);
        let login = DayKey::new(&self.key_secret, &scope).authorization(
            &self.key_id,
            &head,
            body.as_bytes(),
        );
        let head = format!(
            "Content-Type: application/x-www-form-urlencoded\r\nX-Amz-Date: {time}\r\nAuthorization: {login}\r\n"
        );
        node.send("POST", "/", &head, &body).unwrap().1
    }
}
