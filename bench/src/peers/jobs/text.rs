//! Workers of the peers whose protocols are lines of text: Redis, beanstalkd and NATS.

use super::{BODY, Stream, check_body};
use crate::peers::line::publish;
use crate::peers::server::Kind;
use futures::{AsyncBufReadExt, AsyncWriteExt};
use std::io;

pub(super) struct Worker {
    kind: Kind,
    stream: Stream,
    queue: String,
    number: usize,
    line: String,
    /// The requests that are the same for every job.
    produce: Vec<u8>,
    take: Vec<u8>,
    /// The ack of the job before, which goes out with the next take.
    ack: Vec<u8>,
}

fn redis(words: &[&[u8]]) -> Vec<u8> {
    let mut request = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        request.extend([format!("${}\r\n", word.len()).as_bytes(), word, b"\r\n"].concat());
    }
    request
}

fn redis_words(text: &str) -> Vec<u8> {
    redis(&text.split(' ').map(str::as_bytes).collect::<Vec<_>>())
}

impl Worker {
    /// The worker with the number 0 makes the queue.
    pub(super) async fn open(
        kind: Kind,
        stream: Stream,
        queue: &str,
        number: usize,
    ) -> io::Result<Self> {
        let (produce, take) = match kind {
            Kind::Redis(_) => (
                redis(&[b"XADD", queue.as_bytes(), b"*", b"v", &BODY]),
                redis_words(&format!(
                    "XREADGROUP GROUP g w{number} COUNT 1 BLOCK 0 STREAMS {queue} >"
                )),
            ),
            Kind::Nats => (
                publish(queue, number, &BODY),
                publish(
                    &format!("$JS.API.CONSUMER.MSG.NEXT.{queue}.g"),
                    number,
                    b"1",
                ),
            ),
            _ => (
                [
                    format!("put 0 0 60 {}\r\n", BODY.len()).as_bytes(),
                    &BODY,
                    b"\r\n",
                ]
                .concat(),
                b"reserve\r\n".into(),
            ),
        };

        let mut worker = Self {
            kind,
            stream,
            queue: queue.into(),
            number,
            line: String::new(),
            produce,
            take,
            ack: Vec::new(),
        };
        worker.prepare().await?;
        Ok(worker)
    }

    async fn prepare(&mut self) -> io::Result<()> {
        let queue = self.queue.clone();
        let number = self.number;
        if self.kind == Kind::Nats {
            let hello = format!("CONNECT {{\"verbose\":false}}\r\nSUB in.{number} 1\r\n");
            self.stream.write_all(hello.as_bytes()).await?;
        }

        match self.kind {
            Kind::Redis(_) if number == 0 => {
                self.stream
                    .write_all(&redis_words(&format!("XGROUP CREATE {queue} g 0 MKSTREAM")))
                    .await?;
                self.expect(&["+OK"]).await?;
            }
            Kind::Nats if number == 0 => {
                let stream =
                    format!(r#"{{"name":"{queue}","subjects":["{queue}"],"storage":"file"}}"#);
                let consumer = format!(
                    r#"{{"stream_name":"{queue}","config":{{"durable_name":"g","ack_policy":"explicit"}}}}"#
                );
                for (subject, body) in [
                    (format!("STREAM.CREATE.{queue}"), stream),
                    (format!("CONSUMER.DURABLE.CREATE.{queue}.g"), consumer),
                ] {
                    self.stream
                        .write_all(&publish(
                            &format!("$JS.API.{subject}"),
                            number,
                            body.as_bytes(),
                        ))
                        .await?;
                    self.expect(&["MSG", "{"]).await?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Reads lines that begin so, and returns the last.
    async fn expect(&mut self, starts: &[&str]) -> io::Result<&str> {
        for start in starts {
            // A slot is over long before NATS misses a PONG.
            loop {
                self.line.clear();
                self.stream.read_line(&mut self.line).await?;
                if !self.line.starts_with("INFO") && !self.line.starts_with("PING") {
                    break;
                }
            }
            if !self.line.starts_with(start)
                || !self.line.ends_with('\n')
                || self.line.contains("\"error\"")
            {
                return Err(io::Error::other(format!(
                    "the peer answers {:?}",
                    self.line
                )));
            }
        }
        Ok(self.line.trim_end())
    }

    pub(super) async fn job(&mut self) -> io::Result<()> {
        // The lines that answer a produce, that lead to a job's id and then to its body, and that
        // answer an ack.
        let [stored, id, body, acked]: [&[&str]; 4] = match self.kind {
            Kind::Redis(_) => [
                &["$", ""],
                &["*1", "*2", "$", "", "*1", "*2", "$", ""],
                &["*2", "$1", "v", "$", ""],
                &[":1"],
            ],
            Kind::Nats => [&["MSG", "{"], &["MSG"], &[""], &[]],
            _ => [&["INSERTED"], &["RESERVED"], &[""], &["DELETED"]],
        };

        self.stream.write_all(&self.produce).await?;
        self.expect(stored).await?;

        let has_ack = !self.ack.is_empty();
        self.ack.extend(&self.take);
        self.stream.write_all(&self.ack).await?;
        if has_ack {
            self.expect(acked).await?;
        }

        let id = self.expect(id).await?.to_owned();
        check_body(self.expect(body).await?.as_bytes())?;

        let word = |nth| id.split(' ').nth(nth).unwrap_or_default();
        self.ack = match self.kind {
            Kind::Redis(_) => redis(&[b"XACK", self.queue.as_bytes(), b"g", id.as_bytes()]),
            // An answer could come before or after the next job, so none is asked for.
            Kind::Nats => format!("PUB {} 4\r\n+ACK\r\n", word(3)).into_bytes(),
            _ => format!("delete {}\r\n", word(1)).into_bytes(),
        };
        Ok(())
    }
}
