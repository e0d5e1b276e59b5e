//! Reads entries for `kvctl import` from JSON Lines or from a JSON array of objects.
//!
//! Invariants: only one object is parsed into memory at a time.
//!
//! Not here: the fields of an object (`batch_format`).

use std::cell::RefCell;
use std::fmt;
use std::io::{self, BufReader, Read};
use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;
use kv_proto::timestamp;
use serde::de::{DeserializeSeed, SeqAccess, Visitor};
use serde::{Deserialize as _, Deserializer};
use serde_json::{Map, Value};

use super::columns::ColumnArgs;
use super::record::{BlockingInput, Record, Sink};
use super::text::{END, Text};
use crate::io::batch_format::{self, Encodings, Operation};
use crate::io::exit::{Exit, Failure};
use crate::io::input::Input;
use crate::io::lifetime;
use crate::io::lines::Lines;

/// Reads the whole file into `sink`.
pub(super) fn read(file: &Path, chosen: &ColumnArgs, encodings: Encodings, sink: &mut Sink) -> Result<(), Failure> {
    let bridge = sink.bridge();
    let feed = BlockingInput::open(file, bridge.clone())?;
    let start = bridge.wait(feed.input.peek()).and_then(Result::ok).unwrap_or_default();
    let is_list = start.iter().find(|byte| !byte.is_ascii_whitespace() && !b"\0\xef\xbb\xbf\xfe\xff".contains(byte));
    if is_list == Some(&b'[') {
        if chosen.key_column.is_some() {
            let why = "--key-column needs one object per line: convert the file with jq -c '.[]'";
            return Err(sink.locator.fault(1, why));
        }
        return list(feed, sink);
    }
    let mut lines = Lines::new(feed.input, Input::name(file));
    bridge.wait(lines.skip_to(sink.from)).unwrap_or_else(cancelled)?;
    loop {
        let line = match bridge.wait(lines.next()).unwrap_or_else(cancelled) {
            Ok(None) => return Ok(()),
            Ok(Some(line)) => line,
            // This line cannot be decoded, but the next one may be valid.
            Err(failure) if failure.exit == Exit::Usage => {
                sink.put_located(lines.number, Err(failure))?;
                continue;
            }
            Err(failure) => return Err(failure),
        };
        sink.read_to(lines.read);
        if let Some(found) = entry(&line, lines.number, chosen, encodings).transpose() {
            sink.put(lines.number, found)?;
        }
    }
}

fn cancelled<T>() -> Result<T, Failure> {
    Err(Failure::interrupted("interrupted"))
}

/// Parses the entry on a line. Returns `None` for empty lines and comments.
fn entry(line: &str, position: u64, chosen: &ColumnArgs, encodings: Encodings) -> Result<Option<Record>, String> {
    if let Some(key) = chosen.key_column.as_deref().filter(|_| !line.trim().is_empty()) {
        let object = batch_format::parse_object(line)?;
        let value = chosen.value_column.as_deref().map(|value| field(&object, value)).transpose()?;
        // Use the line verbatim, which preserves number precision and field order.
        let value = value.unwrap_or_else(|| line.trim().to_owned().into());
        return Ok(Some(Record { position, key: field(&object, key)?, value, expires_ms: None }));
    }
    if line.trim_start().starts_with('{') {
        return of_object(&batch_format::parse_object(line)?, position).map(Some);
    }
    Ok(match batch_format::parse(line, encodings)? {
        None => None,
        Some(Operation::Put { key, value, expiry }) => {
            let expires_ms = expiry.map(|expiry| timestamp::now_ms().saturating_add(lifetime::millis(expiry.ttl())));
            Some(Record { position, key, value, expires_ms })
        }
        Some(Operation::Delete { .. }) => return Err(batch_format::DELETES.to_owned()),
    })
}

/// Returns a string field's contents, or the JSON text of any other field.
fn field(object: &Map<String, Value>, name: &str) -> Result<Bytes, String> {
    match object.get(name) {
        None | Some(Value::Null) => Err(format!("there is no {name}")),
        Some(Value::String(text)) => Ok(text.clone().into()),
        Some(other) => Ok(other.to_string().into()),
    }
}

fn of_object(object: &Map<String, Value>, position: u64) -> Result<Record, String> {
    let (key, value) = batch_format::take_entry(object)?;
    Ok(Record { position, key, value, expires_ms: lifetime::take_expires_ms(object, timestamp::now_ms())? })
}

/// Shares the input with the JSON parser, which reads byte by byte, so that each object's line is known.
struct SharedText(Rc<RefCell<Text<BlockingInput>>>);

impl Read for SharedText {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.borrow_mut().read(buffer)
    }
}

struct Objects<'a> {
    text: Rc<RefCell<Text<BlockingInput>>>,
    sink: &'a mut Sink,
    /// The sink's error, if it stopped the parsing.
    ended: &'a mut Option<Failure>,
}

/// Deserializes an object together with the line on which it begins.
struct ObjectWithLine<'a>(&'a RefCell<Text<BlockingInput>>);

impl<'de> DeserializeSeed<'de> for ObjectWithLine<'_> {
    type Value = (u64, Map<String, Value>);

    fn deserialize<D: Deserializer<'de>>(self, object: D) -> Result<Self::Value, D::Error> {
        // The parser has just read the object's first character.
        let line = self.0.borrow_mut().line();
        Ok((line, Map::deserialize(object)?))
    }
}

fn list(feed: BlockingInput, sink: &mut Sink) -> Result<(), Failure> {
    let locator = sink.locator.clone();
    let text = Text::new(feed, None).map_err(|error| locator.fault(1, &error.to_string()))?;
    let text = Rc::new(RefCell::new(text));
    text.borrow_mut().begin();
    let mut ended = None;
    let objects = Objects { text: text.clone(), sink, ended: &mut ended };
    let read = serde_json::Deserializer::from_reader(SharedText(text.clone())).deserialize_seq(objects);
    match (ended, read) {
        (Some(failure), _) => Err(failure),
        (None, Ok(())) => {
            let line = text.borrow_mut().line();
            let is_blank = |byte: &io::Result<u8>| byte.as_ref().is_ok_and(u8::is_ascii_whitespace);
            let behind = BufReader::new(SharedText(text)).bytes().find(|byte| !is_blank(byte));
            let is_end = behind.is_some_and(|byte| byte.is_ok_and(|byte| END.as_bytes() == [byte]));
            if is_end {
                Ok(())
            } else {
                Err(locator.fault(line, "unexpected data after the array that ends on this line"))
            }
        }
        (None, Err(error)) => {
            let why = error.to_string();
            let why = why.split(" at line ").next().unwrap_or_default();
            Err(locator.fault(error.line() as u64, &format!("not JSON: {why} at column {}", error.column())))
        }
    }
}

impl<'de> Visitor<'de> for Objects<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of objects")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        loop {
            self.text.borrow_mut().begin();
            let Some((line, object)) = list.next_element_seed(ObjectWithLine(&self.text))? else { return Ok(()) };
            if let Err(failure) = self.sink.put(line, of_object(&object, line)) {
                *self.ended = Some(failure);
                return Ok(());
            }
        }
    }
}
