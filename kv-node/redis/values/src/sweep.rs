//! Garbage collection for large Redis values: deletes the pages (tree rows) that no key's head row references.
//!
//! A command that deletes a large value only writes a garbage row for it. A value that expired or was overwritten by a
//! blind write is found through its owner row, which names the key that it belonged to.
//!
//! Invariants:
//! - A page that a head references is never deleted.
//! - A sweep may be interrupted at any point, and may run on two nodes at once.
//!
//! A client that copies rows one by one can bring a deleted value back under its old ID, in any row order. A garbage
//! row therefore applies only while no head uses its pages, and only to rows written before it. All these rows are in
//! one slot, so their versions are comparable.
//!
//! Such a client may also write the head long after the pages. Pages without a head are therefore freed at once only if
//! a head is known to have linked them after their last write. All others get a grace period.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::rc::Rc;

use bytes::Bytes;
use kv_proto::redis_rows::PagedHead;
use kv_proto::slot::Slot;
use kv_proto::timestamp::Timestamp;

use crate::errors::Result;
use crate::rows::{Batch, Edit, Position, Row, Rows, Sort, ValueId, below, head_key};
use crate::value::Value;
use crate::value::pages::RowSource;

/// The most rows deleted per batch, because other writes wait behind it.
pub const ROWS_AT_ONCE: usize = 512;

/// How long pages may exist before a head in their slot.
const GRACE_MS: u64 = 3600 * 1000;

/// The same for a head in another slot: a restore proceeds by slot, and stages pages under a provisional owner.
const RENAMED_GRACE_MS: u64 = 24 * GRACE_MS;

/// The most values in one [`LinkedValues`]. Any others get the grace period.
const LINKED_VALUES_MAX: usize = 1 << 16;

/// The most values in one [`OrphanSearch`]. With more, a scan costs little beside examining them.
const LISTED_VALUES_MAX: usize = 4096;

/// The values that are known to have had a head, from a search or from the command that wrote them.
#[derive(Clone, Debug, Default)]
pub struct LinkedValues {
    /// A head has linked the value's rows up to this version.
    versions: BTreeMap<ValueId, u64>,
    has_renamed: bool,
}

impl LinkedValues {
    /// Records that a head has linked the value's rows up to this version.
    pub fn insert(&mut self, id: ValueId, version: u64) {
        if self.versions.len() < LINKED_VALUES_MAX || self.versions.contains_key(&id) {
            let known = self.versions.entry(id).or_default();
            *known = version.max(*known);
        }
    }

    /// Adds those values of `other` whose pages are in these slots.
    pub fn merge(&mut self, other: &Self, slots: &RangeInclusive<Slot>) {
        let later = other.versions.range(ValueId { slot: *slots.start(), number: 0 }..);
        for (id, version) in later.take_while(|(id, _)| id.slot <= *slots.end()) {
            self.insert(*id, *version);
        }
    }

    /// Returns whether the search found a renamed value, which a change in another slot may turn into an orphan.
    #[must_use]
    pub fn has_renamed(&self) -> bool {
        self.has_renamed
    }
}

/// Returns the values whose owner row or pages a batch writes.
#[must_use]
pub fn written_values(batch: &Batch) -> BTreeSet<ValueId> {
    let keys = batch.edits.iter().filter(|edit| edit.value.is_some()).map(|edit| &edit.key);
    keys.filter(|key| Sort::Page.matches(key) || Sort::Owner.matches(key)).filter_map(|key| ValueId::of(key)).collect()
}

/// Applies a batch, if its conditions hold.
pub type Commit<'c> = &'c dyn Fn(Batch) -> Result<()>;

/// Deletes the pages that garbage rows refer to.
pub fn garbage(rows: &Rc<dyn Rows>, commit: Commit<'_>) -> Result<()> {
    each(rows, Sort::Garbage.prefix(), &mut |keys| keys.into_iter().try_for_each(|key| collect(rows, key, commit)))
}

/// Returns the keys of some garbage rows for [`collect`], and the position of the next unless the scan is complete.
pub fn garbage_keys(rows: &Rc<dyn Rows>, from: Option<&Position>) -> Result<(Vec<Bytes>, Option<Position>)> {
    rows.keys(&below(Sort::Garbage.prefix()), from, ROWS_AT_ONCE)
}

/// Deletes the pages that one garbage row names, and then that row.
pub fn collect(rows: &Rc<dyn Rows>, key: Bytes, commit: Commit<'_>) -> Result<()> {
    let Some((id, garbage)) = ValueId::of(&key).zip(rows.get(&key)?) else { return Ok(()) };
    // Empty for all pages of the value.
    let listed: Vec<u64> = garbage.value.as_chunks().0.iter().map(|page| u64::from_be_bytes(*page)).collect();
    let owner_key = id.key(Sort::Owner, None);
    let owner = rows.get(&owner_key)?;
    let mut finished = vec![(key, garbage.version)];
    if is_in_use(rows, id, owner.as_ref(), &listed)? {
        return commit(deletion(finished));
    }
    // A batch may be refused, so only a pass that finds nothing to delete proves that the garbage is gone.
    let pass = || delete_pages(rows, id, &listed, garbage.version, commit);
    let first = pass()?;
    let found = if first.has_old { pass()? } else { first };
    if found.has_old {
        return Ok(());
    }
    let owner = owner.filter(|_| listed.is_empty());
    // Newer pages come from a copy that is still staging them, or from a standby's first copy. The owner row lets
    // `search_orphans` find them later, and the garbage row keeps the copy from publishing a value whose older pages are gone.
    if found.has_newer && owner.is_some() {
        return Ok(());
    }
    let stale_owner = owner.filter(|owner| owner.version <= garbage.version);
    finished.extend(stale_owner.map(|owner| (owner_key, owner.version)));
    commit(deletion(finished))
}

/// Whether the head of the owner's key uses the listed pages, or this id if none are listed.
///
/// The head's own links suffice: the command that freed a deeper page also rewrote or freed the page above it.
fn is_in_use(rows: &Rc<dyn Rows>, id: ValueId, owner: Option<&Row>, listed: &[u64]) -> Result<bool> {
    let Some(owner) = owner else { return Ok(false) };
    let head = rows.get(&head_key(&owner.value))?.and_then(|head| PagedHead::parse(&head.value));
    let Some(head) = head.filter(|head| head.id == id) else { return Ok(false) };
    Ok(listed.is_empty() || head.links.iter().any(|link| listed.contains(&link.page)))
}

/// The pages that one pass found, compared with their garbage row.
#[derive(Default)]
struct FoundPages {
    has_old: bool,
    has_newer: bool,
}

/// Deletes the listed pages, or all if none are listed, unless they are newer than `version_max`.
fn delete_pages(
    rows: &Rc<dyn Rows>,
    id: ValueId,
    listed: &[u64],
    version_max: u64,
    commit: Commit<'_>,
) -> Result<FoundPages> {
    let mut found = FoundPages::default();
    let mut delete = |pages: Vec<Bytes>| -> Result<()> {
        let versions = rows.versions(&pages)?;
        let existing = pages.into_iter().zip(versions).filter_map(|(page, version)| Some((page, version?)));
        let (old, newer): (Vec<_>, Vec<_>) = existing.partition(|(_, version)| *version <= version_max);
        found.has_newer |= !newer.is_empty();
        if old.is_empty() {
            return Ok(());
        }
        found.has_old = true;
        commit(deletion(old))
    };
    if listed.is_empty() {
        each(rows, id.key(Sort::Page, None), &mut delete)?;
    }
    for pages in listed.chunks(ROWS_AT_ONCE) {
        delete(pages.iter().map(|page| id.key(Sort::Page, Some(*page))).collect())?;
    }
    Ok(found)
}

/// A batch that deletes rows if all of them still have these versions.
fn deletion(rows: Vec<(Bytes, u64)>) -> Batch {
    let edits = rows.iter().map(|(key, _)| Edit::delete(key.clone())).collect();
    Batch {
        conditions: rows.into_iter().map(|(key, version)| (key, Some(version))).collect(),
        edits,
        ..Batch::default()
    }
}

/// The result of a search for orphans.
#[derive(Debug)]
pub struct OrphanSearch {
    /// The `earlier` of the next search.
    pub linked: LinkedValues,
    /// All values that have an owner row, unless there are too many.
    pub values: Option<Vec<ValueId>>,
}

/// Writes a garbage row for each value that its key no longer references. It needs no scan if it gets the `values` of a
/// search since which no owner row was written.
pub fn search_orphans(
    rows: &Rc<dyn Rows>,
    now: u64,
    earlier: &LinkedValues,
    values: Option<Vec<ValueId>>,
    commit: Commit<'_>,
) -> Result<OrphanSearch> {
    let mut linked = LinkedValues::default();
    let mut listed = Some(Vec::<ValueId>::new());
    let mut visit = |id: ValueId| -> Result<()> {
        listed.take_if(|listed| listed.len() >= LISTED_VALUES_MAX);
        if let Some(listed) = &mut listed {
            listed.push(id);
        }
        if let Some(found) = examine(rows, id, now, earlier.versions.get(&id).copied(), commit)?
            && let Some(version) = found.linked_version
        {
            linked.insert(id, version);
            linked.has_renamed |= found.is_renamed;
        }
        Ok(())
    };
    match values {
        Some(values) => values.into_iter().try_for_each(visit)?,
        None => each(rows, Sort::Owner.prefix(), &mut |keys| {
            keys.iter().filter_map(|key| ValueId::of(key)).try_for_each(&mut visit)
        })?,
    }
    Ok(OrphanSearch { linked, values: listed })
}

/// The head of a value that is still live.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LiveHead {
    /// The version of the head row.
    pub version: u64,
    /// Its expiry, as Unix time in milliseconds.
    pub expires: Option<u64>,
}

/// Frees a value that was due to expire, without a search. A head must have linked its rows up to `linked_version`.
/// Returns the head if the value is still live.
pub fn free_expired(
    rows: &Rc<dyn Rows>,
    id: ValueId,
    linked_version: u64,
    commit: Commit<'_>,
) -> Result<Option<LiveHead>> {
    // At time 0 no grace period has ended, so rows that were written later are left to the search.
    let Some(found) = examine(rows, id, 0, Some(linked_version), commit)? else { return Ok(None) };
    if found.head.is_none() {
        collect(rows, id.key(Sort::Garbage, None), commit)?;
    }
    Ok(found.head)
}

/// A value that has an owner row.
struct Examined {
    head: Option<LiveHead>,
    /// A head has linked the value's rows up to this version.
    linked_version: Option<u64>,
    is_renamed: bool,
}

/// Writes a garbage row for a value if its key no longer references it, and no head can be on its way.
fn examine(
    rows: &Rc<dyn Rows>,
    id: ValueId,
    now: u64,
    linked_version: Option<u64>,
    commit: Commit<'_>,
) -> Result<Option<Examined>> {
    let owner_key = id.key(Sort::Owner, None);
    let Some(owner) = rows.get(&owner_key)? else { return Ok(None) };
    let head_key = head_key(&owner.value);
    let row = rows.get(&head_key)?;
    let stored = row.as_ref().map(|row| LiveHead { version: row.version, expires: row.expires });
    let head = match row.map(|row| Value::decode(row.value, &RowSource::new(Rc::clone(rows)))) {
        Some(Ok(Value::Collection(held))) => stored.filter(|_| held.id() == id),
        // Keep the pages of an undecodable head, which a newer version may have written.
        Some(Err(_)) => return Ok(None),
        Some(Ok(Value::String(_))) | None => None,
    };
    let is_renamed = Slot::of(&owner.value) != id.slot;
    let linked_version = linked_version.max(head.map(|head| head.version));
    let found = Some(Examined { head, linked_version, is_renamed });
    let awaits_head =
        |version: u64, grace_ms: u64| linked_version < Some(version) && Timestamp(version).millis() + grace_ms > now;
    if head.is_some() || awaits_head(owner.version, if is_renamed { RENAMED_GRACE_MS } else { GRACE_MS }) {
        return Ok(found);
    }
    let newest = newest_page(rows, id)?;
    let garbage_key = id.key(Sort::Garbage, None);
    // Rewriting a garbage row that covers all rows would fail the last batch of a sweep that is collecting it.
    let is_covered = rows.get(&garbage_key)?.is_some_and(|garbage| garbage.version >= newest.max(owner.version));
    if !is_covered && !awaits_head(newest, GRACE_MS) {
        let conditions = vec![(owner_key, Some(owner.version)), (head_key, stored.map(|head| head.version))];
        commit(Batch { conditions, edits: vec![Edit::put(garbage_key, "")], ..Batch::default() })?;
    }
    Ok(found)
}

/// Returns the version of the value's page that was written last.
fn newest_page(rows: &Rc<dyn Rows>, id: ValueId) -> Result<u64> {
    let mut newest = 0;
    each(rows, id.key(Sort::Page, None), &mut |pages| {
        newest = rows.versions(&pages)?.into_iter().flatten().fold(newest, u64::max);
        Ok(())
    })?;
    Ok(newest)
}

fn each(rows: &Rc<dyn Rows>, prefix: Bytes, take: &mut dyn FnMut(Vec<Bytes>) -> Result<()>) -> Result<()> {
    let among = below(prefix);
    let mut from = None;
    loop {
        let (keys, next) = rows.keys(&among, from.as_ref(), ROWS_AT_ONCE)?;
        if !keys.is_empty() {
            take(keys)?;
        }
        from = next;
        if from.is_none() {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
