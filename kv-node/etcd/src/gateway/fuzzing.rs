//! The gateway's entry point for tests/fuzz.

use bytes::Bytes;

use super::printer::{Printer, Progress};
use super::schema;
use crate::method::Method;

/// Prints a framed request as responses are printed, from pieces of the given size.
#[must_use]
pub fn print_request(method: Method, framed: &[u8], piece_bytes: usize) -> Option<String> {
    let mut printer = Printer::new(schema::fields(schema::signature(method).input_type()));
    let mut pieces = framed.chunks(piece_bytes);
    let mut json = String::new();
    while printer.print(&mut json, usize::MAX).ok()? != Progress::MessageEnded {
        printer.feed(Bytes::copy_from_slice(pieces.next()?));
    }
    Some(json)
}
