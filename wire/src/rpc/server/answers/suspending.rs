//! Takes the tables of a connection at rest to another thread.
//!
//! Invariants: every question and export id that the peer may still use keeps its meaning.

use super::{Returned, ServerCallTable};
use crate::rpc::messages::MessageBuilder;
use crate::rpc::server::exports::{ExportTable, SuspendedExports};
use capnp::private::capability::ClientHook;
use capnp::serialize::compute_serialized_size_in_words;
use std::collections::BTreeSet;
use std::rc::Rc;

/// An answer that the peer has not finished. Some libraries address all their calls to that of
/// their bootstrap.
struct SuspendedAnswer {
    question: u32,
    built: MessageBuilder,
    addresses: Vec<Option<usize>>,
    exports: Vec<u32>,
}

pub(in crate::rpc::server) struct SuspendedCallTable {
    returned: Vec<SuspendedAnswer>,
    exports: SuspendedExports,
}

impl ServerCallTable {
    /// Whether every call is answered, and every answer written.
    pub(in crate::rpc::server) fn is_at_rest(&self) -> bool {
        self.pending.is_empty() && self.outbox.is_flushed()
    }

    /// The servers of all capabilities that the peer can call.
    pub(in crate::rpc::server) fn capability_addresses(&self) -> BTreeSet<usize> {
        let in_answers = self.returned.values().flat_map(|answer| &answer.caps);
        let in_answers = in_answers.flatten().map(|cap| cap.get_ptr());
        in_answers.chain(self.exports.addresses()).collect()
    }

    pub(in crate::rpc::server) fn suspend(&mut self) -> SuspendedCallTable {
        let suspend = |(question, answer): (u32, Returned)| SuspendedAnswer {
            question,
            built: Rc::into_inner(answer.sent)
                .expect("every answer is written")
                .built,
            addresses: answer
                .caps
                .iter()
                .map(|cap| Some(cap.as_ref()?.get_ptr()))
                .collect(),
            exports: answer.exports,
        };
        let returned = std::mem::take(&mut self.returned);
        SuspendedCallTable {
            returned: returned.into_iter().map(suspend).collect(),
            exports: self.exports.suspend(),
        }
    }

    pub(in crate::rpc::server) fn resume(
        &mut self,
        table: SuspendedCallTable,
        successor: &dyn Fn(usize) -> Box<dyn ClientHook>,
    ) {
        self.exports = ExportTable::resume(table.exports, successor, &self.line);
        for answer in table.returned {
            let bytes = compute_serialized_size_in_words(&answer.built) as u64 * 8;
            let addresses = answer.addresses.into_iter();
            let returned = Returned {
                sent: self.keep(answer.built, bytes),
                caps: addresses.map(|address| address.map(successor)).collect(),
                exports: answer.exports,
            };
            self.returned.insert(answer.question, returned);
        }
    }
}
