//! Decides which keys of a command count for `keyspace_hits` and `keyspace_misses`. As in Redis, these are the keys
//! that it opens for reading: the keys of reads, and the sources of some writes.
//!
//! Not here: the counters (`db::lookups`); the keys of SORT's patterns (`sort`).

use std::ops::Range;

use bytes::Bytes;

use crate::db::Db;
use crate::spec::{Effect, Spec};

// Positions among a command's keys.
const NONE: Range<usize> = 0..0;
const FIRST: Range<usize> = 0..1;
const ALL: Range<usize> = 0..usize::MAX;
const AFTER_DESTINATION: Range<usize> = 1..usize::MAX;

/// Counts the lookups of a command that has just run.
pub(super) fn count(db: &mut Db, spec: &Spec, words: &[Bytes]) {
    let counted = match spec.effect {
        Effect::Reads if matches!(spec.name, "watch" | "memory|usage") => NONE,
        Effect::Reads | Effect::BlocksToRead => ALL,
        Effect::Writes | Effect::BlocksToWrite => sources(spec.name, words),
        Effect::None | Effect::Scans | Effect::Script => NONE,
    };
    if !counted.is_empty() {
        spec.keys.iter(words).take(counted.end).skip(counted.start).for_each(|key| db.count_lookup(key));
    }
}

/// Returns the positions of the keys that a write command opens for reading.
fn sources(name: &str, words: &[Bytes]) -> Range<usize> {
    let has_option = |from: usize, options: &[&str]| {
        words.iter().skip(from).any(|word| options.iter().any(|option| word.eq_ignore_ascii_case(option.as_bytes())))
    };
    match name {
        "set" if has_option(3, &["get", "ifeq", "ifne", "ifdeq", "ifdne"]) => FIRST,
        "delex" if words.len() > 2 => FIRST,
        "bitfield" if !has_option(2, &["set", "incrby"]) => FIRST,
        "getset" | "getdel" | "getex" | "copy" | "sort" | "georadius" | "georadiusbymember" => FIRST,
        "xack" | "xackdel" | "xclaim" | "xautoclaim" => FIRST,
        "pfmerge" | "xreadgroup" => ALL,
        "bitop" | "geosearchstore" | "sdiffstore" | "sinterstore" | "sunionstore" => AFTER_DESTINATION,
        "zdiffstore" | "zinterstore" | "zrangestore" | "zunionstore" => AFTER_DESTINATION,
        _ => NONE,
    }
}

#[cfg(test)]
mod tests {
    use crate::db::{Context, Lookups};
    use crate::memory::{Memory, job};
    use crate::round::{JobBatch, JobResponse, job_batch_name};

    #[test]
    fn reads_count_their_keys_as_they_found_them() {
        for (lines, hits, misses) in [
            (&["MGET s none s l"][..], 3, 1),
            (&["GET l"], 1, 0),
            (&["SET s 2 NX", "INCR s", "LPOP l", "DEL s none"], 0, 0),
            (&["GETDEL s", "GET s", "SET s 1 GET", "GET s"], 2, 2),
            (&["GET s", "GETRANGE s x 1"], 1, 0),
            (&["BITOP OR none s none"], 1, 1),
            (&["SORT l BY none* GET s* STORE s"], 1, 2),
            (&["EVAL redis.call('GET','s');redis.call('TTL','none') 1 l"], 1, 1),
        ] {
            let memory = Memory::default();
            memory.execute(job(&["SET s 1", "RPUSH l 1"]), &Context::default());
            assert_eq!(memory.execute(job(lines), &Context::default()).lookups, Lookups { hits, misses }, "{lines:?}");
        }
    }

    #[test]
    fn lookups_are_sent_but_not_stored() {
        let memory = Memory::default();
        let name = Some(job_batch_name(kv_proto::slot::Slot::of(b"s"), &[b"id"]));
        let batches = [JobBatch { jobs: vec![job(&["GETSET s 1"])], name, ..JobBatch::default() }];
        let answer = || memory.round(&batches, &Context::default()).remove(0).remove(0);
        let sent = JobResponse::from_pb(JobResponse::to_pb(answer())).unwrap();
        assert_eq!(sent.lookups, Lookups { hits: 0, misses: 1 });
        assert_eq!(answer(), Some(JobResponse { lookups: Lookups::default(), ..sent }));
    }
}
