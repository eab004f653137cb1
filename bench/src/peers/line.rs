//! Clients of Redis streams and NATS JetStream, on the executor and under the driver that Narad's
//! client has.
//!
//! Requests are encoded once, and those of tasks that share a connection go out in one write. A
//! record counts when the server has answered it with its id. Both servers answer one stream's
//! requests in order.

use super::server::Kind;
use crate::error::wrong;
use crate::rig::callers::{Caller, value};
use futures::channel::{mpsc, oneshot};
use futures::io::{BufReader, ReadHalf};
use futures::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, StreamExt};
use narad_wire::error::WireError;
use narad_wire::runtime::{Glommio, Runtime, tasks, within};
use std::io;
use std::rc::Rc;

type Reader = BufReader<ReadHalf<<Glommio as Runtime>::Stream>>;
/// So many answers, and who waits for them.
type Waiter = (usize, oneshot::Sender<io::Result<()>>);

/// One connection. Callers wait for their answers, which bounds the queues.
struct Line {
    requests: mpsc::UnboundedSender<Rc<[u8]>>,
    waiters: mpsc::UnboundedSender<Waiter>,
    request: Rc<[u8]>,
    _tasks: [tasks::Task<()>; 2],
}

pub(super) fn publish(subject: &str, inbox: usize, body: &[u8]) -> Vec<u8> {
    [
        format!("PUB {subject} in.{inbox} {}\r\n", body.len()).as_bytes(),
        body,
        b"\r\n",
    ]
    .concat()
}

/// Reads one answer: a head line and a body line.
async fn answer(reader: &mut Reader, line: &mut String) -> io::Result<()> {
    loop {
        line.clear();
        reader.read_line(line).await?;
        // A slot is over long before NATS misses a PONG.
        if line.starts_with("INFO") || line.starts_with("PING") {
            continue;
        }
        if line.starts_with('$') || line.starts_with("MSG") {
            reader.read_line(line).await?;
            if !line.contains("\"error\"") && line.ends_with('\n') {
                return Ok(());
            }
        }
        return Err(io::Error::other(format!("the peer answers {line:?}")));
    }
}

impl Line {
    async fn open(
        kind: Kind,
        addr: &str,
        number: usize,
        (records, bytes): (usize, usize),
    ) -> io::Result<Self> {
        let (reader, mut writer) = Glommio
            .connect(addr, crate::limits::CALL_DEADLINE)
            .await?
            .split();
        let mut reader = BufReader::new(reader);
        let mut line = String::new();

        let append = match kind {
            Kind::Redis(_) => [
                format!("*5\r\n$4\r\nXADD\r\n$1\r\ns\r\n$1\r\n*\r\n$1\r\nv\r\n${bytes}\r\n")
                    .as_bytes(),
                &value(bytes),
                b"\r\n",
            ]
            .concat(),
            Kind::Nats => {
                writer
                    .write_all(
                        format!("CONNECT {{\"verbose\":false}}\r\nSUB in.{number} 1\r\n")
                            .as_bytes(),
                    )
                    .await?;
                writer
                    .write_all(&publish(
                        "$JS.API.STREAM.CREATE.s",
                        number,
                        br#"{"name":"s","subjects":["s"],"storage":"file"}"#,
                    ))
                    .await?;
                answer(&mut reader, &mut line).await?;
                publish("s", number, &value(bytes))
            }
            Kind::Beanstalkd | Kind::RabbitMq => unreachable!("they only run whole jobs"),
        };

        let (requests, queued) = mpsc::unbounded::<Rc<[u8]>>();
        let (waiters, mut waiting) = mpsc::unbounded::<Waiter>();
        let writing = tasks::spawn(async move {
            let mut ready = queued.ready_chunks(super::TASKS_MAX);
            while let Some(ready) = ready.next().await {
                let written = match &ready[..] {
                    [append] => writer.write_all(append).await,
                    many => writer.write_all(&many.concat()).await,
                };
                if written.is_err() {
                    return;
                }
            }
        });

        let reading = tasks::spawn(async move {
            while let Some((count, waiter)) = waiting.next().await {
                let all = async {
                    for _ in 0..count {
                        answer(&mut reader, &mut line).await?;
                    }
                    Ok(())
                };
                let _ = waiter.send(all.await);
            }
        });

        Ok(Self {
            requests,
            waiters,
            request: append.repeat(records).into(),
            _tasks: [writing, reading],
        })
    }
}

/// Produces to a peer; a batch is a pipeline.
pub(super) struct PeerCaller {
    lines: Vec<Line>,
    records: usize,
    bytes: usize,
}

impl PeerCaller {
    pub(super) async fn connect(
        kind: Kind,
        addr: &str,
        count: usize,
        (records, bytes): (usize, usize),
    ) -> Result<Self, WireError> {
        let mut lines = Vec::new();
        for number in 0..count {
            let open = async {
                Line::open(kind, addr, number, (records, bytes))
                    .await
                    .map_err(wrong)
            };
            lines.push(within(&Glommio, crate::limits::CALL_DEADLINE, open).await?);
        }
        Ok(Self {
            lines,
            records,
            bytes,
        })
    }
}

impl Caller for PeerCaller {
    async fn call(&self, at: usize) -> Result<u64, WireError> {
        let line = &self.lines[at % self.lines.len()];
        let (waiter, answered) = oneshot::channel();
        line.waiters
            .unbounded_send((self.records, waiter))
            .map_err(wrong)?;
        line.requests
            .unbounded_send(line.request.clone())
            .map_err(wrong)?;
        within(&Glommio, crate::limits::CALL_DEADLINE, async {
            answered.await.map_err(wrong)?.map_err(wrong)
        })
        .await?;
        Ok(self.records as u64)
    }

    fn record_bytes(&self) -> u64 {
        self.bytes as u64
    }
}
