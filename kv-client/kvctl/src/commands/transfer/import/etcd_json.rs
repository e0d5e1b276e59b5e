//! Reads entries for `kvctl import` from the output of `etcdctl get -w json` or of etcd's JSON gateway.
//!
//! ```text
//! {"header":{"revision":2,"raft_term":2},"kvs":[{"key":"L2E=","mod_revision":2,"value":"MQ=="}],"count":1}
//! ```
//!
//! Keys and values are in base64, and empty fields are left out. Responses may follow each other.
//!
//! Invariants: only one entry is in memory at a time, although a whole response is on one line.
//!
//! Not here: etcd's snapshots (`dump`), other JSON (`json`).

use std::io::Read;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kv_view::human;
use serde_json::value::RawValue;

use super::json_stream::JsonStream;
use super::record::{Locator, Record, Sink};
use crate::io::exit::Failure;
use crate::io::json_object::JsonObject;

/// The fields of a response.
const FIELDS: [&str; 4] = ["header", "kvs", "more", "count"];

/// Returns whether the first bytes of a file in UTF-8 or UTF-16 begin a response, with its fields in any order.
pub(super) fn is_response(start: &[u8]) -> bool {
    let text: String = start.iter().copied().filter(u8::is_ascii_graphic).map(char::from).collect();
    FIELDS.iter().any(|field| text.starts_with(&format!("{{\"{field}\":")))
        && [(r#""header":{"#, r#""raft_term":"#), (r#""kvs":[{"#, r#""mod_revision":"#)]
            .iter()
            .any(|(outer, inner)| text.contains(*outer) && text.contains(*inner))
        && !has_other_field(&text)
}

/// Returns whether JSON, which may be cut off, has a top-level field that no response has.
fn has_other_field(text: &str) -> bool {
    let text = text.replace(r"\\", "_").replace(r#"\""#, "_");
    // The parts alternate between syntax and the content of a string.
    let mut parts = text.split('"');
    let (mut depth, mut name) = (0_usize, "");
    while let Some(syntax) = parts.next() {
        if depth == 1 && syntax.starts_with(':') && !FIELDS.contains(&name) {
            return true;
        }
        depth = (depth + syntax.matches('{').count()).saturating_sub(syntax.matches('}').count());
        name = parts.next().unwrap_or_default();
    }
    false
}

/// Returns whether an object looks like an entry that was extracted from a response without decoding it.
pub(super) fn is_encoded_entry(object: &JsonObject<'_>) -> bool {
    object.get("mod_revision").is_some() && record(0, object).is_ok()
}

/// Reads all responses into `sink`.
pub(super) fn read(source: impl Read, sink: &mut Sink) -> Result<(), Failure> {
    let lines = Locator { unit: "line", ..sink.locator.clone() };
    let mut stream = JsonStream::new(source, lines.clone())?;
    let mut seen = Seen::default();
    while !stream.is_at_end()? {
        // Of several pages, only the last shows whether keys are missing.
        seen.is_partial = false;
        let mut has_more = stream.open(b'{', b'}')?;
        while has_more {
            let (line, name) = stream.member_name()?;
            if !FIELDS.contains(&name.as_str()) {
                let why = format!("not the output of `etcdctl get -w json`, which has only {}", FIELDS.join(", "));
                return Err(lines.fault(line, &why));
            }
            if name == "kvs" {
                seen.read_entries(&mut stream, sink)?;
            } else {
                let fragment = stream.value()?;
                let value: &RawValue = stream.parse(&fragment)?;
                seen.is_partial |= name == "more" && value.get() == "true";
            }
            has_more = stream.advance(b'}')?;
        }
    }
    seen.warn(sink);
    Ok(())
}

/// The properties of the responses so far.
#[derive(Default)]
struct Seen {
    entries: u64,
    leased: usize,
    has_values: bool,
    is_partial: bool,
}

impl Seen {
    fn read_entries<R: Read>(&mut self, stream: &mut JsonStream<R>, sink: &mut Sink) -> Result<(), Failure> {
        let mut has_more = stream.open(b'[', b']')?;
        while has_more {
            let fragment = stream.value()?;
            let object: JsonObject<'_> = stream.parse(&fragment)?;
            self.entries += 1;
            self.leased += usize::from(object.get("lease").is_some_and(|id| id.get().trim_matches('"') != "0"));
            self.has_values |= object.get("value").is_some();
            let position = self.entries;
            sink.read_to(stream.consumed());
            sink.put(position, record(position, &object))?;
            has_more = stream.advance(b']')?;
        }
        Ok(())
    }

    fn warn(&self, sink: &mut Sink) {
        if self.leased > 0 {
            let keys = human::count(self.leased, "leased key");
            sink.warn(&format!("{keys} will not expire, because this format has no TTLs: an etcd snapshot keeps them"));
        }
        if self.is_partial {
            sink.warn("etcd has more keys than this output: run etcdctl without --limit");
        }
        if self.entries > 0 && !self.has_values {
            sink.warn("all values are empty: if etcdctl ran with --keys-only, repeat it without that option");
        }
    }
}

fn record(position: u64, object: &JsonObject<'_>) -> Result<Record, String> {
    let decode = |name: &str| -> Result<Option<Bytes>, String> {
        let bytes = object.text(name)?.map(|text| STANDARD.decode(text)).transpose();
        Ok(bytes.map_err(|error| format!("{name} is not in base64: {error}"))?.map(Bytes::from))
    };
    let key = decode("key")?.ok_or("key is missing")?;
    Ok(Record { position, key, value: decode("value")?.unwrap_or_default(), expires_ms: None })
}
