//! The capabilities that the peer of one server connection holds: Cap'n Proto's export table.
//!
//! Invariants: a capability has one entry, however often it is sent. Ids count up, so an id that
//! was issued and has no entry belongs to a capability that has ended, and the peer may still
//! release or call it.

use crate::limits::CAPABILITY_MEMORY_BYTES;
use crate::rpc::connection_state::{ConnectionState, ResponseMemoryGuard};
use crate::rpc::messages::protocol_violation_error;
use capnp::private::capability::ClientHook;
use capnp::{Error, Result};
use std::collections::BTreeMap;

struct Export {
    cap: Box<dyn ClientHook>,
    /// How often the capability was sent and not released.
    references: u64,
    /// The question whose answer last carried the capability.
    question: u32,
    _kept: ResponseMemoryGuard,
}

#[derive(Default)]
pub(super) struct ExportTable {
    by_id: BTreeMap<u32, Export>,
    /// The id of each exported server object, by the object's address.
    ids: BTreeMap<usize, u32>,
    /// The number of ids issued so far. Its low bits are the next id.
    issued: u64,
}

/// An export table whose capabilities are named by the addresses of their servers.
pub(super) struct SuspendedExports {
    /// The id, address, references and question of each export.
    entries: Vec<(u32, usize, u64, u32)>,
    issued: u64,
}

impl ExportTable {
    pub(super) fn addresses(&self) -> impl Iterator<Item = usize> {
        self.ids.keys().copied()
    }

    pub(super) fn suspend(&self) -> SuspendedExports {
        let entries = self.by_id.iter().map(|(id, export)| {
            (
                *id,
                export.cap.get_ptr(),
                export.references,
                export.question,
            )
        });
        SuspendedExports {
            entries: entries.collect(),
            issued: self.issued,
        }
    }

    pub(super) fn resume(
        suspended: SuspendedExports,
        successor: &dyn Fn(usize) -> Box<dyn ClientHook>,
        line: &ConnectionState,
    ) -> Self {
        let mut table = Self {
            issued: suspended.issued,
            ..Self::default()
        };
        for (id, address, references, question) in suspended.entries {
            let export = Export {
                cap: successor(address),
                references,
                question,
                _kept: line.hold_response_memory(CAPABILITY_MEMORY_BYTES),
            };
            table.ids.insert(export.cap.get_ptr(), id);
            table.by_id.insert(id, export);
        }
        table
    }

    /// Adds a reference to a capability that the answer to `question` carries, and returns its id.
    pub(super) fn add(
        &mut self,
        cap: &dyn ClientHook,
        question: u32,
        line: &ConnectionState,
    ) -> u32 {
        let id = *self.ids.entry(cap.get_ptr()).or_insert_with(|| {
            // Ids wrap around, so skip those that are still in use.
            loop {
                let id = self.issued as u32;
                self.issued += 1;
                if !self.by_id.contains_key(&id) {
                    return id;
                }
            }
        });

        let export = self.by_id.entry(id).or_insert_with(|| Export {
            cap: cap.add_ref(),
            references: 0,
            question,
            _kept: line.hold_response_memory(CAPABILITY_MEMORY_BYTES),
        });
        export.references += 1;
        export.question = question;
        id
    }

    fn check_issued(&self, id: u32, violation: &str) -> Result<()> {
        match u64::from(id) < self.issued {
            true => Ok(()),
            false => Err(protocol_violation_error(violation)),
        }
    }

    /// The target of a call. The outer error ends the connection, and the inner one only the call.
    pub(super) fn target(&self, id: u32) -> Result<Result<&dyn ClientHook>> {
        self.check_issued(id, "a call on an unknown export")?;
        let cap = self.by_id.get(&id).map(|export| &*export.cap);
        Ok(cap.ok_or_else(|| Error::failed("this capability has ended".into())))
    }

    pub(super) fn release(&mut self, id: u32, references: u32) -> Result<()> {
        self.check_issued(id, "a release of an unknown export")?;
        if let Some(export) = self.by_id.get_mut(&id) {
            export.references = export.references.saturating_sub(references.into());
            if export.references == 0 {
                self.remove(id);
            }
        }
        Ok(())
    }

    /// The id of the server object at this address, and the question whose answer last carried it.
    pub(super) fn find(&self, address: usize) -> Option<(u32, u32)> {
        let id = *self.ids.get(&address)?;
        Some((id, self.by_id.get(&id)?.question))
    }

    pub(super) fn remove(&mut self, id: u32) {
        if let Some(export) = self.by_id.remove(&id) {
            self.ids.remove(&export.cap.get_ptr());
        }
    }
}
