//! Reads a Go Narad over HTTP. Nothing is changed or leased there.

use crate::cli::{CliError, CliResult};
use crate::http::payload::{Encoding, decode};
use base64::prelude::{BASE64_STANDARD, Engine};
use narad_core::ids::{TopicName, WallMs};
use narad_wire::client::Record;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use std::time::Duration;

/// It gives one record a call, so several calls run at once.
pub(super) const CALLS_AT_ONCE: usize = 16;
/// Tries of one call, a second apart.
const TRIES: u32 = 4;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Topic {
    pub(super) name: String,
    pub(super) partitions: u32,
    pub(super) retention_ms: u64,
    pub(super) visibility_timeout_ms: u64,
    pub(super) max_in_flight_per_partition: u32,
    pub(super) max_acked_ahead_per_partition: u32,
    pub(super) parent: String,
    pub(super) fanout_delay_ms: u64,
    pub(super) partition_stats: Vec<Partition>,
}

#[derive(Deserialize)]
pub(super) struct Partition {
    pub(super) index: u32,
    pub(super) oldest_offset: u64,
    pub(super) high_watermark: u64,
}

#[derive(Deserialize)]
struct Page {
    topics: Option<Vec<Topic>>,
    #[serde(default)]
    next_page_token: String,
}

#[derive(Deserialize)]
struct Message {
    key: Option<Box<RawValue>>,
    key_encoding: Option<Encoding>,
    payload: Box<RawValue>,
    payload_encoding: Option<Encoding>,
    timestamp: u64,
}

/// It writes keys with Go's escapes, some of which JSON does not have. This is the message with its key in base64.
fn with_base64_key(message: &str) -> Option<String> {
    let (before, rest) = message.split_once(r#""key":""#)?;
    let (mut chars, mut key) = (rest.chars(), Vec::new());
    let hex = |chars: &mut std::str::Chars<'_>, digits| {
        (0..digits).try_fold(0, |sum, _| Some(sum << 4 | chars.next()?.to_digit(16)?))
    };
    loop {
        let next = match chars.next()? {
            '"' => break,
            '\\' => match chars.next()? {
                'x' => {
                    key.push(hex(&mut chars, 2)? as u8);
                    continue;
                }
                'u' => char::from_u32(hex(&mut chars, 4)?)?,
                'U' => char::from_u32(hex(&mut chars, 8)?)?,
                // These stand for the codes from 7 on.
                letter => "abtnvfr"
                    .find(letter)
                    .map_or(letter, |at| char::from(7 + at as u8)),
            },
            plain => plain,
        };
        key.extend(next.encode_utf8(&mut [0; 4]).bytes());
    }
    let (key, after) = (BASE64_STANDARD.encode(key), chars.as_str());
    Some(format!(
        r#"{before}"key_encoding":"base64","key":"{key}"{after}"#
    ))
}

#[derive(Clone)]
pub(super) struct Source {
    agent: ureq::Agent,
    pub(super) url: String,
    authorization: Option<String>,
}

impl Source {
    pub(super) fn new(url: &str, user: Option<&str>, timeout: Duration) -> CliResult<Self> {
        if url.contains('@')
            || !["http://", "https://"]
                .iter()
                .any(|scheme| url.starts_with(scheme))
        {
            return Err(CliError::usage(
                "--from is http://HOST:PORT or https://…, without a login",
                "log in with --from-user and NARAD_FROM_PASSWORD",
            ));
        }
        let password = std::env::var("NARAD_FROM_PASSWORD").unwrap_or_default();
        // Its own choice would build a second crypto library. An error says that there is a provider already.
        #[allow(deprecated, reason = "the provider that nodes use")]
        let _ = narad_wire::tls::rustls::crypto::ring::default_provider().install_default();
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .timeout_global(Some(timeout))
            .max_idle_connections(CALLS_AT_ONCE)
            .max_idle_connections_per_host(CALLS_AT_ONCE);
        Ok(Self {
            agent: config.build().into(),
            url: url.trim_end_matches('/').into(),
            authorization: user.map(|user| {
                format!(
                    "Basic {}",
                    BASE64_STANDARD.encode(format!("{user}:{password}"))
                )
            }),
        })
    }

    pub(super) fn failed(&self, why: impl std::fmt::Display) -> CliError {
        CliError::new(
            "source",
            format!("{}: {why}", self.url),
            "check --from, --from-user and NARAD_FROM_PASSWORD; the same command goes on where it stopped",
        )
    }

    fn fetch(&self, path: &str) -> Result<(u16, String), ureq::Error> {
        let mut request = self.agent.get(format!("{}{path}", self.url));
        if let Some(login) = &self.authorization {
            request = request.header("Authorization", login);
        }
        let mut answer = request.call()?;
        Ok((
            answer.status().as_u16(),
            answer.body_mut().read_to_string()?,
        ))
    }

    /// `None`: it is gone.
    async fn get<T: DeserializeOwned>(&self, path: String) -> CliResult<Option<T>> {
        let mut tries = 0;
        loop {
            let (this, asked) = (self.clone(), path.clone());
            tries += 1;
            match tokio::task::spawn_blocking(move || this.fetch(&asked))
                .await
                .map_err(|error| self.failed(error))?
            {
                Ok((200, body)) => {
                    return serde_json::from_str(&body)
                        .or_else(|why| serde_json::from_str(&with_base64_key(&body).ok_or(why)?))
                        .map(Some)
                        .map_err(|why| {
                            self.failed(format!("{path} is not answered as by a Go Narad: {why}"))
                        });
                }
                Ok((410, _)) => return Ok(None),
                Err(_) | Ok((429 | 500.., _)) if tries < TRIES => {
                    tokio::time::sleep(Duration::from_secs(1)).await
                }
                Ok((status, body)) => {
                    return Err(self.failed(format!(
                        "{path}: {status} {:.200}",
                        body.replace(char::is_control, " ")
                    )));
                }
                Err(error) => return Err(self.failed(error)),
            }
        }
    }

    pub(super) async fn names(&self) -> CliResult<Vec<String>> {
        let (mut names, mut token) = (Vec::new(), String::new());
        for _ in 0..narad_core::defaults::TOPICS_MAX {
            let query =
                serde_urlencoded::to_string([("page_token", &token)]).expect("a pair of texts");
            let page: Page = self
                .get(format!("/v1/topics?{query}"))
                .await?
                .ok_or_else(|| self.failed("it lists no topics"))?;
            names.extend(page.topics.into_iter().flatten().map(|topic| topic.name));
            token = page.next_page_token;
            if token.is_empty() {
                return Ok(names);
            }
        }
        Err(self.failed("its list of topics does not end"))
    }

    pub(super) async fn topic(&self, name: &TopicName) -> CliResult<Topic> {
        let topic: Option<Topic> = self.get(format!("/v1/topics/{name}")).await?;
        topic
            .filter(|topic| {
                topic.name == name.0 && topic.partition_stats.len() == topic.partitions as usize
            })
            .ok_or_else(|| self.failed(format!("it does not describe every partition of {name}")))
    }

    /// `None`: it has aged out or cannot be read.
    pub(super) async fn record(
        &self,
        topic: &str,
        partition: u32,
        offset: u64,
    ) -> CliResult<Option<Record>> {
        let path = format!("/v1/topics/{topic}/consume?partition={partition}&offset={offset}");
        let Some(message) = self.get::<Message>(path).await? else {
            return Ok(None);
        };
        let bytes = |value: &RawValue, encoding| {
            decode(value, encoding)
                .map(Vec::from)
                .map_err(|why| self.failed(why))
        };
        Ok(Some(Record {
            time: WallMs(message.timestamp.saturating_mul(1_000)),
            key: message
                .key
                .map(|key| bytes(&key, message.key_encoding))
                .transpose()?,
            value: bytes(&message.payload, message.payload_encoding)?,
        }))
    }
}
