//! Derives the shards of a restored keyspace from the files of its full backup.
//!
//! A backup stores no split keys, but it writes one sequence of files for each shard. A range keyspace is therefore split
//! between the last key of one sequence and the first key of the next, so that keys share a shard as they did before.
//! This needs nothing that an old backup lacks or an encrypted one would have to reveal.
//!
//! Not here: naming the files (`copy`); creating the keyspace (`restore`).

use bytes::Bytes;
use kv_client::latest::admin::CreateKeyspaceRequest;
use kv_proto::limits::{KEY_BYTES_MAX, KEYSPACE_SHARDS_MAX};

use crate::manifest::{KeyspaceBackup, PartListing};
use crate::part::KeySpan;

/// The catalog stores all shards of a new keyspace in one transaction, and each split key twice.
const SPLIT_KEYS_BYTES_MAX: usize = 256 << 10;

/// Adds the shards of a full backup to the request that creates its keyspace. `span` returns a file's first and last key.
pub(crate) fn with_shards<'s>(
    request: CreateKeyspaceRequest,
    full: &KeyspaceBackup,
    span: impl Fn(&PartListing) -> Option<&'s KeySpan>,
) -> CreateKeyspaceRequest {
    let sequences = full.parts.chunk_by(|one, next| sequence(one) == sequence(next));
    let (shards, split_keys) = if full.settings.is_range {
        let bounds = sequences.filter_map(|files| {
            Some((&files.iter().find_map(&span)?.first, &files.iter().rev().find_map(&span)?.last))
        });
        let bounds: Vec<_> = bounds.collect();
        let neighbours = bounds.iter().zip(bounds.iter().skip(1));
        let keys = within_limits(neighbours.filter_map(|((_, last), (first, _))| separator(last, first)).collect());
        (keys.len() + 1, keys)
    } else {
        (sequences.count(), Vec::new())
    };
    // A keyspace that was never split gets the new cluster's default.
    let shards = if shards > 1 { u32::try_from(shards).unwrap_or(u32::MAX).min(KEYSPACE_SHARDS_MAX) } else { 0 };
    CreateKeyspaceRequest { shards, split_keys, ..request }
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

/// Drops every other key until a cluster accepts the rest.
fn within_limits(mut keys: Vec<Bytes>) -> Vec<Bytes> {
    while keys.len() >= KEYSPACE_SHARDS_MAX as usize
        || keys.iter().map(Bytes::len).sum::<usize>() > SPLIT_KEYS_BYTES_MAX
    {
        keys = keys.into_iter().skip(1).step_by(2).collect();
    }
    keys
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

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
    fn a_hash_keyspace_keeps_its_number_of_shards() {
        assert_eq!(request(false, &[&["z a", "k c"], &[""], &["b a"]]), (3, Vec::new()));
        assert_eq!(request(false, &[&["z a", "k c"]]), (0, Vec::new()));
        assert_eq!(request(false, &vec![[""].as_slice(); 2000]).0, KEYSPACE_SHARDS_MAX);
    }

    #[test]
    fn too_many_or_too_long_split_keys_are_thinned_evenly() {
        let keys = |count: usize, width: usize| (0..count).map(|key| Bytes::from(format!("{key:0width$}"))).collect();
        assert_eq!(within_limits(keys(1023, 4)).len(), 1023);
        assert_eq!(within_limits(keys(1024, 4))[..2], ["0001", "0003"]);
        assert_eq!(within_limits(keys(1000, KEY_BYTES_MAX)).len(), 62);
    }
}
