//! What the suite checks with seeded bytes, and `scripts/fuzz.sh rpc` with guided ones.

use super::rig::{End, Method, Rig, Said, Target, Task};
use narad_wire::rpc::{Link, MemoryShare};
use narad_wire::runtime::Tokio;
use std::rc::Rc;

const METHODS: [Method; 8] = {
    use Method::{Consume, Info, Login, Poll, Unknown};
    [
        Info,
        Login("a"),
        Login("b"),
        Login(""),
        Consume,
        Consume,
        Poll,
        Unknown,
    ]
};
/// Few, so that ids are used again.
const QUESTIONS: usize = 7;
/// An id tells its place in the client's table.
const PLACES: usize = QUESTIONS + 1;

/// A question as a correct client knows it.
#[derive(Clone, Copy, Default)]
struct Question {
    is_unanswered: bool,
    is_unfinished: bool,
    /// It was pipelined on an unanswered question, or another was on it.
    is_in_chain: bool,
    export: Option<u32>,
}

struct Client {
    questions: [Question; PLACES],
    ids: [u32; PLACES],
}

impl Client {
    /// Sends at most one message, and only a correct one.
    fn act(&mut self, rig: &mut Rig, [choice, first, second]: [u8; 3]) {
        let Self { questions, ids } = self;
        let [at, base] = [first, second].map(|byte| usize::from(byte) % QUESTIONS + 1);
        let question = questions[at];
        let id = ids[at];
        let action = choice % 8;

        match action {
            0..4 if !question.is_unfinished => {
                let target = match questions[base].export {
                    Some(export) if action == 0 => Target::Export(export),
                    _ if action < 3 && questions[base].is_unfinished => {
                        Target::SessionOf(ids[base])
                    }
                    _ => Target::Bootstrap,
                };

                let is_in_chain =
                    matches!(target, Target::SessionOf(_)) && questions[base].is_unanswered;
                questions[base].is_in_chain |= is_in_chain;
                questions[at] = Question {
                    is_unanswered: true,
                    is_unfinished: true,
                    is_in_chain,
                    export: None,
                };
                rig.call(id, target, METHODS[usize::from(choice / 8) % METHODS.len()]);
            }
            // The protocol leaves open whether a cancelled call of a chain runs.
            4 | 5 if question.is_unanswered && question.is_in_chain => {}
            // capnp-rpc never returns a cancelled call, so its id stays taken.
            4 | 5 if question.is_unanswered => {
                questions[at] = Question::default();
                ids[at] = id + PLACES as u32;
                let heard = rig.finish(id, true).hear();
                assert!(heard.is_empty() || heard == [Said::Canceled(id)]);
            }
            4 | 5 if question.is_unfinished => {
                questions[at].is_unfinished = false;
                rig.finish(id, questions[at].export.take_if(|_| action == 4).is_some());
            }
            6 => {
                if let Some(export) = questions[at].export.take() {
                    rig.release(export);
                }
            }
            7 => {
                rig.open_gate();
            }
            _ => {}
        }
    }

    /// Returns the answer without its export id, which each server chooses.
    fn note(&mut self, said: Said) -> (u32, Option<bool>) {
        let (id, results) = match said {
            Said::Results(id, export) => (id, Some(export)),
            Said::Exception(id) => (id, None),
            _ => panic!("a correct client was told {said:?}"),
        };
        let question = &mut self.questions[id as usize % PLACES];
        assert!(
            std::mem::take(&mut question.is_unanswered),
            "a second Return"
        );
        question.export = results.flatten();
        (id, results.map(|export| export.is_some()))
    }
}

/// Takes three bytes for each step, and returns what can be seen after each.
fn play(rig: &mut Rig, script: &[u8]) -> Vec<String> {
    let mut client = Client {
        questions: Default::default(),
        ids: std::array::from_fn(|at| at as u32),
    };
    let step = |step: &[u8; 3]| {
        client.act(rig, *step);
        let mut heard: Vec<_> = rig
            .hear()
            .into_iter()
            .map(|said| client.note(said))
            .collect();
        let mut started = rig.world.started.take();
        heard.sort();
        started.sort();
        format!("{heard:?} {started:?} {}", rig.world.receipts.get())
    };
    script.as_chunks().0.iter().take(200).map(step).collect()
}

/// Any bytes end at most their connection, and leave nothing behind.
fn serve_any(bytes: &[u8]) {
    let mut rig = Rig::new(false);
    rig.end.feed(bytes);
    rig.hear();
    rig.open_gate().hear();
    drop(rig.server);
    assert_eq!(Rc::strong_count(&rig.world), 1);
    assert_eq!(rig.world.line.held_bytes(MemoryShare::Answers), 0);
}

/// Whatever a node answers, every call ends with its connection at the latest.
fn call_any(bytes: &[u8]) {
    let end = End::default();
    let (link, driver) = Link::over(Tokio, end.clone());
    let call = |_| {
        let sent = link.node().login_request().send().promise;
        Task::new(async { sent.await?.get()?.get_session() })
    };
    let mut calls: [_; QUESTIONS] = std::array::from_fn(call);
    calls.iter_mut().for_each(Task::run);
    end.feed(bytes);
    Task::new(driver).run();
    calls.iter_mut().for_each(Task::run);
    assert!(calls.iter().all(|call| call.0.is_none()));
}

/// Takes the bytes as a script for both servers, as damage to that script's messages, and as
/// messages themselves.
pub(crate) fn check(bytes: &[u8]) {
    let [mut ours, mut library] = [false, true].map(Rig::new);
    let steps = play(&mut ours, bytes)
        .into_iter()
        .zip(play(&mut library, bytes));
    for (step, (ours, library)) in steps.enumerate() {
        assert_eq!(ours, library, "step {step} of {bytes:?}");
    }
    let answers = ours.end.0.borrow().writes.concat();
    for (mut stream, take) in [(ours.sent, serve_any as fn(&[u8])), (answers, call_any)] {
        take(bytes);
        for &[high, low, byte] in bytes.as_rchunks().1.iter().rev().take(8) {
            let at = usize::from(u16::from_be_bytes([high, low])) % stream.len().max(1);
            stream
                .get_mut(at)
                .into_iter()
                .for_each(|old| *old = byte >> (high % 8));
            take(&stream);
        }
    }
}
