//! Reads entries for `kvctl import` from JSON: objects on lines, pretty-printed or in an array, or one flat object.
//!
//! Invariants: a file is taken for a flat object only if it cannot be one entry, or a wrapper around a list of entries.
//!
//! Not here: the fields of an object (`json_entry`), splitting a document into values (`json_stream`).

use std::fs::File;
use std::io::Read;
use std::path::Path;

use kv_proto::timestamp;
use serde_json::value::RawValue;

use super::json_entry::ObjectMapper;
use super::json_stream::{Fragment, JsonStream};
use super::record::{BlockingInput, Locator, Record, Sink};
use super::selection::{ColumnArgs, is_alike};
use super::source;
use crate::io::batch_format::{self, Encodings, Operation};
use crate::io::exit::{Exit, Failure};
use crate::io::file_format::{KEY, KEY_BASE64, VALUE, VALUE_BASE64};
use crate::io::ignored::IgnoredNames;
use crate::io::input::Input;
use crate::io::json_object::{self, JsonObject};
use crate::io::lifetime;
use crate::io::lines::Lines;
use crate::io::values;

/// Characters of a member's name in a message.
const NAME_CHARS_MAX: usize = 100;

/// How the objects of a file are arranged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layout {
    /// One object or `put` command per line.
    Lines,
    /// Objects of several lines each, as jq prints them.
    Sequence,
    /// One array of objects.
    Array,
}

impl Layout {
    /// Detects the layout from the first bytes of a file in UTF-8 or UTF-16.
    fn of(start: &[u8]) -> Self {
        let text: Vec<u8> = start.iter().copied().filter(|byte| !b"\0\xef\xbb\xbf\xfe\xff".contains(byte)).collect();
        let lines = text.split(|byte| matches!(byte, b'\r' | b'\n')).map(<[u8]>::trim_ascii);
        let mut lines = lines.filter(|line| !line.is_empty());
        match (lines.next().unwrap_or_default(), lines.next().unwrap_or_default()) {
            ([b'[', ..], _) => Self::Array,
            ([b'{', .., b'}'], _) => Self::Lines,
            ([b'{'], _) | ([b'{', ..], [b'"', ..]) => Self::Sequence,
            _ => Self::Lines,
        }
    }
}

/// Reads the whole file into `sink`.
pub(super) fn read(file: &Path, chosen: &ColumnArgs, encodings: Encodings, sink: &mut Sink) -> Result<(), Failure> {
    let may_be_flat = chosen.key_column.is_none() && chosen.expiry_column.is_none();
    // A syntax error before `--from-line` must not stop the import of a file with one object per line.
    let is_flat = may_be_flat
        && is_flat_object(file, &sink.locator).or_else(|error| if sink.from > 1 { Ok(false) } else { Err(error) })?;
    if is_flat {
        sink.warn("the file is one JSON object, so each of its fields is read as a key");
        return read_flat(file, sink);
    }
    let bridge = sink.bridge();
    let feed = BlockingInput::open(file, bridge.clone())?;
    let start = bridge.wait(feed.input.peek()).and_then(Result::ok).unwrap_or_default();
    let mut mapper = ObjectMapper::new(chosen)?;
    match Layout::of(&start) {
        Layout::Lines => read_lines(Lines::new(feed.input, Input::name(file)), &mut mapper, chosen, encodings, sink)?,
        Layout::Sequence => {
            let mut stream = JsonStream::new(feed, sink.locator.clone())?;
            while !stream.is_at_end()? {
                read_object(&mut stream, &mut mapper, sink)?;
            }
        }
        Layout::Array => {
            let mut stream = JsonStream::new(feed, sink.locator.clone())?;
            let mut has_more = stream.open(b'[', b']')?;
            while has_more {
                read_object(&mut stream, &mut mapper, sink)?;
                has_more = stream.advance(b']')?;
            }
            stream.expect_end("array")?;
        }
    }
    mapper.finish(sink);
    Ok(())
}

fn read_lines(
    mut lines: Lines,
    mapper: &mut ObjectMapper<'_>,
    chosen: &ColumnArgs,
    encodings: Encodings,
    sink: &mut Sink,
) -> Result<(), Failure> {
    let bridge = sink.bridge();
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
        let trimmed = line.trim();
        if trimmed.starts_with('{') || (chosen.key_column.is_some() && !trimmed.is_empty()) {
            match JsonObject::of_line(&line) {
                Ok(object) => mapper.put(lines.number, &object, || trimmed.to_owned(), sink)?,
                Err(why) => sink.put(lines.number, Err(why))?,
            }
        } else if let Some(found) = put_command(&line, lines.number, encodings).transpose() {
            sink.put(lines.number, found)?;
        }
    }
}

fn cancelled<T>() -> Result<T, Failure> {
    Err(Failure::interrupted("interrupted"))
}

/// Parses a `put` line of a batch file. Returns `None` for empty lines and comments.
fn put_command(line: &str, position: u64, encodings: Encodings) -> Result<Option<Record>, String> {
    Ok(match batch_format::parse(line, encodings, &mut IgnoredNames::default())? {
        None => None,
        Some(Operation::Put { key, value, expiry }) => {
            let expires_ms = expiry.map(|expiry| timestamp::now_ms().saturating_add(lifetime::millis(expiry.ttl())));
            Some(Record { position, key, value, expires_ms })
        }
        Some(Operation::Delete { .. }) => return Err(batch_format::DELETES.to_owned()),
    })
}

/// Reads the next value of the stream as the object of one entry.
fn read_object<R: Read>(
    stream: &mut JsonStream<R>,
    mapper: &mut ObjectMapper<'_>,
    sink: &mut Sink,
) -> Result<(), Failure> {
    let fragment = stream.value()?;
    let Fragment { line, text, .. } = &fragment;
    sink.read_to(stream.consumed());
    sink.share_lines();
    if *line < sink.from {
        return Ok(());
    }
    if !text.starts_with('{') {
        stream.parse::<&RawValue>(&fragment)?;
        return sink.put(*line, Err("each entry must be an object, as in {\"key\": \"a\", \"value\": 1}".to_owned()));
    }
    let object: JsonObject<'_> = stream.parse(&fragment)?;
    mapper.put(*line, &object, || json_object::compact(text), sink)
}

/// Reads a file that is one object. The name of each member is a key.
pub(super) fn read_flat(file: &Path, sink: &mut Sink) -> Result<(), Failure> {
    let mut stream = JsonStream::new(BlockingInput::open(file, sink.bridge())?, sink.locator.clone())?;
    sink.share_lines();
    let mut has_more = stream.open(b'{', b'}')?;
    while has_more {
        let (position, name) = stream.member_name()?;
        let fragment = stream.value()?;
        let value: &RawValue = stream.parse(&fragment)?;
        let value = if json_object::is_null(value) {
            Err("the value is null: remove the field, or give it a value".to_owned())
        } else {
            json_object::text(value)
        };
        let value = value.map_err(|why| format!("field {}: {why}", shown(&name)));
        sink.read_to(stream.consumed());
        sink.put(
            position,
            value.map(|value| Record { position, key: name.into(), value: value.into(), expires_ms: None }),
        )?;
        has_more = stream.advance(b'}')?;
    }
    stream.expect_end("object")
}

/// Returns whether a file is one object without the fields of an entry. This takes a pass over the first object, so
/// only regular files qualify. Files whose extension says JSON Lines never do.
fn is_flat_object(file: &Path, locator: &Locator) -> Result<bool, Failure> {
    let says_lines = file
        .extension()
        .is_some_and(|ending| ["jsonl", "ndjson"].iter().any(|lines| ending.eq_ignore_ascii_case(lines)));
    if says_lines || file.as_os_str() == "-" || source::length(file).is_none() {
        return Ok(false);
    }
    let source = File::open(file).map_err(|error| Failure::local("read", file, &error))?;
    let mut stream = JsonStream::new(source, locator.clone())?;
    let begins_with_name = matches!(stream.open(b'{', b'}'), Ok(true)) && matches!(stream.peek(), Ok(Some(b'"')));
    if !begins_with_name {
        return Ok(false);
    }
    let mut first_list = None;
    loop {
        let (line, name) = stream.member_name()?;
        if [KEY, KEY_BASE64, VALUE, VALUE_BASE64].iter().any(|field| is_alike(&name, field)) {
            return Ok(false);
        }
        if skip_member_value(&mut stream)? {
            first_list.get_or_insert((line, name));
        }
        if !stream.advance(b'}')? {
            break;
        }
    }
    if !stream.is_at_end()? {
        return Ok(false);
    }
    let Some((line, name)) = first_list else { return Ok(true) };
    let why = format!(
        "the field {0} holds a list of objects, which may be the entries or one value. To import the list, extract \
         it, as in jq '.{0}' FILE | kvctl import - --format json; to import each field as a key, pass --format \
         json-object",
        shown(&name)
    );
    Err(locator.fault(line, &why))
}

/// Skips a value, and returns whether it is an array with an object in it. The array may be larger than any entry.
fn skip_member_value<R: Read>(stream: &mut JsonStream<R>) -> Result<bool, Failure> {
    if stream.peek()? != Some(b'[') {
        return stream.value().map(|_| false);
    }
    let mut has_object = false;
    let mut has_more = stream.open(b'[', b']')?;
    while has_more {
        has_object |= stream.value()?.text.starts_with('{');
        has_more = stream.advance(b']')?;
    }
    Ok(has_object)
}

fn shown(name: &str) -> String {
    values::shorten(&values::show(name.as_bytes()), NAME_CHARS_MAX)
}
