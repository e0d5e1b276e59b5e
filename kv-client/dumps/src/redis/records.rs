//! Iterates over an RDB file's records: keys, and opcodes such as database selectors and expiry times.
//!
//! Not here: decoding values (value).

use std::fs::File;
use std::io::{Read, Seek};

use bytes::Bytes;

use super::check::{self, DumpLayout, END, Family};
use super::hash::{self, Field, Templates};
use super::input::Input;
use super::summary::Summary;
use super::typed::{Key, Typed};
use super::value::{self, Value};
use super::{json, skipped};
use crate::error::{DumpError, VALKEY_SLOT_IMPORT};
use crate::{Entry, now_ms};

/// An iterator over a dump's entries, in file order.
#[derive(Debug)]
pub struct Reader<R = File> {
    input: Input<R>,
    family: Family,
    /// The database that the caller requested.
    database: u64,
    now_ms: u64,
    /// The keys of the requested database so far, including the skipped ones.
    position: u64,
    /// The database of the keys that follow.
    selected: u64,
    /// The next key's expiry time.
    expires_ms: Option<u64>,
    templates: Templates,
    summary: Summary,
    libraries: Vec<Bytes>,
    had_idempotency: bool,
    has_ended: bool,
}

impl<R: Read + Seek> Reader<R> {
    /// Validates a dump from the start of a seekable source, and returns a reader for it.
    pub fn new(mut source: R) -> Result<Self, DumpError> {
        let DumpLayout { family, end, has_checksum } = check::check(&mut source)?;
        let at = source.stream_position()?;
        Ok(Self {
            input: Input::new(source, at, end),
            family,
            database: 0,
            now_ms: now_ms(),
            position: 0,
            selected: 0,
            expires_ms: None,
            templates: Templates::new(),
            summary: Summary { has_checksum, ..Summary::default() },
            libraries: Vec::new(),
            had_idempotency: false,
            has_ended: false,
        })
    }
}

impl<R> Reader<R> {
    /// Selects the database to read. Defaults to 0.
    #[must_use]
    pub fn database(self, number: u64) -> Self {
        Self { database: number, ..self }
    }

    /// Sets the time for expiry checks, in Unix milliseconds. Defaults to the system time at opening.
    #[must_use]
    pub fn at(self, now_ms: u64) -> Self {
        Self { now_ms, ..self }
    }

    /// Returns the number of the last entry among all keys of its database, from 1. Skipped keys are counted, so the
    /// number does not depend on the time.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Returns counts of the data read and skipped so far.
    #[must_use]
    pub fn summary(&self) -> &Summary {
        &self.summary
    }

    /// Returns the code of the function libraries read so far.
    #[must_use]
    pub fn libraries(&self) -> &[Bytes] {
        &self.libraries
    }

    /// Whether the last key of [`Self::next_key`] was a stream with idempotency state, which is left out: producers
    /// (`XADD ... IDMP`) or settings other than the defaults (`XCFGSET`).
    #[must_use]
    pub fn had_idempotency(&self) -> bool {
        self.had_idempotency
    }
}

impl<R: Read> Reader<R> {
    /// Returns the next typed key of any database, even if it has expired. With this method, the summary counts only
    /// records other than keys.
    pub fn next_key(&mut self) -> Result<Option<Key>, DumpError> {
        if std::mem::replace(&mut self.has_ended, true) {
            return Ok(None);
        }
        let Some(kind) = self.next_kind()? else { return Ok(None) };
        let name = self.input.string()?;
        let value = value::read(&mut self.input, self.family, kind, &self.templates)?;
        self.had_idempotency = value.had_idempotency();
        let value = Typed::of(value, &mut self.input)?;
        self.has_ended = false;
        Ok(Some(Key { database: self.selected, name, value, expires_ms: self.expires_ms.take() }))
    }

    fn next_entry(&mut self) -> Result<Option<Entry>, DumpError> {
        while let Some(kind) = self.next_kind()? {
            if let Some(entry) = self.key(kind)? {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }

    /// Advances to the next key and returns its type byte.
    fn next_kind(&mut self) -> Result<Option<u8>, DumpError> {
        loop {
            match self.input.byte()? {
                END if self.input.is_at_end() => return Ok(None),
                END => return Err(self.input.damaged("unexpected data after the end marker")),
                254 => self.selected = self.input.length()?,
                // Expiry times: in seconds (older versions), or in milliseconds.
                253 => {
                    self.expires_ms = Some(hash::since_1970(i64::from(i32::from_le_bytes(self.input.array()?)) * 1000))
                }
                252 => self.expires_ms = Some(hash::since_1970(self.input.signed()?)),
                // How many keys the database has, and how many of them expire.
                251 => self.input.skip_lengths(2)?,
                250 => self.about()?,
                // The next key's LFU frequency or LRU idle time.
                249 => drop(self.input.byte()?),
                248 => drop(self.input.length()?),
                247 => {
                    skipped::module_aside(&mut self.input)?;
                    self.summary.module_data += 1;
                }
                245 => {
                    self.libraries.push(self.input.string()?);
                    self.summary.functions += 1;
                }
                // The number of a hash slot, and how many keys it has and how many of them expire.
                244 => self.input.skip_lengths(3)?,
                243 if self.family == Family::Redis => {
                    skipped::key_metadata(&mut self.input)?;
                    self.summary.module_data += 1;
                }
                // The file then holds some keys of slots that another primary still owns.
                kind @ VALKEY_SLOT_IMPORT => return Err(DumpError::Unknown { kind, at: self.input.at() }),
                242 if self.family == Family::Redis => hash::template(&mut self.input, &mut self.templates)?,
                kind => return Ok(Some(kind)),
            }
        }
    }

    /// Reads an AUX field, which holds metadata about the file or the server.
    fn about(&mut self) -> Result<(), DumpError> {
        let name = self.input.string()?;
        let text = self.input.string()?;
        // Redis 7 stores the commands that follow an AOF base in separate files.
        if name == "aof-base" && text != "0" { Err(DumpError::AppendOnly) } else { Ok(()) }
    }

    /// Reads a key and its value. Returns `None` if the key is skipped.
    fn key(&mut self, kind: u8) -> Result<Option<Entry>, DumpError> {
        let expires_ms = self.expires_ms.take();
        let key = self.input.string()?;
        let value = value::read(&mut self.input, self.family, kind, &self.templates)?;
        if self.selected != self.database {
            *self.summary.other_databases.entry(self.selected).or_default() += 1;
            return Ok(None);
        }
        self.position += 1;
        if expires_ms.is_some_and(|time| time <= self.now_ms) {
            self.summary.expired += 1;
            return Ok(None);
        }
        let value = match value {
            Value::String(value) => value,
            Value::List(elements) | Value::Set(elements) => json::list(&elements),
            Value::SortedSet(members) => json::sorted_set(&members),
            Value::Hash(fields) => match self.hash(fields) {
                Some(value) => value,
                None => return Ok(None),
            },
            Value::Stream(_) => {
                self.summary.streams += 1;
                return Ok(None);
            }
            Value::Skipped(skipped) => {
                self.summary.skip(skipped);
                return Ok(None);
            }
        };
        self.summary.entries += 1;
        Ok(Some(Entry { key, value, expires_ms }))
    }

    /// Encodes a hash without its expired fields. Returns `None` if all fields have expired.
    fn hash(&mut self, mut fields: Vec<Field>) -> Option<Bytes> {
        let count = fields.len();
        fields.retain(|field| field.expires_ms.is_none_or(|time| time > self.now_ms));
        if fields.is_empty() {
            self.summary.expired += 1;
            return None;
        }
        self.summary.expired_fields += (count - fields.len()) as u64;
        self.summary.lasting_fields += fields.iter().filter(|field| field.expires_ms.is_some()).count() as u64;
        Some(json::hash(&fields))
    }
}

impl<R: Read> Iterator for Reader<R> {
    type Item = Result<Entry, DumpError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_ended {
            return None;
        }
        let next = self.next_entry().transpose();
        self.has_ended = !matches!(next, Some(Ok(_)));
        next
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;

    /// Reads these records as a dump without a checksum.
    fn read(header: &[u8], records: &[&[u8]]) -> Result<(Vec<(String, String)>, Summary), DumpError> {
        let dump = [header, &records.concat(), &[END], &[0; 8]].concat();
        let mut reader = Reader::new(Cursor::new(dump))?.at(1000);
        let text = |bytes: Bytes| String::from_utf8_lossy(&bytes).into_owned();
        let entries = reader.by_ref().map(|entry| entry.map(|entry| (text(entry.key), text(entry.value))));
        Ok((entries.collect::<Result<_, _>>()?, reader.summary().clone()))
    }

    fn pair(key: &str, value: &str) -> (String, String) {
        (key.to_owned(), value.to_owned())
    }

    #[test]
    fn hashes_of_redis_8_10_share_the_names_of_their_fields() {
        let records: [&[u8]; 3] = [
            // Template 7 of two names.
            b"\xf2\x07\x02\x01a\x01b",
            // As a listpack of the number and the values.
            b"\x1e\x01k\x0e\x0e\0\0\0\x03\0\x07\x01\x81x\x02\x05\x01\xff",
            b"\x20\x01l\x07\x01y\xc0\x06",
        ];
        let (entries, _) = read(b"REDIS0015", &records).expect("sound");
        assert_eq!(entries, [pair("k", r#"{"a":"x","b":"5"}"#), pair("l", r#"{"a":"y","b":"6"}"#)]);
    }

    #[test]
    fn arrays_and_streams_of_redis_8_8_are_skipped() {
        let records: [&[u8]; 3] = [
            // Two elements, none to insert at: a string at 0 and a number at 9.
            b"\x1c\x01a\x02\0\0\x03\x01x\x09\x01\x05\0\0\0\0\0\0\0",
            // No entries, eight numbers, a group that got one entry back, and no producers.
            b"\x1b\x01s\0\0\0\0\0\0\0\0\0\x01\x01g\0\0\0\0\0\x010123456789abcdef\0\0\0\0\0",
            b"\0\x01k\x01v",
        ];
        let (entries, summary) = read(b"REDIS0014", &records).expect("sound");
        assert_eq!(entries, [pair("k", "v")]);
        assert_eq!((summary.arrays, summary.streams), (1, 1));
    }

    #[test]
    fn valkey_hash_fields_have_an_optional_expiry_time() {
        let records: [&[u8]; 1] = [&[
            &b"\x16\x01k\x03\x01a\x01x\xff\xff\xff\xff\xff\xff\xff\xff"[..],
            b"\x01b\x01y\xe8\x03\0\0\0\0\0\0",
            b"\x01c\x01z\xe9\x03\0\0\0\0\0\0",
        ]
        .concat()];
        let (entries, summary) = read(b"VALKEY080", &records).expect("sound");
        assert_eq!(entries, [pair("k", r#"{"a":"x","c":"z"}"#)]);
        assert_eq!(summary.lasting_fields, 1);
        assert!(matches!(read(b"REDIS0012", &records), Err(DumpError::Unknown { kind: 22, .. })));
    }

    #[test]
    fn record_243_is_key_metadata_in_redis_and_a_slot_migration_in_valkey() {
        // One class of metadata with one number.
        let (entries, summary) = read(b"REDIS0013", &[b"\xf3\x01abcd\x02\x07\0", b"\0\x01k\x01v"]).expect("sound");
        assert_eq!((entries, summary.module_data), (vec![pair("k", "v")], 1));
        // The job's name and one range of slots.
        let error = read(b"VALKEY080", &[b"\xf3\x03job\x01\0\x09"]).expect_err("refused");
        assert!(error.to_string().contains("save it again after the migration"), "{error}");
    }

    #[test]
    fn a_part_of_an_append_only_file_is_refused() {
        let about: [&[u8]; 1] = [b"\xfa\x08aof-base\xc0\x01"];
        assert!(matches!(read(b"REDIS0010", &about), Err(DumpError::AppendOnly)));
    }

    #[test]
    fn the_oldest_dumps_have_no_checksum() {
        let dump = b"REDIS0003\xfe\0\xfd\x02\0\0\0\0\x01k\x01v\xff";
        let mut reader = Reader::new(Cursor::new(dump)).expect("sound").at(1999);
        let entry = Entry { key: "k".into(), value: "v".into(), expires_ms: Some(2000) };
        assert_eq!(reader.next().and_then(Result::ok), Some(entry));
        assert!(reader.next().is_none());
    }
}
