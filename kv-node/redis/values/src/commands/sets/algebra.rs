//! Membership, union, intersection and difference of Redis sets. A missing key is an empty set.
//!
//! Invariants: the type of every key is checked, regardless of the result. Passing the same key twice causes no extra
//! work.

use std::collections::HashSet;

use bytes::Bytes;

use crate::db::Db;
use crate::errors::Result;
use crate::value::Kind;

/// An intersection reads its smallest set in chunks of this size, so that LIMIT can stop it early.
const CHUNK: u64 = 128;

type Seen<T> = HashSet<T, foldhash::fast::RandomState>;

pub(super) fn length(db: &mut Db, key: &Bytes) -> Result<u64> {
    Ok(db.collection(key, Kind::Set)?.map_or(0, |set| set.main.len()))
}

pub(super) fn has(db: &mut Db, key: &Bytes, member: &Bytes) -> Result<bool> {
    db.collection(key, Kind::Set)?.map_or(Ok(false), |set| Ok(set.table().get(member)?.is_some()))
}

pub(super) fn members(db: &mut Db, key: &Bytes) -> Result<Vec<Bytes>> {
    let entries = db.collection(key, Kind::Set)?.map_or(Ok(Vec::new()), |set| set.table().all())?;
    Ok(entries.into_iter().map(|(member, _)| member).collect())
}

/// Deduplicates the keys, and returns each with the size of its set.
fn distinct<'k>(db: &mut Db, keys: &'k [Bytes]) -> Result<Vec<(u64, &'k Bytes)>> {
    let mut seen = Seen::default();
    keys.iter().filter(|key| seen.insert(*key)).map(|key| Ok((length(db, key)?, key))).collect()
}

pub(super) fn union(db: &mut Db, keys: &[Bytes]) -> Result<Vec<Bytes>> {
    let mut seen = Seen::default();
    let mut found = Vec::new();
    for (_, key) in distinct(db, keys)? {
        found.extend(members(db, key)?.into_iter().filter(|member| seen.insert(member.clone())));
    }
    Ok(found)
}

pub(super) fn intersection(db: &mut Db, keys: &[Bytes]) -> Result<Vec<Bytes>> {
    shared(db, keys, usize::MAX)
}

/// Returns up to `most` members of the intersection.
pub(super) fn shared(db: &mut Db, keys: &[Bytes], most: usize) -> Result<Vec<Bytes>> {
    let mut sets = distinct(db, keys)?;
    let mut cursor = 0;
    let mut found = Vec::new();
    sets.sort_by_key(|(length, _)| *length);
    let Some(((_, smallest), others)) = sets.split_first() else { return Ok(found) };
    while let Some(set) = db.collection(smallest, Kind::Set)? {
        let (next, entries) = set.table().scan(cursor, CHUNK)?;
        for (member, _) in entries {
            if is_in_all(db, others, &member)? {
                found.push(member);
            }
        }
        if next == 0 || found.len() >= most {
            break;
        }
        cursor = next;
    }
    found.truncate(most);
    Ok(found)
}

fn is_in_all(db: &mut Db, sets: &[(u64, &Bytes)], member: &Bytes) -> Result<bool> {
    for (_, key) in sets {
        if !has(db, key, member)? {
            return Ok(false);
        }
    }
    Ok(true)
}

pub(super) fn difference(db: &mut Db, keys: &[Bytes]) -> Result<Vec<Bytes>> {
    let Some((first, others)) = keys.split_first() else { return Ok(Vec::new()) };
    let others = distinct(db, others)?;
    let mut found = members(db, first)?;
    let mut unwanted = Seen::default();
    // Iterate over the smaller of the two sets.
    for (length, key) in others {
        if length <= found.len() as u64 {
            unwanted.extend(members(db, key)?);
            continue;
        }
        for member in &found {
            if has(db, key, member)? {
                unwanted.insert(member.clone());
            }
        }
    }
    found.retain(|member| !unwanted.contains(member));
    Ok(found)
}
