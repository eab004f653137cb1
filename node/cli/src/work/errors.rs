//! Divides a command's standard error into lines of plain text, as it arrives.

use super::trace::{EXCERPT_BYTES, ErrorOutput};
use narad_core::defaults::NACK_DETAIL_MAX_BYTES;
use narad_wire::client::Failure;

/// What is read of a line: no more fits into a detail.
const LINE_MAX_BYTES: usize = NACK_DETAIL_MAX_BYTES;

const _: () = assert!(EXCERPT_BYTES == NACK_DETAIL_MAX_BYTES);

#[derive(Default)]
pub(super) struct ErrorLines {
    output: ErrorOutput,
    unfinished: Vec<u8>,
    last_byte: Option<u8>,
    is_frozen: bool,
}

impl ErrorLines {
    pub(super) fn push(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            match (self.last_byte.replace(byte), byte) {
                (Some(b'\r'), b'\n') => {}
                (_, b'\n' | b'\r') => self.end_line(),
                _ if self.unfinished.len() < LINE_MAX_BYTES => self.unfinished.push(byte),
                _ => {}
            }
        }
    }

    fn end_line(&mut self) {
        if !self.is_frozen {
            let line = String::from_utf8_lossy(&self.unfinished);
            self.output.read(&Failure::plain_text(&line));
        }
        self.unfinished.clear();
    }

    pub(super) fn is_mid_line(&self) -> bool {
        self.last_byte.is_some_and(|byte| byte != b'\n')
    }

    /// What leftover processes say when they are terminated is not why the command has failed.
    pub(super) fn freeze(&mut self) {
        if !self.unfinished.is_empty() {
            self.end_line();
        }
        self.is_frozen = true;
    }

    pub(super) fn finish(mut self) -> ErrorOutput {
        self.freeze();
        self.output
    }
}
