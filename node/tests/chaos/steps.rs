//! The test's end of the failpoints: it hears every step of every move, and holds those of one
//! partition.

use crate::history::{ANSWERED, Excuse, Key, PROMOTION, Recorder, Span, Time, now};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Arc, Mutex, mpsc};

/// A guard that keeps a node paused before a step until it is dropped.
pub(crate) struct PauseGuard {
    pub(crate) step: String,
    pub(crate) node: String,
    stream: UnixStream,
}

impl PauseGuard {
    pub(crate) fn fail(mut self) {
        let _ = self.stream.write_all(b"!");
    }
}

#[derive(Default)]
struct State {
    watched: Option<(Key, mpsc::Sender<PauseGuard>)>,
    /// By move id: its first step, and its latest request to freeze.
    moves: BTreeMap<String, (Time, Time)>,
}

#[derive(Clone, Default)]
pub(crate) struct Steps(Arc<Mutex<State>>);

pub(crate) fn socket(node: &str) -> String {
    format!("/dev/shm/{node}.steps")
}

impl Steps {
    pub(crate) fn listen(&self, node: String, recorder: Recorder) {
        let steps = self.clone();
        let listener = UnixListener::bind(socket(&node)).unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                steps.hear(&node, stream, &recorder);
            }
        });
    }

    /// The steps of this partition, for as long as the receiver lives.
    pub(crate) fn watch(&self, key: Key) -> mpsc::Receiver<PauseGuard> {
        let (sender, receiver) = mpsc::channel();
        self.0.lock().unwrap().watched = Some((key, sender));
        receiver
    }

    fn hear(&self, node: &str, stream: UnixStream, recorder: &Recorder) {
        let mut line = String::new();
        let _ = BufReader::new(&stream).read_line(&mut line);
        let words: Vec<_> = line.split_whitespace().collect();
        let [step, topic, partition, ref of @ ..] = words[..] else {
            return;
        };
        let key = (topic.parse().unwrap(), partition.parse().unwrap());

        let mut state = self.0.lock().unwrap();
        let mut history = recorder.get();
        if let [source, move_id] = *of {
            let (began, frozen) = state.moves.entry(move_id.into()).or_insert((now(), now()));
            let excuse = |reason, from| Excuse {
                reason,
                key,
                node: source.into(),
                acks: Span(from, Time::MAX),
                event: now(),
            };
            match step {
                "freeze" => *frozen = now(),
                // Until the new owner's log says otherwise.
                "flip" => history.excuses.push(excuse(ANSWERED, *frozen)),
                "force" => history.excuses.push(excuse(PROMOTION, *began)),
                _ => {}
            }
        } else if step == "source_confirm" {
            // The old owner knows that it is one.
            for excuse in history
                .excuses
                .iter_mut()
                .filter(|excuse| excuse.key == key && excuse.node == node)
            {
                excuse.acks.1 = excuse.acks.1.min(now());
            }
        }

        if let Some((_, sender)) = state
            .watched
            .as_ref()
            .filter(|(watched, _)| *watched == key)
        {
            let _ = sender.send(PauseGuard {
                step: step.into(),
                node: node.into(),
                stream,
            });
        }
    }
}
