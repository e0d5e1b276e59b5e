//! Gives the fuzz targets in tests/fuzz access to kvctl's private parsers.

use std::path::Path;

use bytes::Bytes;

use crate::commands::apply::manifest::Manifest;
use crate::commands::backup::restore::parse_restore_time;
use crate::commands::data::txn;
pub use crate::commands::transfer::import::fuzzing::Import;
use crate::commands::transfer::redis::address::Address;
use crate::commands::transfer::redis::import::changes::{self, ReplicatedCommand};
use crate::io::add_format::Add;
use crate::io::batch_format::{self, Encodings};
use crate::io::ignored::IgnoredNames;
use crate::io::values::Encoding;
use crate::io::{lifetime, words};

/// Splits a line of the interactive shell into words.
pub fn shell_words(line: &str) -> Option<Vec<String>> {
    words::split(line).ok()
}

/// Returns the key of a line of `kvctl batch`, and the value unless the line deletes the key.
pub fn batch_write(line: &str) -> Option<(Vec<u8>, Option<Vec<u8>>)> {
    let operation = batch_format::parse(line, Encodings::default(), &mut IgnoredNames::default()).ok()??;
    let (key, value) = operation.row();
    Some((key.to_vec(), value.map(<[u8]>::to_vec)))
}

/// Returns whether a line is a command of `kvctl txn` or an add, with keys and values as text or else in hex and base64.
pub fn is_transaction_step(line: &str) -> bool {
    let binary = Encodings { key: Encoding::Hex, value: Encoding::Base64 };
    [Encodings::default(), binary].into_iter().any(|encodings| {
        txn::read_step(line, encodings, &mut IgnoredNames::default()).is_ok()
            || matches!(Add::parse(line, encodings), Ok(Some(_)))
    })
}

/// Returns whether the text is a TTL or an expiry time.
pub fn is_lifetime(text: &str) -> bool {
    lifetime::parse_ttl(text).is_ok() || lifetime::parse_expiry_time(text).is_ok()
}

/// Returns whether the text is a value of `backup restore --at`.
pub fn is_restore_time(text: &str) -> bool {
    parse_restore_time(text).is_ok()
}

/// Returns whether the content is a valid file for `kvctl apply`.
pub fn is_manifest(content: &[u8]) -> bool {
    let mut problems = Vec::new();
    Manifest::parse(content.to_vec(), Path::new("-"), &mut problems);
    problems.is_empty()
}

/// Returns the host and port of a Redis URL, as kvctl prints them.
pub fn redis_address(url: &str) -> Option<String> {
    Address::parse(url).ok().map(|address| address.to_string())
}

/// Returns the writes that a live import sends for a command of Redis's replication stream.
pub fn replicated_writes(words: Vec<Bytes>, now_ms: u64) -> Vec<Vec<Bytes>> {
    let ReplicatedCommand::Write(words) = changes::classify(words) else { return Vec::new() };
    changes::rewritten(words, 0, &mut Default::default(), now_ms).commands
}
