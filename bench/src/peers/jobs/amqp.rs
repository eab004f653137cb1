//! A worker of RabbitMQ, with as much of AMQP 0-9-1 as a job needs.
//!
//! The broker pushes one job at a time. An ack has no answer and goes out with the next produce, so
//! a worker that has stopped is sent no job for which another waits.

use super::{BODY, Stream, check_body};
use futures::{AsyncReadExt, AsyncWriteExt};
use std::io;

/// A method's class and number, as they begin its frame.
type Method = [u8; 4];
const ACK: Method = [0, 60, 0, 80];
const DELIVER: Method = [0, 60, 0, 60];
const METHOD_FRAME: u8 = 1;
const HEADER_FRAME: u8 = 2;
const BODY_FRAME: u8 = 3;
const FRAME_MAX_BYTES: u32 = 1 << 17;

pub(super) struct Worker {
    stream: Stream,
    frame: Vec<u8>,
    produce: Vec<u8>,
    /// What makes the broker send the next job: first the subscription, and then an ack.
    take: Vec<u8>,
}

fn frame(kind: u8, channel: u8, payload: &[u8]) -> Vec<u8> {
    [&[kind, 0, channel][..], &long(payload), &[0xce]].concat()
}

/// The methods of a connection go on channel 0, and all others on 1.
fn method(name: Method, fields: &[&[u8]]) -> Vec<u8> {
    frame(
        METHOD_FRAME,
        (name[1] != 10).into(),
        &[&name[..], &fields.concat()].concat(),
    )
}

fn short(text: &str) -> Vec<u8> {
    [&[text.len() as u8], text.as_bytes()].concat()
}

fn long(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

impl Worker {
    pub(super) async fn open(stream: Stream, queue: &str) -> io::Result<Self> {
        let queue = short(queue);
        let none = long(b"");
        let persistent = [
            &[0, 60, 0, 0][..],
            &(BODY.len() as u64).to_be_bytes(),
            &[0x10, 0, 2],
        ]
        .concat();
        let publish = method([0, 60, 0, 40], &[&[0, 0, 0], &queue, &[0]]);

        let mut worker = Self {
            stream,
            frame: Vec::new(),
            produce: [
                publish,
                frame(HEADER_FRAME, 1, &persistent),
                frame(BODY_FRAME, 1, &BODY),
            ]
            .concat(),
            take: method([0, 60, 0, 20], &[&[0, 0], &queue, &short("w"), &[8], &none]),
        };

        let login = method(
            [0, 10, 0, 11],
            &[
                &none,
                &short("PLAIN"),
                &long(b"\0guest\0guest"),
                &short("en_US"),
            ],
        );
        let tune = method(
            [0, 10, 0, 31],
            &[&[0, 1], &FRAME_MAX_BYTES.to_be_bytes(), &[0, 0]],
        );
        let open = method([0, 10, 0, 40], &[&short("/"), &[0, 0]]);
        let quorum = long(&[&short("x-queue-type")[..], b"S", &long(b"quorum")].concat());
        let channel = method([0, 20, 0, 10], &[&[0]]);
        let confirms = method([0, 85, 0, 10], &[&[0]]);
        let declare = method([0, 50, 0, 10], &[&[0, 0], &queue, &[2], &quorum]);
        let prefetch_one = method([0, 60, 0, 10], &[&[0, 0, 0, 0, 0, 1, 0]]);

        for (request, answer) in [
            (b"AMQP\0\0\x09\x01".into(), [0, 10, 0, 10]),
            (login, [0, 10, 0, 30]),
            ([tune, open].concat(), [0, 10, 0, 41]),
            (channel, [0, 20, 0, 11]),
            (confirms, [0, 85, 0, 11]),
            (declare, [0, 50, 0, 11]),
            (prefetch_one, [0, 60, 0, 11]),
        ] {
            worker.stream.write_all(&request).await?;
            worker.read().await?;
            if !worker.frame.starts_with(&answer) {
                return Err(worker.unexpected());
            }
        }
        Ok(worker)
    }

    /// Reads a frame, and returns its kind.
    async fn read(&mut self) -> io::Result<u8> {
        let mut head = [0; 7];
        self.stream.read_exact(&mut head).await?;
        let [kind, _, _, size @ ..] = head;
        self.frame.resize(
            u32::from_be_bytes(size).min(FRAME_MAX_BYTES) as usize + 1,
            0,
        );
        self.stream.read_exact(&mut self.frame).await?;
        self.frame.pop();
        Ok(kind)
    }

    fn unexpected(&self) -> io::Error {
        io::Error::other(format!("the peer answers {}", self.frame.escape_ascii()))
    }

    pub(super) async fn job(&mut self) -> io::Result<()> {
        self.stream
            .write_all(&[&self.take[..], &self.produce].concat())
            .await?;
        let mut is_confirmed = false;
        let mut has_job = false;
        while !(is_confirmed && has_job) {
            match self.read().await? {
                METHOD_FRAME if self.frame.starts_with(&ACK) => is_confirmed = true,
                METHOD_FRAME if self.frame.starts_with(&DELIVER) => {
                    // The job's number follows the consumer's name.
                    let number = self.frame.get(6..14).ok_or_else(|| self.unexpected())?;
                    self.take = method(ACK, &[number, &[0]]);
                }
                HEADER_FRAME => {}
                BODY_FRAME => has_job = check_body(&self.frame).map(|()| true)?,
                _ => return Err(self.unexpected()),
            }
        }
        Ok(())
    }
}
