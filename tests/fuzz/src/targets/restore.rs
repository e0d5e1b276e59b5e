//! The payloads of RESTORE and FUNCTION RESTORE, and the commands that kvctl reads from a Redis primary.

use bytes::Bytes;
use crc::{CRC_64_REDIS, Crc};
use kv_dumps::redis::Payload;
use kv_resp::Reply;

use super::commands::run_intact;
use super::dumps::REDIS_FILES;
use crate::command_seeds;
use crate::database::{Database, NOW_MS, ROWS, commands};
use crate::support::{Seeds, fields, join, texts};
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target {
    name: "restore",
    parsers: &[
        Parser { check: value, seeds: value_seeds },
        Parser { check: library, seeds: library_seeds },
        Parser { check: replicated, seeds: replicated_seeds },
    ],
    words: "ANDOR DIFF1 ONE ACKED IDMPAUTO KEEPTTL MSETNX no-cluster allow-oom",
};

const CHECKSUM_BYTES: usize = 8;

fn with_checksum(payload: &[u8]) -> Bytes {
    static CRC: Crc<u64> = Crc::<u64>::new(&CRC_64_REDIS);
    [payload, &CRC.checksum(payload).to_le_bytes()].concat().into()
}

/// The fields are a key, a payload without its checksum, and commands. A restored value is intact for the commands.
fn value(input: &[u8]) -> Option<()> {
    let [key, payload, lines] = fields(input)?;
    let restore = vec!["RESTORE".into(), Bytes::copy_from_slice(key), "0".into(), with_checksum(payload)];
    kvctl::fuzzing::replicated_writes(restore.clone(), NOW_MS);
    let database = Database::default();
    run_intact(&database, vec![restore])?;
    if let Some(dump) = database.bulk(&[b"DUMP", key]) {
        assert_eq!(Payload::write(&Payload::read(&dump).unwrap().value), Some(dump));
    }
    run_intact(&database, commands(lines));
    Some(())
}

fn value_seeds() -> Seeds {
    let database = Database::with_rows(&ROWS);
    let mut seeds = Vec::new();
    for key in b"sghlezx".chunks(1) {
        let dump = database.bulk(&[b"DUMP", key]).unwrap();
        let payload = &dump[..dump.len() - CHECKSUM_BYTES];
        seeds.extend(command_seeds::on_key(key).iter().map(|line| join(&[key, payload, line])));
    }
    // DUMP writes no compact encodings, so these come from real servers.
    seeds.extend(REDIS_FILES.into_iter().flat_map(payloads_in).map(|payload| join(&[b"k", &payload, b"TYPE k"])));
    seeds.retain(|seed| value(seed).is_some());
    seeds
}

/// Cuts the values out of an RDB file, in which a type, a key and a value follow each other.
fn payloads_in(file: &[u8]) -> Seeds {
    let version: u16 = str::from_utf8(&file[6..9]).unwrap().parse().unwrap();
    let mut reader = kv_dumps::redis::Reader::new(std::io::Cursor::new(file)).unwrap().at(NOW_MS);
    let cut = |name: Bytes| {
        let at = memchr::memmem::find(file, &[&[name.len() as u8], &name[..]].concat())?;
        let rest = &file[at + 1 + name.len()..];
        let mut candidates =
            (1..rest.len()).map(|end| [&file[at - 1..at], &rest[..end], &version.to_le_bytes()].concat());
        candidates.find(|payload| Payload::read(&[&payload[..], &[0; CHECKSUM_BYTES]].concat()).is_ok())
    };
    std::iter::from_fn(|| reader.next_key().unwrap()).filter_map(|key| cut(key.name)).collect()
}

/// The input is tried as a payload and as a library's source. A loaded library survives a dump and a restore.
fn library(input: &[u8]) -> Option<()> {
    let database = Database::default();
    if database.call(&[b"FUNCTION", b"RESTORE", &with_checksum(input)]) != Reply::OK {
        database.bulk(&[b"FUNCTION", b"LOAD", input])?;
    }
    for call in commands(b"FCALL f 1 k\nFCALL_RO f 0\nFUNCTION LIST WITHCODE") {
        database.run(call);
    }
    let dump = database.bulk(&[b"FUNCTION", b"DUMP"]).unwrap();
    assert_eq!(Payload::write_libraries(&Payload::read_libraries(&dump, u64::MAX).unwrap()), dump);
    Some(())
}

fn library_seeds() -> Seeds {
    let source = "#!lua name=l\nredis.register_function{function_name='f',callback=function(k) return k end,flags={'no-writes'}}";
    let payload = Payload::write_libraries(&[source.into()]);
    vec![source.into(), payload[..payload.len() - CHECKSUM_BYTES].into()]
}

/// The translation of a replicated command damages no value.
fn replicated(input: &[u8]) -> Option<()> {
    run_intact(&Database::with_rows(&ROWS), kvctl::fuzzing::replicated_writes(commands(input).remove(0), NOW_MS))
}

fn replicated_seeds() -> Seeds {
    texts(&[
        "SET s 1 IFEQ 1 EX 1",
        "MSETEX 1 s 1 PX 1",
        "EXPIRE s 1",
        "BITOP DIFF d s p",
        "HSETEX h EX 1 FIELDS 1 1 1",
        "HGETDEL h FIELDS 1 1",
        "XADD x IDMP 1 1 MAXLEN ~ 1 LIMIT 1 9 f 1",
        "XACKDEL x 1 DELREF IDS 1 1",
    ])
}
