//! JSON: an object on each line, as `batch` takes them, or a list of objects.
//!
//! Invariants: memory holds one object at a time.
//!
//! Not here: what an object says (`batch_format`).

use std::cell::RefCell;
use std::fmt;
use std::io::{self, BufReader, Read};
use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;
use kv_view::human;
use serde::de::{DeserializeSeed, SeqAccess, Visitor};
use serde::{Deserialize as _, Deserializer};
use serde_json::{Map, Value};

use super::columns::Chosen;
use super::record::{Feed, Record, Sink};
use super::text::{END, Text};
use crate::io::batch_format::{self, Encodings, Operation};
use crate::io::exit::{Exit, Failure};
use crate::io::input::Input;
use crate::io::lifetime;
use crate::io::lines::Lines;

/// Reads all of a file.
pub(super) fn read(file: &Path, chosen: &Chosen, encodings: Encodings, sink: &mut Sink) -> Result<(), Failure> {
    let listener = sink.listener();
    let feed = Feed::open(file, listener.clone())?;
    let start = listener.wait(feed.input.peek()).and_then(Result::ok).unwrap_or_default();
    let is_list = start.iter().find(|byte| !byte.is_ascii_whitespace() && !b"\0\xef\xbb\xbf\xfe\xff".contains(byte));
    if is_list == Some(&b'[') {
        if chosen.key_column.is_some() {
            let why = "with --key-column each object needs a line of its own, as jq -c '.[]' makes them";
            return Err(sink.places.fault(1, why));
        }
        return list(feed, sink);
    }
    let mut lines = Lines::new(feed.input, Input::name(file));
    listener.wait(lines.skip_to(sink.from)).unwrap_or_else(unheard)?;
    loop {
        let line = match listener.wait(lines.next()).unwrap_or_else(unheard) {
            Ok(None) => return Ok(()),
            Ok(Some(line)) => line,
            // A line that is no text; the next one may be.
            Err(failure) if failure.exit == Exit::Usage => {
                sink.put_as_told(lines.number, Err(failure))?;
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

fn unheard<T>() -> Result<T, Failure> {
    Err(Failure::interrupted("interrupted"))
}

/// The entry on a line; None if there is nothing on it.
fn entry(line: &str, place: u64, chosen: &Chosen, encodings: Encodings) -> Result<Option<Record>, String> {
    if let Some(key) = chosen.key_column.as_deref().filter(|_| !line.trim().is_empty()) {
        let object = batch_format::parse_object(line)?;
        let value = chosen.value_column.as_deref().map(|value| field(&object, value)).transpose()?;
        // The line as it is: numbers stay exact, and fields in their order.
        let value = value.unwrap_or_else(|| line.trim().to_owned().into());
        return Ok(Some(Record { place, key: field(&object, key)?, value, expires_ms: None }));
    }
    if line.trim_start().starts_with('{') {
        return of_object(&batch_format::parse_object(line)?, place).map(Some);
    }
    Ok(match batch_format::parse(line, encodings)? {
        None => None,
        Some(Operation::Put { key, value, expiry }) => {
            let expires_ms = expiry.map(|expiry| human::now_ms().saturating_add(lifetime::millis(expiry.ttl())));
            Some(Record { place, key, value, expires_ms })
        }
        Some(Operation::Delete { .. }) => return Err(batch_format::DELETES.to_owned()),
    })
}

/// Text as it is, and anything else as JSON has it.
fn field(object: &Map<String, Value>, name: &str) -> Result<Bytes, String> {
    match object.get(name) {
        None | Some(Value::Null) => Err(format!("there is no {name}")),
        Some(Value::String(text)) => Ok(text.clone().into()),
        Some(other) => Ok(other.to_string().into()),
    }
}

fn of_object(object: &Map<String, Value>, place: u64) -> Result<Record, String> {
    let (key, value) = batch_format::take_entry(object)?;
    Ok(Record { place, key, value, expires_ms: lifetime::take_end(object, human::now_ms())? })
}

/// Text that is read byte by byte, so that it is known where each object begins.
struct Counted(Rc<RefCell<Text<Feed>>>);

impl Read for Counted {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.borrow_mut().read(buffer)
    }
}

struct Objects<'a> {
    text: Rc<RefCell<Text<Feed>>>,
    sink: &'a mut Sink,
    /// Why it ended before its end.
    ended: &'a mut Option<Failure>,
}

/// An object with the line on which it begins.
struct Placed<'a>(&'a RefCell<Text<Feed>>);

impl<'de> DeserializeSeed<'de> for Placed<'_> {
    type Value = (u64, Map<String, Value>);

    fn deserialize<D: Deserializer<'de>>(self, object: D) -> Result<Self::Value, D::Error> {
        // Its first character is known by now.
        let line = self.0.borrow_mut().line();
        Ok((line, Map::deserialize(object)?))
    }
}

fn list(feed: Feed, sink: &mut Sink) -> Result<(), Failure> {
    let places = sink.places.clone();
    let text = Text::new(feed, None).map_err(|error| places.fault(1, &error.to_string()))?;
    let text = Rc::new(RefCell::new(text));
    text.borrow_mut().begin();
    let mut ended = None;
    let objects = Objects { text: text.clone(), sink, ended: &mut ended };
    let read = serde_json::Deserializer::from_reader(Counted(text.clone())).deserialize_seq(objects);
    match (ended, read) {
        (Some(failure), _) => Err(failure),
        (None, Ok(())) => {
            let line = text.borrow_mut().line();
            let is_blank = |byte: &io::Result<u8>| byte.as_ref().is_ok_and(u8::is_ascii_whitespace);
            let behind = BufReader::new(Counted(text)).bytes().find(|byte| !is_blank(byte));
            let is_end = behind.is_some_and(|byte| byte.is_ok_and(|byte| END.as_bytes() == [byte]));
            if is_end { Ok(()) } else { Err(places.fault(line, "more stands behind the list that ends there")) }
        }
        (None, Err(error)) => {
            let why = error.to_string();
            let why = why.split(" at line ").next().unwrap_or_default();
            Err(places.fault(error.line() as u64, &format!("not JSON: {why} at column {}", error.column())))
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
            let Some((line, object)) = list.next_element_seed(Placed(&self.text))? else { return Ok(()) };
            if let Err(failure) = self.sink.put(line, of_object(&object, line)) {
                *self.ended = Some(failure);
                return Ok(());
            }
        }
    }
}
