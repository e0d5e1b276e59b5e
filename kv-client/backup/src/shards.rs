//! Derives the shards of a keyspace's copy: for a restore from the files of its full backup, and for a standby from
//! the routes of the original range keyspace.
//!
//! A backup stores no split keys, but it writes one sequence of files for each shard. A range keyspace is therefore split
//! between the last key of one sequence and the first key of the next, so that keys share a shard as they did before.
//! This needs nothing that an old backup lacks or an encrypted one would have to reveal.
//!
//! Not here: naming the files (`copy`); creating the keyspace (`restore`).

use bytes::Bytes;
use kv_client::latest::admin::CreateKeyspaceRequest;
use kv_proto::keys::{Layout, decode};
use kv_proto::limits::KEY_BYTES_MAX;
use kv_proto::slot::Slots;

use crate::manifest::{KeyspaceBackup, PartListing};
use crate::part::KeySpan;

/// The destination may be much smaller than the source, and must create all replicas within the restore's timeout even on
/// slow disks. A larger keyspace splits further as it is filled.
const SHARDS_MAX: u16 = 128;

/// The catalog stores all shards of a new keyspace in one transaction, and each split key twice.
const SPLIT_KEYS_BYTES_MAX: usize = 256 << 10;

/// The first and the last key of a shard.
type Bounds<'k> = (&'k [u8], &'k [u8]);

/// Adds the shards of a full backup to the request that creates its keyspace. `span` returns a file's first and last key.
pub(crate) fn with_shards<'s>(
    request: CreateKeyspaceRequest,
    full: &KeyspaceBackup,
    span: impl Fn(&PartListing) -> Option<&'s KeySpan>,
) -> CreateKeyspaceRequest {
    let sequences = full.parts.chunk_by(|one, next| sequence(one) == sequence(next));
    let bounds = sequences.map(|files| {
        Some((files.iter().find_map(&span)?.first.as_slice(), files.iter().rev().find_map(&span)?.last.as_slice()))
    });
    let bounds: Vec<Option<Bounds<'_>>> = bounds.collect();
    if full.settings.is_range {
        let neighbours = bounds.iter().flatten().zip(bounds.iter().flatten().skip(1));
        let keys = neighbours.filter_map(|((_, last), (first, _))| separator(last, first));
        with_split_keys(request, keys.collect(), SHARDS_MAX.into())
    } else {
        with_count(request, equal_shards(&bounds).map_or(0, usize::from))
    }
}

/// Adds the split keys of an existing range keyspace to the request that creates its copy, for at most `shards_max`
/// shards. `starts` has the encoded first key of each shard, in order.
pub(crate) fn with_shards_at(
    request: CreateKeyspaceRequest,
    starts: &[Bytes],
    shards_max: usize,
) -> CreateKeyspaceRequest {
    let keys = starts.iter().filter_map(|start| decode(Layout::Range, start));
    let keys = keys.filter(|key| (1..=KEY_BYTES_MAX).contains(&key.len()));
    with_split_keys(request, keys.collect(), shards_max.clamp(1, SHARDS_MAX.into()))
}

fn with_split_keys(request: CreateKeyspaceRequest, keys: Vec<Bytes>, shards_max: usize) -> CreateKeyspaceRequest {
    let split_keys = within_limits(keys, shards_max);
    let shards = split_keys.len() + 1;
    CreateKeyspaceRequest { split_keys, ..with_count(request, shards) }
}

/// With fewer than two shards, the keyspace gets the new cluster's default.
fn with_count(request: CreateKeyspaceRequest, shards: usize) -> CreateKeyspaceRequest {
    let shards = u32::try_from(shards).ok().filter(|shards| *shards > 1).unwrap_or(0);
    CreateKeyspaceRequest { shards, ..request }
}

/// Returns the number of a hash keyspace's shards, if as many equal shards would hold the same keys. Otherwise a file would
/// straddle each boundary, and the restore could fill only one shard at a time.
fn equal_shards(bounds: &[Option<Bounds<'_>>]) -> Option<u16> {
    let shards = u16::try_from(bounds.len()).ok().filter(|shards| *shards <= SHARDS_MAX)?;
    let fits = |(shard, bounds): (u16, &Option<Bounds<'_>>)| {
        let slots = Slots::part(shard, shards);
        bounds.is_none_or(|(first, last)| slots.is_some_and(|slots| slots.hold(first) && slots.hold(last)))
    };
    (0..shards).zip(bounds).all(fits).then_some(shards)
}

/// Returns a file's name without its number in the sequence.
fn sequence(part: &PartListing) -> Option<&str> {
    part.file.rsplit_once('-').map(|(sequence, _)| sequence)
}

/// Returns the shortest prefix of `first` that sorts after `last`.
fn separator(last: &[u8], first: &[u8]) -> Option<Bytes> {
    let common = last.iter().zip(first).take_while(|(one, other)| one == other).count();
    first.get(..=common).filter(|key| *key > last && key.len() <= KEY_BYTES_MAX).map(Bytes::copy_from_slice)
}

/// Drops every other key until the rest are within the limits.
fn within_limits(mut keys: Vec<Bytes>, shards_max: usize) -> Vec<Bytes> {
    while keys.len() >= shards_max || keys.iter().map(Bytes::len).sum::<usize>() > SPLIT_KEYS_BYTES_MAX {
        keys = keys.into_iter().skip(1).step_by(2).collect();
    }
    keys
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use kv_proto::ids::KeyspaceId;
    use kv_proto::keys::encode;

    use super::*;

    /// Each shard is a list of files, and each file is `FIRST LAST` or empty.
    fn request(is_range: bool, shards: &[&[&str]]) -> (u32, Vec<Bytes>) {
        let mut full = KeyspaceBackup::default();
        full.settings.is_range = is_range;
        let mut spans = BTreeMap::new();
        for (shard, files) in shards.iter().enumerate() {
            for (number, keys) in files.iter().enumerate() {
                let file = format!("parts/2/{shard:05}-{number:06}");
                if let Some((first, last)) = keys.split_once(' ') {
                    spans.insert(file.clone(), KeySpan { first: first.into(), last: last.into() });
                }
                full.parts.push(PartListing { file, entries: 0, checksum: 0 });
            }
        }
        let request = with_shards(CreateKeyspaceRequest::default(), &full, |part| spans.get(&part.file));
        (request.shards, request.split_keys)
    }

    #[test]
    fn a_range_keyspace_is_split_between_the_shards_that_had_keys() {
        let shards: [&[&str]; 5] = [&[""], &["apple fig", "grape lemon", ""], &["mango user"], &[""], &["user:17 z"]];
        assert_eq!(request(true, &shards), (3, vec!["m".into(), "user:".into()]));
        assert_eq!(request(true, &[&["a b", "c d"]]), (0, Vec::new()));
        assert_eq!(request(true, &[]), (0, Vec::new()));
    }

    #[test]
    fn the_copy_of_an_existing_keyspace_gets_its_shards_up_to_the_limit() {
        let copy = |starts: &[&str], shards_max| {
            let starts: Vec<_> =
                starts.iter().map(|key| encode(KeyspaceId(2), Layout::Range, key.as_bytes())).collect();
            let request = with_shards_at(CreateKeyspaceRequest::default(), &starts, shards_max);
            (request.shards, request.split_keys)
        };
        let starts = ["", "g", "m", "t"];
        assert_eq!(copy(&starts, 4), (4, vec!["g".into(), "m".into(), "t".into()]));
        assert_eq!(copy(&starts, 3), (2, vec!["m".into()]));
        assert_eq!(copy(&[""], 4), (0, Vec::new()));
    }

    #[test]
    fn a_hash_keyspace_keeps_its_number_of_shards_if_they_were_equal() {
        // The slots of b, c, d and a are 3300, 7365, 11298 and 15495.
        assert_eq!(request(false, &[&["b b"], &[""], &["d d", "a a"]]), (3, Vec::new()));
        assert_eq!(request(false, &[&["b b"], &["c d"], &["a a"]]), (0, Vec::new()));
        assert_eq!(request(false, &[&["b c", "d a"]]), (0, Vec::new()));
        assert_eq!(request(false, &vec![[""].as_slice(); 128]).0, 128);
        assert_eq!(request(false, &vec![[""].as_slice(); 129]).0, 0);
    }

    #[test]
    fn too_many_or_too_long_split_keys_are_thinned_evenly() {
        let keys = |count: usize, width: usize| (0..count).map(|key| Bytes::from(format!("{key:0width$}"))).collect();
        assert_eq!(within_limits(keys(127, 4), 128).len(), 127);
        assert_eq!(within_limits(keys(128, 4), 128)[..2], ["0001", "0003"]);
        assert_eq!(within_limits(keys(1000, KEY_BYTES_MAX), 128).len(), 62);
    }
}
