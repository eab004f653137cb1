//! A read-only HTTP client for one node of the Go server from which records are imported. It takes
//! no leases.

use super::message::DecodedSourceRecord;
use crate::error::{CliError, CliResult};
use base64::prelude::{BASE64_STANDARD, Engine};
use narad_text::user_input::spelling::did_you_mean_hint;
use narad_wire::tls::rustls::{self, pki_types::CertificateDer};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer};
use std::time::Duration;
use ureq::http::Uri;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

/// Concurrent requests to the source, which returns only one record per request.
pub(super) const CONCURRENT_IMPORT_READS: usize = 16;
/// Most attempts of one HTTP request to the source server.
const TRIES: u32 = 4;
/// Retry delay, for a node that is busy or starting.
const PAUSE: Duration = Duration::from_secs(1);
/// Retry delay after a 500, which is usually permanent and specific to one record.
const SHORT_PAUSE: Duration = Duration::from_millis(50);
/// Largest response: a payload and a key of 1 MiB each, with every byte escaped in six bytes.
const ANSWER_MAX_BYTES: u64 = 16 << 20;
const ESCAPED_IN_PATHS: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'_').remove(b'-');

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ImportSourceTopic {
    pub(super) name: String,
    pub(super) created_at: u64,
    pub(super) partitions: u32,
    pub(super) retention_ms: u64,
    pub(super) visibility_timeout_ms: u64,
    pub(super) max_in_flight_per_partition: u64,
    pub(super) max_acked_ahead_per_partition: u64,
    pub(super) parent: String,
    pub(super) fanout_delay_ms: u64,
    #[serde(deserialize_with = "list_or_null")]
    pub(super) partition_stats: Vec<ImportSourcePartition>,
    /// Present for a child that stores nothing, and sends its parent's records to another cluster.
    pub(super) remote: Option<IgnoredAny>,
}

/// Go may write an empty list as `null`.
fn list_or_null<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Vec<T>, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

#[derive(Deserialize)]
pub(super) struct ImportSourcePartition {
    pub(super) index: u32,
    pub(super) oldest_offset: u64,
    pub(super) high_watermark: u64,
    /// The id of the node that owns the partition; empty if the source server is not clustered.
    #[serde(default)]
    pub(super) owner_node: String,
    /// Empty in releases before 3.1, which describe a topic only if all of its owners answer.
    #[serde(default)]
    status: String,
}

impl ImportSourcePartition {
    /// Fails if the source has no figures of this partition. Its offsets are then zeros.
    pub(super) fn check_available(&self) -> CliResult {
        if matches!(self.status.as_str(), "" | "ok") {
            return Ok(());
        }

        Err(CliError::new(
            "source",
            format!(
                "the source reports {:?} for partition {}, whose owner is {:?}",
                self.status, self.index, self.owner_node
            ),
            "run the same command again when that partition has an owner that answers",
        ))
    }
}

#[derive(Deserialize)]
pub(super) struct ImportSourceNode {
    pub(super) id: String,
    pub(super) addr: String,
}

/// The result of reading one offset at the source.
pub(super) enum ImportReadOutcome {
    Found(DecodedSourceRecord),
    /// The record has expired or is damaged at the source.
    Gone,
    /// The source returns an error for this record.
    Failed,
}

/// Validates the source's URL: `http://…` or `https://…`, without embedded credentials.
pub(super) fn parse_import_url(text: &str) -> Option<Uri> {
    let uri: Uri = text.parse().ok()?;
    let fits = matches!(uri.scheme_str(), Some("http" | "https")) && !text.contains('@');
    fits.then_some(uri)
}

/// The trusted CA certificates: `own`, the system's, and Mozilla's for a machine without any.
fn roots(own: Vec<CertificateDer<'static>>) -> RootCerts {
    let system = rustls_native_certs::load_native_certs().certs;
    let all = own.iter().chain(&system);
    all.chain(webpki_root_certs::TLS_SERVER_ROOT_CERTS)
        .map(|der| Certificate::from_der(der).to_owned())
        .into()
}

fn is_untrusted(error: &ureq::Error) -> bool {
    let tls = match error {
        ureq::Error::Rustls(tls) => Some(tls),
        ureq::Error::Io(io) => io.get_ref().and_then(|inner| inner.downcast_ref()),
        _ => None,
    };
    matches!(tls, Some(rustls::Error::InvalidCertificate(_)))
}

/// Whether a node has written this error. A proxy's 404 or 410 does not mean that anything is gone.
fn is_error_of_node(body: &[u8]) -> bool {
    serde_json::from_slice(body).is_ok_and(|body: serde_json::Value| body["error"].is_string())
}

#[derive(Clone)]
pub(super) struct ImportSourceClient {
    agent: ureq::Agent,
    pub(super) url: String,
    authorization: Option<String>,
    /// Whether this client talks to the `--from` address, without which no topic can be imported.
    is_first: bool,
    /// Most attempts of a request that gets no response.
    tries: u32,
}

impl ImportSourceClient {
    pub(super) fn new(
        url: &str,
        user: Option<&str>,
        authorities: Vec<CertificateDer<'static>>,
        timeout: Duration,
    ) -> CliResult<Self> {
        let uri = parse_import_url(url).ok_or_else(|| {
            CliError::usage(
                "--from is http://HOST:PORT or https://…, without a login",
                "log in with --from-user and NARAD_FROM_PASSWORD",
            )
        })?;

        let password = std::env::var("NARAD_FROM_PASSWORD").unwrap_or_default();
        // ureq's default provider would add a second crypto library. An error only means that a
        // provider is installed already.
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();

        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .tls_config(TlsConfig::builder().root_certs(roots(authorities)).build())
            // If requests to --from bypass the HTTP proxy, so do those to partition owners, which
            // keeps the credentials from it.
            .proxy(ureq::Proxy::try_from_env().filter(|proxy| !proxy.is_no_proxy(&uri)))
            .timeout_global(Some(timeout))
            .max_idle_connections(2 * CONCURRENT_IMPORT_READS)
            .max_idle_connections_per_host(CONCURRENT_IMPORT_READS);

        Ok(Self {
            agent: config.build().into(),
            url: url.trim_end_matches('/').into(),
            authorization: user.map(|user| {
                format!(
                    "Basic {}",
                    BASE64_STANDARD.encode(format!("{user}:{password}"))
                )
            }),
            is_first: true,
            tries: TRIES,
        })
    }

    pub(super) fn has_login(&self) -> bool {
        self.authorization.is_some()
    }

    /// Creates a client for another source node, and checks that it is in the same cluster by
    /// comparing `topic`.
    pub(super) async fn connect_to_peer(
        &self,
        url: &str,
        topic: &ImportSourceTopic,
    ) -> CliResult<Self> {
        let mut sibling = Self {
            url: url.trim_end_matches('/').into(),
            is_first: false,
            tries: 1,
            ..self.clone()
        };
        if sibling.fetch_topic(&topic.name).await?.created_at != topic.created_at {
            return Err(sibling.request_error("it belongs to another cluster"));
        }
        sibling.tries = TRIES;
        Ok(sibling)
    }

    pub(super) fn request_error(&self, why: impl std::fmt::Display) -> CliError {
        CliError::new(
            "source",
            format!("{}: {why}", self.url),
            "check --from, --from-user and NARAD_FROM_PASSWORD; the same command goes on where it stopped",
        )
    }

    fn unreachable(&self, error: &ureq::Error) -> CliError {
        let mut failed = self.request_error(error);
        failed.transient = self.is_first;
        if is_untrusted(error) {
            failed.hint = "check the host's name, and name its authority with --from-ca".into();
        }
        failed
    }

    fn refused(&self, path: &str, status: u16, body: &[u8]) -> CliError {
        if (300..400).contains(&status) {
            return CliError {
                hint: "name an address at which a node itself answers, perhaps with https".into(),
                ..self.request_error(format!(
                    "{path}: {status}, a redirect, which is not followed"
                ))
            };
        }

        let body = String::from_utf8_lossy(body).replace(char::is_control, " ");
        let mut failed = self.request_error(format!("{path}: {status} {:.200}", body.trim_end()));
        failed.transient = self.is_first && status == 401;
        if matches!(status, 204 | 408 | 421 | 429 | 500..) {
            failed.hint = "the source or its proxy is busy or failing; \
                           later, the same command goes on where it stopped"
                .into();
        }
        failed
    }

    fn fetch(&self, path: &str) -> Result<(u16, Vec<u8>), ureq::Error> {
        let mut request = self.agent.get(format!("{}{path}", self.url));
        if let Some(login) = &self.authorization {
            request = request.header("Authorization", login);
        }
        let mut answer = request.call()?;
        let status = answer.status().as_u16();
        let body = answer.body_mut().with_config().limit(ANSWER_MAX_BYTES);
        Ok((status, body.read_to_vec()?))
    }

    /// Sends an HTTP request with retries, and returns the status and body of the last attempt.
    async fn call(&self, path: &str) -> CliResult<(u16, Vec<u8>)> {
        let mut tries = 0;
        loop {
            let client = self.clone();
            let asked = path.to_owned();
            tries += 1;
            let answer = tokio::task::spawn_blocking(move || client.fetch(&asked)).await;
            let pause = match answer.map_err(|error| self.request_error(error))? {
                Ok((500, _)) if tries < TRIES => SHORT_PAUSE,
                // 204 and 421 come while a partition changes its owner.
                Ok((204 | 421 | 429 | 501.., _)) if tries < TRIES => PAUSE,
                Ok(answer) => return Ok(answer),
                Err(error) if tries < self.tries && !is_untrusted(&error) => PAUSE,
                Err(error) => return Err(self.unreachable(&error)),
            };
            tokio::time::sleep(pause).await;
        }
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> CliResult<T> {
        self.parse(path, self.call(path).await?)
    }

    fn parse<T: DeserializeOwned>(&self, path: &str, answer: (u16, Vec<u8>)) -> CliResult<T> {
        match answer {
            (200, body) => serde_json::from_slice(&body).map_err(|why| {
                self.request_error(format!("{path} is not answered as by a Go Narad: {why}"))
            }),
            (status, body) => Err(self.refused(path, status, &body)),
        }
    }

    pub(super) async fn topic_names(&self) -> CliResult<Vec<String>> {
        #[derive(Deserialize)]
        struct Named {
            name: String,
        }
        #[derive(Deserialize)]
        struct Page {
            /// Required, or any JSON object would pass for a source without topics.
            #[serde(deserialize_with = "list_or_null")]
            topics: Vec<Named>,
            #[serde(default)]
            next_page_token: String,
        }

        let mut names = Vec::new();
        let mut page_token = String::new();
        // The bound only guards against a source whose pages never end.
        for _ in 0..narad_core::defaults::TOPICS_MAX {
            let query = serde_urlencoded::to_string([("page_token", &page_token)])
                .expect("a pair of texts");
            let page: Page = self.get(&format!("/v1/topics?{query}")).await?;
            names.extend(page.topics.into_iter().map(|topic| topic.name));
            page_token = page.next_page_token;
            if page_token.is_empty() {
                return Ok(names);
            }
        }
        Err(self.request_error("its list of topics does not end"))
    }

    pub(super) async fn fetch_cluster_members(&self) -> CliResult<Vec<ImportSourceNode>> {
        #[derive(Deserialize)]
        struct List {
            members: Vec<ImportSourceNode>,
        }
        Ok(self.get::<List>("/v1/cluster/members").await?.members)
    }

    pub(super) async fn fetch_topic(&self, name: &str) -> CliResult<ImportSourceTopic> {
        self.fetch_topic_if_exists(name)
            .await?
            .ok_or_else(|| self.unknown_topic_error(name, &[]))
    }

    /// The error for a topic that is not among `names`.
    pub(super) fn unknown_topic_error(&self, name: &str, names: &[String]) -> CliError {
        let meant = did_you_mean_hint(name, names.iter().map(String::as_str));
        CliError {
            hint: "check the name; without names, all topics are imported".into(),
            ..self.request_error(format!("it has no topic {name:?}{meant}"))
        }
    }

    /// Fetches a topic if it exists. Its `partition_stats` list every partition, in order.
    pub(super) async fn fetch_topic_if_exists(
        &self,
        name: &str,
    ) -> CliResult<Option<ImportSourceTopic>> {
        let path = topic_path(name);
        let mut topic: ImportSourceTopic = match self.call(&path).await? {
            (404, body) if is_error_of_node(&body) => return Ok(None),
            answer => self.parse(&path, answer)?,
        };
        topic.partition_stats.sort_by_key(|stats| stats.index);
        let indexes = topic.partition_stats.iter().map(|stats| stats.index);
        if topic.name != name || !indexes.eq(0..topic.partitions) {
            return Err(
                self.request_error(format!("it does not describe every partition of {name:?}"))
            );
        }
        Ok(Some(topic))
    }

    pub(super) async fn fetch_record(
        &self,
        topic: &str,
        partition: u32,
        offset: u64,
        json_strings: bool,
    ) -> CliResult<ImportReadOutcome> {
        let topic = topic_path(topic);
        let path = format!("{topic}/consume?partition={partition}&offset={offset}");
        match self.call(&path).await? {
            (200, body) if body.starts_with(br#"{"topic":""#) => {
                Ok(DecodedSourceRecord::from_http_response(&body, json_strings)
                    .map_or(ImportReadOutcome::Failed, ImportReadOutcome::Found))
            }
            (410, body) if is_error_of_node(&body) => Ok(ImportReadOutcome::Gone),
            (500, _) => Ok(ImportReadOutcome::Failed),
            (status, body) => Err(self.refused(&path, status, &body)),
        }
    }
}

fn topic_path(name: &str) -> String {
    format!("/v1/topics/{}", utf8_percent_encode(name, ESCAPED_IN_PATHS))
}
