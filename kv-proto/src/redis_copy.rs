//! Turns the rows of a backup or export file into writes that replace each Redis value atomically. Does no I/O.
//!
//! A large Redis collection is stored as a head row, pages, and an owner row that names its key (see `redis_rows`). The
//! pages are first staged under a new id, which no head refers to. Once all have arrived, one conditional batch
//! publishes the head. The copy therefore shares no row with a live or renamed value, or with one that the garbage
//! collector (the sweep) is deleting.
//!
//! Invariants: rows may arrive in any order; no head is published without its owner row and all its pages; no page is
//! written before an owner row by which the sweep can find it.
//!
//! Not here: sending the writes (kv-backup); the tests, which need the commands (kv-values, `sweep/model`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::redis_rows::{Coverage, PagedHead, Sort, ValueId, head_key, is_internal, page_number, user_key};
use crate::slot::Slot;

/// Unused pages that a publication marks as garbage. Any others are deleted with their value.
const UNUSED_PAGES_MAX: usize = 1 << 16;

/// A row of the source, or one to write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The row's key.
    pub key: Bytes,
    /// The row's value.
    pub value: Bytes,
    /// In milliseconds since 1970.
    pub expires_ms: Option<u64>,
}

impl Row {
    fn new(key: Bytes, value: impl Into<Bytes>) -> Self {
        Self { key, value: value.into(), expires_ms: None }
    }
}

/// Whether a row of a Redis database must go through an [`Assembler`]. Every other row can be written as it is.
#[must_use]
pub fn needs_assembly(key: &Bytes, value: &[u8]) -> bool {
    is_internal(key) || (PagedHead::parse(value).is_some() && user_key(key).is_some())
}

/// The key of a row once its Redis key has a prefix. Internal rows and scripts keep their key.
#[must_use]
pub fn prefixed_row(prefix: &[u8], row: &Bytes) -> Bytes {
    if prefix.is_empty() || is_internal(row) || Sort::Script.matches(row) {
        return row.clone();
    }
    head_key(&prefixed(prefix, user_key(row).as_ref().unwrap_or(row)))
}

fn prefixed(prefix: &[u8], key: &[u8]) -> Bytes {
    [prefix, key].concat().into()
}

/// The row that has the sweep delete all pages of a value.
#[must_use]
pub fn garbage_row(id: ValueId) -> Row {
    Row::new(id.key(Sort::Garbage, None), Bytes::new())
}

/// The writes that result from a group of source rows.
#[derive(Debug, Default)]
pub struct Writes {
    /// Owner rows and pages. They are written first, and in this order within each slot.
    pub staged: Vec<Row>,
    /// The values that are complete once `staged` and all earlier writes are applied.
    pub complete: Vec<Publication>,
}

/// One atomic batch that makes a staged value visible.
#[derive(Debug)]
pub struct Publication {
    /// The Redis key.
    pub key: Bytes,
    /// Names the staged pages.
    pub id: ValueId,
    /// The position of the head in the source.
    pub position: u64,
    /// Row keys, and whether each must exist. The conditions fail if the sweep has reclaimed the staged pages.
    pub conditions: [(Bytes, bool); 2],
    /// The rows to write.
    pub rows: Vec<Row>,
}

/// A key that was not written because the source lacks some of its rows.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Incomplete {
    /// The position of the head in the source.
    pub position: u64,
    /// The Redis key.
    pub key: Bytes,
}

/// The values that are still unpublished at the end of the source.
#[derive(Debug, Default)]
pub struct Remainder {
    /// In the order of the source.
    pub incomplete: Vec<Incomplete>,
    /// Garbage rows for the staged pages that were not published.
    pub garbage: Vec<Row>,
}

#[derive(Debug)]
struct Head {
    key: Bytes,
    parsed: PagedHead,
    expires_ms: Option<u64>,
    position: u64,
}

/// A value of which some rows have arrived.
#[derive(Debug, Default)]
struct Pending {
    first_position: u64,
    /// The key that the source's owner row names.
    owner: Option<Bytes>,
    /// The head of that key.
    head: Option<Head>,
    /// Heads with this id that the owner row has not confirmed.
    candidates: Vec<Head>,
    coverage: Coverage,
    /// The new id, once a row was written under it.
    staged: Option<ValueId>,
}

/// Collects the rows of paged values and plans their writes. It holds heads and page numbers, but no pages.
#[derive(Debug)]
pub struct Assembler {
    prefix: Bytes,
    next_number: u64,
    /// By the id in the source.
    pending: BTreeMap<ValueId, Pending>,
    by_position: BTreeSet<(u64, ValueId)>,
    incomplete: Vec<Incomplete>,
}

impl Assembler {
    /// New ids count up from `random`. `prefix` is put before each Redis key.
    #[must_use]
    pub fn new(random: u64, prefix: Bytes) -> Self {
        Self {
            prefix,
            next_number: random,
            pending: BTreeMap::new(),
            by_position: BTreeSet::new(),
            incomplete: Vec::new(),
        }
    }

    /// Takes a row for which [`needs_assembly`] holds. Garbage rows and remembered replies are dropped.
    pub fn add(&mut self, position: u64, row: Row, writes: &mut Writes) {
        if let Some(key) = user_key(&row.key) {
            let Some(parsed) = PagedHead::parse(&row.value) else { return };
            return self.add_head(Head { key, parsed, expires_ms: row.expires_ms, position }, writes);
        }
        let page = page_number(&row.key).filter(|_| Sort::Page.matches(&row.key));
        let Some(id) = ValueId::of(&row.key).filter(|_| page.is_some() || Sort::Owner.matches(&row.key)) else {
            return;
        };
        let mut value = self.take(id, position);
        match page {
            None => value.owner = Some(row.value),
            Some(page) if value.coverage.add(page, &row.value) => {
                let staged = self.stage(id, &mut value, writes);
                writes.staged.push(Row::new(staged.key(Sort::Page, Some(page)), row.value));
            }
            Some(_) => {}
        }
        self.advance(id, value, writes);
    }

    /// The position of the first row that belongs to no published value. An interrupted copy must resume there or
    /// earlier.
    #[must_use]
    pub fn first_open_position(&self) -> Option<u64> {
        self.by_position.first().map(|(position, _)| *position)
    }

    /// Ends the source. Pages without a head are normal: the source's sweep had not deleted them yet.
    pub fn finish(&mut self) -> Remainder {
        let mut garbage = Vec::new();
        self.by_position.clear();
        for value in std::mem::take(&mut self.pending).into_values() {
            garbage.extend(value.staged.map(garbage_row));
            self.give_up(value.head.into_iter().chain(value.candidates));
        }
        self.incomplete.sort();
        Remainder { incomplete: std::mem::take(&mut self.incomplete), garbage }
    }

    fn add_head(&mut self, head: Head, writes: &mut Writes) {
        let id = head.parsed.id;
        if head.parsed.links.is_empty() {
            // The value has shrunk into its head, so it needs no other row of the source.
            let mut value = Pending { owner: Some(head.key.clone()), ..Pending::default() };
            let staged = self.stage(id, &mut value, writes);
            return writes.complete.push(self.publication(staged, head, &[]));
        }
        let mut value = self.take(id, head.position);
        value.candidates.push(head);
        self.advance(id, value, writes);
    }

    fn take(&mut self, id: ValueId, position: u64) -> Pending {
        self.pending.remove(&id).unwrap_or_else(|| {
            self.by_position.insert((position, id));
            Pending { first_position: position, ..Pending::default() }
        })
    }

    /// Publishes the value if it is complete, and otherwise keeps it pending.
    fn advance(&mut self, id: ValueId, mut value: Pending, writes: &mut Writes) {
        let owned = value.candidates.iter().rposition(|head| value.owner.as_ref() == Some(&head.key));
        if let Some(index) = owned.filter(|_| value.head.is_none()) {
            let head = value.candidates.remove(index);
            value.coverage.require(&head.parsed.links);
            value.head = Some(head);
        }
        let is_complete = value.coverage.is_complete();
        let Some(head) = value.head.take_if(|_| is_complete) else {
            self.pending.insert(id, value);
            return;
        };
        self.by_position.remove(&(value.first_position, id));
        let staged = self.stage(id, &mut value, writes);
        writes.complete.push(self.publication(staged, head, &value.coverage.unlinked()));
        self.give_up(value.candidates.into_iter());
    }

    /// The new id of a value. The first call writes a provisional owner row.
    fn stage(&mut self, source: ValueId, value: &mut Pending, writes: &mut Writes) -> ValueId {
        if let Some(staged) = value.staged {
            return staged;
        }
        let key = value.owner.as_ref().or(value.candidates.first().map(|head| &head.key));
        let slot = key.map_or(source.slot, |key| Slot::of(&prefixed(&self.prefix, key)));
        let staged = ValueId { slot, number: self.next_number };
        self.next_number = self.next_number.wrapping_add(1);
        // The sweep waits a day, not an hour, for the head of a key in another slot.
        let provisional_owner = if slot == Slot::of(b"") { "0" } else { "" };
        writes.staged.push(Row::new(staged.key(Sort::Owner, None), provisional_owner));
        *value.staged.insert(staged)
    }

    fn publication(&self, id: ValueId, head: Head, unused: &[u64]) -> Publication {
        let key = prefixed(&self.prefix, &head.key);
        let owner = id.key(Sort::Owner, None);
        let mut rows = vec![
            Row { key: head_key(&key), value: head.parsed.with_id(id), expires_ms: head.expires_ms },
            Row::new(owner.clone(), key.clone()),
        ];
        if let Some(first) = unused.first() {
            let list: Vec<u8> = unused.iter().take(UNUSED_PAGES_MAX).flat_map(|page| page.to_be_bytes()).collect();
            rows.push(Row::new(id.key(Sort::Garbage, Some(*first)), list));
        }
        let conditions = [(owner, true), (id.key(Sort::Garbage, None), false)];
        Publication { key, id, position: head.position, conditions, rows }
    }

    fn give_up(&mut self, heads: impl Iterator<Item = Head>) {
        for head in heads {
            self.incomplete.push(Incomplete { position: head.position, key: prefixed(&self.prefix, &head.key) });
        }
    }
}
