//! What is called: the echo, and a node's produce.
//!
//! Invariants: connections are made before anything is measured; an answer counts only when
//! it says that the call did what it was for.

use crate::limits::CALL_DEADLINE;
use narad_core::record::{Extras, ExtrasRef, Fields};
use narad_schema::peer_capnp::peer;
use narad_wire::client::Record;
use narad_wire::client::calls::{self, ConsumeRequest};
use narad_wire::error::WireError;
use narad_wire::rpc::{Link, call_on, connect_link};
use narad_wire::runtime::Glommio;
use std::cell::Cell;
use std::future::Future;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

/// How long a connection may take.
const CONNECT_WITHIN: Duration = Duration::from_secs(10);

/// How consumers that are measured ask: many records at once, parking shortly where there are none.
pub(crate) const CONSUME_ROUND: ConsumeRequest = ConsumeRequest {
    max_records: 1_000,
    max_bytes: 2 << 20,
    wait_ms: 200,
    visibility_ms: 0,
    local_only: false,
};

/// Something that is called over several connections.
pub trait Caller {
    /// One call, over the connection of this number modulo how many there are; how many records it
    /// was for.
    fn call(&self, at: usize) -> impl Future<Output = Result<u64, WireError>>;
    /// Payload bytes of one record.
    fn record_bytes(&self) -> u64;
}

async fn links(addrs: &[String], count: usize) -> Result<Vec<Link>, WireError> {
    let mut links = Vec::with_capacity(count);
    for addr in addrs.iter().cycle().take(count) {
        links.push(connect_link(&Glommio, addr, CONNECT_WITHIN).await?);
    }
    Ok(links)
}

/// Calls the echo.
pub struct EchoCaller {
    peers: Vec<peer::Client>,
    payload: Vec<u8>,
    _links: Vec<Link>,
}

impl EchoCaller {
    /// Over so many connections, with so many bytes a call.
    pub async fn connect(addr: &str, count: usize, bytes: usize) -> Result<Self, WireError> {
        let links = links(&[addr.to_owned()], count).await?;
        let mut peers = Vec::with_capacity(count);
        for link in &links {
            let request = link.node().peer_request();
            let sent = request.send();
            let peer = call_on(&Glommio, CALL_DEADLINE, sent, |r| Ok(r.get_peer()?)).await?;
            peers.push(peer);
        }
        Ok(Self {
            peers,
            payload: value(bytes),
            _links: links,
        })
    }
}

impl Caller for EchoCaller {
    async fn call(&self, at: usize) -> Result<u64, WireError> {
        let mut request = self.peers[at % self.peers.len()].raft_request();
        request.get().set_body(&self.payload);
        let len = self.payload.len();
        call_on(&Glommio, CALL_DEADLINE, request.send(), |r| {
            let back = r.get_body()?.len();
            if back == len {
                Ok(1)
            } else {
                Err(WireError::Protocol {
                    message: format!("{back} of {len} bytes came back"),
                })
            }
        })
        .await
    }

    fn record_bytes(&self) -> u64 {
        self.payload.len() as u64
    }
}

/// What tells one produced record from the next.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Marks {
    None,
    /// Each has a dedup id of its own.
    Ids,
    /// So many keys are used in rotation.
    Keys(u64),
    /// So many keys are used in no order.
    ScatteredKeys(u64),
    /// Each key has so many consecutive records.
    KeyBlocks(u64),
    /// Each is delayed by between this time and twice that, in no order.
    DelaysMs(u64),
}

/// The dedup id of this number, as long as those of our producers.
pub(crate) fn dedup_id(number: u64) -> [u8; 32] {
    let number = u128::from(number);
    std::array::from_fn(|nth| b"0123456789abcdef"[(number >> (4 * nth)) as usize % 16])
}

fn hash(number: u64) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(number)
}

/// Produces to a topic.
pub struct ProduceCaller {
    links: Vec<Link>,
    topic: String,
    batch: Vec<Record>,
    marks: Marks,
    /// Records so far.
    sent: Cell<u64>,
}

impl ProduceCaller {
    /// Over so many connections, spread over these nodes, with batches of this shape.
    pub async fn connect(
        addrs: &[String],
        count: usize,
        topic: &str,
        (records, bytes): (usize, usize),
    ) -> Result<Self, WireError> {
        Ok(Self {
            links: links(addrs, count).await?,
            topic: topic.to_owned(),
            batch: vec![Record::new(value(bytes)); records],
            marks: Marks::None,
            sent: Cell::new(0),
        })
    }

    /// Gives each record an id, a key or a delay.
    pub(crate) fn with_marks(self, marks: Marks) -> Self {
        Self { marks, ..self }
    }

    /// The keys or the extras of the next batch, all of one length. They share a buffer, so that
    /// the client's work stays small.
    fn next_marks(&self) -> Vec<u8> {
        let first = self.sent.replace(self.sent.get() + self.batch.len() as u64);
        let numbers = first..self.sent.get();
        let mut bytes = Vec::new();
        match self.marks {
            Marks::None => {}
            Marks::Keys(keys) => {
                bytes.extend(numbers.flat_map(|number| (number % keys).to_le_bytes()))
            }
            Marks::ScatteredKeys(keys) => {
                bytes.extend(numbers.flat_map(|number| (hash(number) % keys).to_le_bytes()))
            }
            Marks::KeyBlocks(records) => {
                bytes.extend(numbers.flat_map(|number| (number / records).to_le_bytes()))
            }
            Marks::DelaysMs(least_ms) => {
                for number in numbers {
                    let fields = Fields {
                        delay_ms: least_ms + hash(number) % least_ms,
                        ..Fields::default()
                    };
                    Extras::encode(fields, std::iter::empty(), &mut bytes);
                }
            }
            Marks::Ids => {
                for id in numbers.map(dedup_id) {
                    let fields = Fields {
                        dedup_id: Some(&id),
                        ..Fields::default()
                    };
                    Extras::encode(fields, std::iter::empty(), &mut bytes);
                }
            }
        }
        bytes
    }
}

impl Caller for ProduceCaller {
    async fn call(&self, at: usize) -> Result<u64, WireError> {
        let node = self.links[at % self.links.len()].node();
        let marks = self.next_marks();
        let each_bytes = marks.len() / self.batch.len().max(1);
        let records = self.batch.iter().enumerate().map(|(nth, record)| {
            let mut record = record.as_ref();
            let mark = &marks[nth * each_bytes..][..each_bytes];
            match self.marks {
                Marks::None => {}
                Marks::Ids | Marks::DelaysMs(_) => record.extras = ExtrasRef(mark),
                Marks::Keys(_) | Marks::ScatteredKeys(_) | Marks::KeyBlocks(_) => {
                    record.key = Some(mark)
                }
            }
            record
        });
        let results =
            calls::produce(&Glommio, node, CALL_DEADLINE, &self.topic, records, None).await?;
        let count = results.len() as u64;
        for result in results {
            result?;
        }
        Ok(count)
    }

    fn record_bytes(&self) -> u64 {
        self.batch.first().map_or(0, |record| record.bytes() as u64)
    }
}

/// Tasks that share the Rust client's producer, and wait for one record each.
pub struct SharedCaller {
    producer: narad_wire::client::Producer<Glommio>,
    value: Vec<u8>,
}

impl SharedCaller {
    /// With the default options.
    pub fn new(client: &narad_wire::client::Client, topic: &str, bytes: usize) -> Self {
        Self {
            producer: client.producer(topic, Default::default()),
            value: value(bytes),
        }
    }
}

impl Caller for SharedCaller {
    async fn call(&self, _: usize) -> Result<u64, WireError> {
        self.producer
            .send(Record::new(self.value.clone()), None)
            .await?
            .await
            .map(|_| 1)
    }

    fn record_bytes(&self) -> u64 {
        self.value.len() as u64
    }
}

/// Bytes that no disk takes for zeros.
pub(crate) fn value(len: usize) -> Vec<u8> {
    (0..len).map(|n| (n * 7 % 251) as u8).collect()
}
