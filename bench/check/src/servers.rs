//! How the bench talks to a cluster: one client a server address, used in turn, so that every node
//! takes produce and consume calls for every partition.
//!
//! Invariants: a server that cannot be reached is passed over, not waited for.

use crate::limits::CALL_DEADLINE;
use narad_core::ids::PartitionIndex;
use narad_wire::client::calls::{ConsumeRequest, Settle};
use narad_wire::client::{Client, ClientOptions, Delivery, Lease, Produced, Record};
use narad_wire::credentials::Credentials;
use narad_wire::error::{WireError, WireFault};
use narad_wire::runtime::Glommio;
use std::cell::Cell;
use std::time::Duration;

/// The servers of a cluster.
pub struct Servers {
    /// One a server, that begins with its own server and goes on with the others.
    clients: Vec<Client>,
    addresses: Vec<String>,
    next_index: Cell<usize>,
    http: Option<crate::http::Http>,
    preferred: Cell<Option<usize>>,
}

impl Servers {
    /// Clients for these addresses.
    ///
    /// # Panics
    /// When there is none.
    pub fn new(addresses: &[String]) -> Self {
        Self::secure(addresses, &Credentials::default(), CALL_DEADLINE)
    }

    /// For a running cluster, with the TLS and login of the `NARAD_*` variables. With `http`,
    /// records go that way.
    ///
    /// # Errors
    /// The credentials cannot be read, or there is no HTTP port.
    pub async fn from_env(
        addresses: &[String],
        http: bool,
    ) -> Result<Self, Box<dyn std::error::Error>> {
        let credentials = Credentials::from_env()?;
        let mut servers = Self::secure(addresses, &credentials, CALL_DEADLINE);
        if http {
            servers.http = Some(crate::http::Http::of(servers.next(), credentials).await?);
        }
        Ok(servers)
    }

    /// Clients with these credentials, whose calls end after `deadline`.
    ///
    /// # Panics
    /// When there is no address.
    pub fn secure(addresses: &[String], credentials: &Credentials, deadline: Duration) -> Self {
        assert!(
            !addresses.is_empty(),
            "the command line has a default server"
        );
        let clients = (0..addresses.len()).map(|first| {
            let mut order = addresses.to_vec();
            order.rotate_left(first);
            let options = ClientOptions {
                deadline,
                ..ClientOptions::new(order)
            };
            Client::secure(Glommio, options, credentials.clone())
        });
        Self {
            clients: clients.collect(),
            addresses: addresses.to_vec(),
            next_index: Cell::new(0),
            http: None,
            preferred: Cell::new(None),
        }
    }

    /// From now on the client of this server is used, instead of all in turn; of one that is not
    /// among them, or `None`: all in turn.
    pub fn prefer(&self, address: Option<&str>) {
        let found = self
            .addresses
            .iter()
            .position(|candidate| Some(candidate.as_str()) == address);
        self.preferred.set(found);
    }

    /// The preferred client, or the next one in turn.
    pub fn next(&self) -> &Client {
        if let Some(preferred) = self.preferred.get() {
            return &self.clients[preferred];
        }
        let index = self.next_index.get();
        self.next_index.set(index.wrapping_add(1));
        &self.clients[index % self.clients.len()]
    }

    /// Produces a batch at the next node.
    pub async fn produce(
        &self,
        topic: &str,
        records: &[Record],
        partition: Option<u32>,
    ) -> Result<Vec<Result<Produced, WireFault>>, WireError> {
        if let (Some(http), None) = (&self.http, partition) {
            return http.produce(topic, records).await;
        }
        let partition = partition.map(PartitionIndex);
        let results = self.next().produce_once(topic, records, partition).await?;
        Ok(results
            .into_iter()
            .map(|result| result.map(|stored| stored.place))
            .collect())
    }

    /// Leases records at the next node, from all owners.
    pub async fn consume(
        &self,
        topic: &str,
        max_records: u32,
        max_bytes: u32,
        wait_ms: u32,
    ) -> Result<Vec<Delivery>, WireError> {
        if let Some(http) = &self.http {
            return http.consume(topic, max_records, wait_ms).await;
        }
        let ask = ConsumeRequest {
            max_records,
            max_bytes,
            wait_ms,
            visibility_ms: 0,
            local_only: false,
        };
        self.next().consume_once(topic, ask).await
    }

    /// Acknowledges through the next node.
    pub async fn ack(
        &self,
        topic: &str,
        leases: &[Lease],
    ) -> Result<Vec<Result<(), WireFault>>, WireError> {
        if let Some(http) = &self.http {
            return http.ack(topic, leases).await;
        }
        self.next().settle_once(topic, leases, Settle::Ack).await
    }
}
