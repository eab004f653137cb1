//! Certificates as companies have them, made with openssl.

use super::{DAY_S, Secure, cert, command, done, node, refused};
use crate::says;
use crate::support::wait_for;
use narad_core::access::Principal;
use narad_wire::tls::{Tls, TlsError, TlsMode};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

const CA: &str = "-addext basicConstraints=critical,CA:TRUE -addext keyUsage=critical,keyCertSign";
const NAMES: &str = "-addext subjectAltName=DNS:node.narad.internal,URI:narad:node:n1";
const SERVER_ONLY: &str = "-addext extendedKeyUsage=serverAuth";
const CLIENT_ONLY: &str = "-addext extendedKeyUsage=clientAuth";

/// A directory of certificates with a root `root`, and nodes that are not started.
struct Company {
    secure: Secure,
    dir: PathBuf,
}

impl Company {
    fn new(name: &str) -> Self {
        let secure = Secure::prepare(name, 1);
        let dir = PathBuf::from(&secure.certs);
        let company = Self { secure, dir };
        company.make("root", "", &format!("{CA} -days 900"));
        company.join("ca.crt", &["root"]);
        company
    }

    fn openssl(&self, line: &str) -> String {
        let mut openssl = Command::new("openssl");
        done(openssl.args(line.split_whitespace()).current_dir(&self.dir))
    }

    /// `NAME.crt` and `NAME.key`, self-signed without an issuer. Later options override earlier
    /// ones.
    fn make(&self, name: &str, issuer: &str, options: &str) {
        let signer = match issuer {
            "" => String::new(),
            _ => format!("-CA {issuer}.crt -CAkey {issuer}.key"),
        };
        let key = match options.contains("-newkey") {
            true => "",
            false => "-newkey ec -pkeyopt ec_paramgen_curve:P-256",
        };
        self.openssl(&format!(
            "req -x509 -config /dev/null -nodes -subj /CN={name} -days 500 -keyout {name}.key -out {name}.crt \
             {key} {signer} {options}"
        ));
    }

    /// Signs `NAME.crt` again as `COPY.crt`, valid between two years.
    fn dated(&self, name: &str, copy: &str, issuer: &str, [from, to]: [u32; 2]) {
        let settings = "[ca]\ndefault_ca=own\n[own]\ndatabase=index\nnew_certs_dir=.\nrand_serial=yes\n\
                        default_md=sha256\ncopy_extensions=copyall\npolicy=any\n[any]\ncommonName=supplied";
        self.write("ca.cnf", settings);
        self.write("index", "");
        self.openssl(&format!(
            "x509 -x509toreq -copy_extensions copyall -ext basicConstraints,keyUsage,subjectAltName \
             -in {name}.crt -key {name}.key -out request"
        ));
        self.openssl(&format!(
            "ca -batch -config ca.cnf -cert {issuer}.crt -keyfile {issuer}.key -in request -out {copy}.crt \
             -startdate {from}0101000000Z -enddate {to}0101000000Z"
        ));
    }

    fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.dir.join(file)).unwrap()
    }

    fn write(&self, file: &str, bytes: impl AsRef<[u8]>) {
        std::fs::write(self.dir.join("new"), bytes).unwrap();
        std::fs::rename(self.dir.join("new"), self.dir.join(file)).unwrap();
    }

    fn join(&self, file: &str, names: &[&str]) {
        let texts = names.iter().map(|name| self.read(&format!("{name}.crt")));
        self.write(file, texts.collect::<String>());
    }

    /// Gives node n1 a chain, and the key of `leaf`.
    fn install(&self, chain: &[&str]) {
        self.join("node.n1.crt", chain);
        self.write("node.n1.key", self.read("leaf.key"));
    }

    /// Lets `narad cert` sign as the first of `authorities`.
    fn sign_as(&self, authorities: &[&str]) {
        self.join("ca.crt", authorities);
        self.write("ca.key", self.read(&format!("{}.key", authorities[0])));
    }

    fn load(&self) -> Result<Arc<Tls>, TlsError> {
        Tls::load(&self.dir, node("n1"), TlsMode::Required)
    }

    /// `serve --check` of n1, with more founders.
    fn check(&self, others: &str) -> Command {
        let addr = self.secure.cluster.nodes[0].addr();
        let line = format!("serve --check --node-id n1 --listen {addr} --peers n1={addr}{others}");
        let mut check = command("", &line);
        check.arg("--certs-dir").arg(&self.dir);
        check.arg("--data-dir").arg(self.dir.join("data"));
        check
    }
}

#[test]
fn an_unfit_certificate_is_refused_with_its_reason_and_replaces_nothing() {
    let company = Company::new("company-unfit");
    company.make("leaf", "root", NAMES);
    company.install(&["leaf"]);
    let tls = company.load().unwrap();
    let working = tls.current().chain.clone();

    let refuses = |chain: &[&str], why: &str| {
        company.install(chain);
        says(&tls.reload().unwrap_err().to_string(), &[why]);
        assert_eq!(tls.current().chain, working);
        refused(&mut company.check(",n2=127.0.0.1:1"), why);
    };

    for (options, why) in [
        (
            format!("{NAMES} {SERVER_ONLY}"),
            "of the certificate lacks clientAuth",
        ),
        (
            format!("{NAMES} {CLIENT_ONLY}"),
            "of the certificate lacks serverAuth",
        ),
        (
            "-addext subjectAltName=URI:narad:node:n1".into(),
            "lack DNS:node.narad.internal",
        ),
        (
            "-addext subjectAltName=DNS:node.narad.internal".into(),
            "lack URI:narad:node:n1",
        ),
        (format!("{NAMES} {CA}"), "CA:FALSE"),
        (format!("{NAMES} -sha1"), "SHA-1"),
        (format!("{NAMES} -sha512"), "unsupported kind"),
        (
            format!("{NAMES} -addext 1.2.3.4=critical,DER:05:00"),
            "critical extension",
        ),
        (
            format!("{NAMES} -addext 2.5.29.32=critical,DER:30:06:30:04:06:02:2a:03"),
            "not supported: certificatePolicies",
        ),
        (
            format!("{NAMES} -pkeyopt ec_paramgen_curve:P-521"),
            "P-256 or P-384",
        ),
    ] {
        company.make("leaf", "root", &options);
        refuses(&["leaf"], why);
    }

    for (options, why) in [
        (
            format!("{CA} {SERVER_ONLY}"),
            "an intermediate certificate lacks clientAuth",
        ),
        (
            format!("{CA} {CLIENT_ONLY}"),
            "an intermediate certificate lacks serverAuth",
        ),
        (
            format!("{CA} -addext nameConstraints=permitted;DNS:example.com"),
            "name constraints",
        ),
        ("-addext basicConstraints=CA:FALSE".into(), "lacks CA:TRUE"),
        (format!("{CA} -pkeyopt ec_paramgen_curve:P-521"), "P-521"),
    ] {
        company.make("middle", "root", &options);
        company.make("leaf", "middle", NAMES);
        refuses(&["leaf", "middle"], why);
    }

    company.make("middle", "root", &format!("{CA} -newkey rsa:2048"));
    let pss = "-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:max";
    company.make("leaf", "middle", &format!("{NAMES} {pss}"));
    refuses(&["leaf", "middle"], "RSA-PSS with an unsupported salt");

    company.make("middle", "root", CA);
    company.make("leaf", "middle", NAMES);
    refuses(&["leaf"], "intermediate certificates belong after it");

    for (years, why) in [
        ([2001, 2002], "has expired"),
        ([2200, 2201], "is not valid yet"),
    ] {
        company.dated("leaf", "dated", "middle", years);
        refuses(&["dated", "middle"], &format!("the certificate {why}"));
        company.dated("middle", "dated", "root", years);
        refuses(
            &["leaf", "dated"],
            &format!("an intermediate certificate {why}"),
        );
    }

    company.write("good.key", company.read("leaf.key"));
    for (line, why) in [
        ("pkey -in root.key", "does not belong"),
        (
            "pkey -in good.key -aes128 -passout pass:sesame",
            "encrypted;",
        ),
        ("ec -in good.key -aes128 -passout pass:sesame", "encrypted;"),
    ] {
        company.openssl(&format!("{line} -out leaf.key"));
        refuses(&["leaf", "middle"], why);
    }
}

#[test]
fn set_ups_that_work_without_a_usage_or_a_valid_authority_start() {
    let company = Company::new("company-working");
    company.make("leaf", "root", &format!("{NAMES} {SERVER_ONLY}"));
    company.install(&["leaf"]);
    done(&mut company.check(""));
    refused(
        &mut company.secure.narad("topic list --as-node n1"),
        "lacks clientAuth",
    );
    let tls = company.load().unwrap();
    company.make("leaf", "root", &format!("{NAMES} {SERVER_ONLY}"));
    company.install(&["leaf"]);
    assert_eq!(tls.reload(), Ok(true));

    company.make("leaf", "root", NAMES);
    company.install(&["leaf"]);
    company.dated("root", "ca", "root", [2001, 2002]);
    let checked = company.check(",n2=127.0.0.1:1").output().unwrap();
    assert!(checked.status.success());
    says(&crate::text(&checked), &["expired at 2002-01-01"]);

    // OpenSSL prefers the intermediate of ca.crt to the renewed one that the node sends.
    company.make("middle", "root", CA);
    company.make("leaf", "middle", NAMES);
    company.install(&["leaf", "middle"]);
    company.dated("middle", "old", "root", [2001, 2002]);
    company.join("ca.crt", &["old", "root"]);
    let checked = company.check("").output().unwrap();
    assert!(checked.status.success());
    says(&crate::text(&checked), &["in ca.crt expired at 2002"]);

    // Nodes may trust the authority of a user although the user's ca.crt lacks it.
    let load_user = |options: &str| {
        company.make(
            "user.ann",
            "",
            &format!("-addext subjectAltName=URI:narad:user:ann {options}"),
        );
        let name = "ann".into();
        let secret = None;
        Tls::load(
            &company.dir,
            Principal::User { name, secret },
            TlsMode::Required,
        )
    };
    load_user(CLIENT_ONLY).unwrap();
    says(
        &load_user(SERVER_ONLY).unwrap_err().why,
        &["lacks clientAuth"],
    );
}

#[test]
fn files_are_read_as_tools_and_editors_save_them() {
    let company = Company::new("company-formats");
    company.make("other", "", CA);
    company.make("middle", "root", CA);
    company.make("leaf", "middle", &format!("{NAMES} -newkey rsa:2048"));
    company.install(&["root", "middle", "leaf"]);

    let root = company.read("root.crt");
    let other = company.read("other.crt");
    let windows = format!("\u{feff}{}", root.replace('\n', "\r\n"));
    for form in [
        format!("\u{feff}{other}{windows}").into_bytes(),
        format!("{}{root}", other.trim_end()).into_bytes(),
        [b"friendlyName: M\xfcller\n", root.as_bytes(), b"end"].concat(),
    ] {
        company.write("ca.crt", form);
        company.load().unwrap();
    }

    let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes);
    company.write("ca.crt", Vec::from_iter(utf16));
    says(&company.load().unwrap_err().why, &["UTF-16"]);

    company.openssl("x509 -in middle.crt -outform DER -out ca.crt");
    company.openssl("x509 -in leaf.crt -outform DER -out node.n1.crt");
    for form in ["rsa -traditional", "pkey -outform DER", "pkey -text"] {
        company.openssl(&format!("{form} -in leaf.key -out node.n1.key"));
        company.load().unwrap();
    }

    cert(&company.secure.certs, "ca --rotate");
    assert_eq!(company.load().unwrap().current().authorities.len(), 2);

    for form in ["PEM", "DER"] {
        company.openssl(&format!(
            "crl2pkcs7 -nocrl -certfile root.crt -outform {form} -out ca.crt"
        ));
        says(&company.load().unwrap_err().why, &["openssl pkcs7"]);
    }
    company.write("ca.crt", format!("{other}{}", &root[..200]));
    says(&company.load().unwrap_err().why, &["cut short"]);
}

#[test]
fn a_company_authority_signs_what_peers_accept_or_nothing() {
    let company = Company::new("company-signs");
    let renew = |more: &str| company.secure.narad(&format!("cert node n1 --renew{more}"));

    for options in [
        "-subj /DC=com/DC=example/OU=a/OU=b/CN=Issuing -newkey rsa:2048",
        "-utf8 -subj /O=Müller+OU=IT/emailAddress=ca@example.com/postalCode=1 -newkey ed25519",
        "-pkeyopt ec_paramgen_curve:P-384",
        "-addext nameConstraints=critical,permitted;DNS:narad.internal,permitted;IP:10.0.0.0/255.0.0.0",
    ] {
        company.make("middle", "root", &format!("{CA} {options}"));
        company.sign_as(&["middle", "root"]);
        if !options.contains("ed25519") {
            company.openssl("pkey -traditional -in middle.key -out ca.key");
        }

        let made = renew("").output().unwrap();
        says(
            &crate::text(&made),
            &["node:n1", "the authority expires first"],
        );

        company.openssl(
            "verify -x509_strict -purpose sslserver -verify_hostname node.narad.internal \
             -CAfile root.crt -untrusted node.n1.crt node.n1.crt",
        );
        company.join("ca.crt", &["root"]);
        done(&mut company.check(",n2=127.0.0.1:1"));
    }

    let working = [company.read("node.n1.crt"), company.read("node.n1.key")];
    company.sign_as(&["middle"]);
    refused(&mut renew(" --host example.com"), "name constraints");
    for (options, why) in [
        (
            format!("{CA} -addext nameConstraints=permitted;DNS:example.com"),
            "name constraints",
        ),
        (format!("{CA} {CLIENT_ONLY}"), "serverAuth"),
        ("-addext basicConstraints=CA:FALSE".into(), "CA:TRUE"),
    ] {
        company.make("middle", "root", &options);
        company.sign_as(&["middle"]);
        refused(&mut renew(""), why);
    }

    company.sign_as(&["root"]);
    company.dated("root", "ca", "root", [2001, 2002]);
    refused(&mut renew(""), "expired at 2002");
    assert_eq!(
        [company.read("node.n1.crt"), company.read("node.n1.key")],
        working
    );
}

#[test]
fn a_renewal_keeps_the_lifetime_of_a_certificate_that_was_not_backdated() {
    let company = Company::new("company-lifetime");
    company.make("leaf", "root", NAMES);
    company.dated("leaf", "dated", "root", [2001, 2002]);
    company.install(&["root", "dated"]);
    company.sign_as(&["root"]);

    cert(&company.secure.certs, "node n1 --renew");
    assert_eq!(company.secure.lifetime_s("node.n1"), 365 * DAY_S);
}

#[test]
fn rotating_keeps_every_earlier_key() {
    let company = Company::new("company-rotates");
    company.sign_as(&["root"]);
    for kept in ["ca.key.1", "ca.key.2"] {
        let key = company.read("ca.key");
        let rotated = company.secure.narad("cert ca --rotate").output().unwrap();
        says(&crate::text(&rotated), &[kept]);
        assert_eq!(company.read(kept), key);
        assert_ne!(company.read("ca.key"), key);
    }
    assert_eq!(company.read("ca.key.1"), company.read("root.key"));
}

#[test]
fn the_expiry_metric_is_the_earliest_end_in_the_chain() {
    let mut company = Company::new("company-expiry");
    company.make("unrelated", "", &format!("{CA} -days 5"));
    company.make("short", "", &format!("{CA} -days 10"));
    company.make("middle", "short", &format!("{CA} -days 20"));
    company.make(
        "leaf",
        "middle",
        &format!("{NAMES},DNS:localhost,IP:127.0.0.1 -days 30"),
    );
    company.dated("short", "renewed", "short", [2001, 2200]);
    company.dated("short", "expired", "short", [2001, 2002]);
    company.dated("middle", "long", "short", [2001, 2200]);
    company.make(
        "brief",
        "short",
        &format!("{CA} -subj /CN=middle -key middle.key -days 3"),
    );

    company.install(&["leaf", "middle"]);
    company.join("ca.crt", &["unrelated", "short"]);
    let tls = company.load().unwrap();
    let cluster = &mut company.secure.cluster;
    cluster.nodes[0].set("--certs-dir", &company.secure.certs);
    cluster.nodes[0].tls = Some(tls.current().client.clone());
    cluster.start_ready();

    let n1 = &company.secure.cluster.nodes[0];
    let now_s = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() as i64;
    let days_left = || {
        let (_, metrics) = n1.http("GET", "/metrics")?;
        let mut lines = metrics.lines();
        let end = lines.find_map(|line| line.strip_prefix("narad_certificate_expiry_seconds "))?;
        Some((end.parse::<i64>().unwrap() - now_s + DAY_S / 2) / DAY_S)
    };

    for (authorities, days) in [
        (&["unrelated", "short"][..], 10),
        (&["short", "renewed"], 20),
        (&["middle", "short"], 10),
        (&["brief", "renewed"], 3),
        (&["long", "renewed"], 30),
    ] {
        company.join("ca.crt", authorities);
        wait_for("the metric", || days_left().filter(|left| *left == days));
    }

    company.join("ca.crt", &["expired"]);
    wait_for("a warning", || {
        n1.log().contains("expired at 2002").then_some(())
    });
    assert_eq!(days_left(), Some(30));
}
