//! The messages that wait for a client's output buffer, in order.
//!
//! Small messages are encoded at once. A large one shares its data with the other subscribers until the connection has
//! memory for its own copy.

use std::collections::VecDeque;

use bytes::BytesMut;
use kv_resp::{Protocol, Reply, encode_push};

const SHARED_BYTES_MIN: usize = 16 << 10;

enum Part {
    Encoded(BytesMut),
    Shared(Vec<Reply>, Protocol),
}

impl Part {
    fn bytes(&self) -> usize {
        match self {
            Self::Encoded(encoded) => encoded.len(),
            Self::Shared(items, _) => items.iter().map(Reply::bytes).sum(),
        }
    }
}

#[derive(Default)]
pub(crate) struct Pushes {
    parts: VecDeque<Part>,
    bytes: usize,
}

impl Pushes {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds an out-of-band push.
    pub(crate) fn add(&mut self, items: &[Reply], protocol: Protocol) {
        let bytes: usize = items.iter().map(Reply::bytes).sum();
        if bytes < SHARED_BYTES_MIN {
            return self.encode(|output| encode_push(items, protocol, output));
        }
        self.bytes += bytes;
        self.parts.push_back(Part::Shared(items.to_vec(), protocol));
    }

    /// Adds a message that is encoded as an ordinary reply.
    pub(crate) fn add_reply(&mut self, reply: &Reply, protocol: Protocol) {
        self.encode(|output| reply.encode(protocol, output));
    }

    fn encode(&mut self, encode: impl FnOnce(&mut BytesMut)) {
        if !matches!(self.parts.back(), Some(Part::Encoded(_))) {
            self.parts.push_back(Part::Encoded(BytesMut::new()));
        }
        if let Some(Part::Encoded(output)) = self.parts.back_mut() {
            self.bytes -= output.len();
            encode(output);
            self.bytes += output.len();
        }
    }

    pub(crate) fn append(&mut self, mut later: Self) {
        self.bytes += later.bytes;
        self.parts.append(&mut later.parts);
    }

    /// Returns the size of the first part, and whether it is shared.
    pub(crate) fn first(&self) -> Option<(usize, bool)> {
        self.parts.front().map(|part| (part.bytes(), matches!(part, Part::Shared(..))))
    }

    /// Moves the first part to an output buffer.
    pub(crate) fn move_first(&mut self, output: &mut BytesMut) {
        let Some(part) = self.parts.pop_front() else { return };
        self.bytes -= part.bytes();
        match part {
            Part::Encoded(encoded) => output.extend_from_slice(&encoded),
            Part::Shared(items, protocol) => encode_push(&items, protocol, output),
        }
    }
}
