//! The messages that wait for a client's output buffer, in order.
//!
//! Subscribers share the data of a large message, and each copies it in pieces as its client reads.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use kv_resp::{Protocol, Reply, encode_push, encode_push_head};

const SHARED_BYTES_MIN: usize = 16 << 10;

/// Two of the largest messages.
const SHARED_ALLOWANCE_BYTES: usize = 8 << 20;

enum Part {
    Copied(BytesMut),
    Shared(Bytes),
}

#[derive(Default)]
pub(crate) struct Pushes {
    parts: VecDeque<Part>,
    copied_bytes: usize,
    shared_bytes: usize,
}

impl Pushes {
    pub(crate) fn bytes(&self) -> usize {
        self.copied_bytes + self.shared_bytes
    }

    /// Returns the size without the shared data that even a fast client has not read yet.
    pub(crate) fn overdue_bytes(&self) -> usize {
        self.copied_bytes + self.shared_bytes.saturating_sub(SHARED_ALLOWANCE_BYTES)
    }

    /// Adds an out-of-band push.
    pub(crate) fn add(&mut self, items: &[Reply], protocol: Protocol) {
        if let [before @ .., Reply::Bulk(data)] = items
            && data.len() >= SHARED_BYTES_MIN
        {
            self.copy(|output| encode_push_head(before, data.len(), protocol, output));
            self.shared_bytes += data.len();
            self.parts.push_back(Part::Shared(data.clone()));
            return self.copy(|output| output.extend_from_slice(b"\r\n"));
        }
        self.copy(|output| encode_push(items, protocol, output));
    }

    /// Adds a message that is encoded as an ordinary reply.
    pub(crate) fn add_reply(&mut self, reply: &Reply, protocol: Protocol) {
        self.copy(|output| reply.encode(protocol, output));
    }

    fn copy(&mut self, encode: impl FnOnce(&mut BytesMut)) {
        if !matches!(self.parts.back(), Some(Part::Copied(_))) {
            self.parts.push_back(Part::Copied(BytesMut::new()));
        }
        if let Some(Part::Copied(output)) = self.parts.back_mut() {
            self.copied_bytes -= output.len();
            encode(output);
            self.copied_bytes += output.len();
        }
    }

    pub(crate) fn append(&mut self, mut later: Self) {
        self.copied_bytes += later.copied_bytes;
        self.shared_bytes += later.shared_bytes;
        self.parts.append(&mut later.parts);
    }

    /// Moves the messages to an output buffer, but shared data only until the buffer has `fill_bytes`.
    pub(crate) fn move_to(&mut self, output: &mut BytesMut, fill_bytes: usize) {
        while let Some(part) = self.parts.front_mut() {
            match part {
                Part::Copied(copied) => {
                    self.copied_bytes -= copied.len();
                    output.extend_from_slice(copied);
                }
                Part::Shared(data) => {
                    let piece = data.split_to(data.len().min(fill_bytes.saturating_sub(output.len())));
                    self.shared_bytes -= piece.len();
                    output.extend_from_slice(&piece);
                    if !data.is_empty() {
                        return;
                    }
                }
            }
            self.parts.pop_front();
        }
    }
}
