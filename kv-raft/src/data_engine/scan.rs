//! Paginated range scans of a replica's applied state, either the latest state or the state at a timestamp.
//!
//! One pass serves a page even if it covers many subranges. The scan seeks past unwanted keys, so empty subranges cost
//! nothing.
//!
//! Invariants: those of point reads (`read`); each page shows one consistent state.
//!
//! Not here: choosing which keys a request needs (kv-node, `scan`).

use std::ops::ControlFlow;

use bytes::Bytes;
use kv_proto::ids::ExtentId;
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;
use rocksdb::{DBRawIterator, ReadOptions, Snapshot};

use super::error::DataError;
use super::keys;
use super::options::Table;
use super::read::ReadView;
use super::rows::{VersionHeader, damaged, read_version};
use super::store::Store;
use crate::command::Versioned;

/// The parameters of a scan.
#[derive(Clone, Debug)]
pub struct ScanSpec {
    /// The encoded key range. It is clipped to the replica's range.
    pub range: KeyRange,
    /// The maximum number of entries. A page has at least one if any key matches.
    pub limit_entries: usize,
    /// The page ends once keys and values reach this many bytes.
    pub limit_bytes: usize,
    /// Leaves values empty.
    pub keys_only: bool,
    /// The state at this timestamp instead of the latest.
    pub at: Option<Timestamp>,
    /// Scans in descending order.
    pub reverse: bool,
}

/// One key of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanEntry {
    /// Encoded key.
    pub key: Bytes,
    /// Its value and when it was written.
    pub versioned: Versioned,
}

/// One page of a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanPage {
    /// In key order, descending if the scan is reverse.
    pub entries: Vec<ScanEntry>,
    /// Where to continue: the next range's start, or its exclusive end for a reverse scan. `None` if the scan is
    /// complete.
    pub next: Option<Bytes>,
}

/// A scan filter's decision about one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScanAction {
    /// Includes the key.
    Take,
    /// Omits the key.
    Leave,
    /// Seeks to this bound, which must be further in scan order. It is inclusive in a forward scan and exclusive in a
    /// reverse scan.
    Skip(Bytes),
    /// Ends the page. The next page starts at this bound, which is like that of `Skip` or the key itself.
    Pause(Bytes),
    /// Ends the scan.
    End,
}

impl ReadView {
    /// Returns one page of the range.
    pub fn scan(&self, spec: &ScanSpec) -> Result<ScanPage, DataError> {
        self.scan_some(spec, &mut |_| ScanAction::Take)
    }

    /// Returns one page of the keys that `turn` accepts. It is called in scan order, possibly also for keys that are
    /// not visible.
    pub fn scan_some(
        &self,
        spec: &ScanSpec,
        turn: &mut dyn FnMut(&Bytes) -> ScanAction,
    ) -> Result<ScanPage, DataError> {
        let Some(range) = spec.range.intersection(self.range()) else { return Ok(ScanPage::default()) };
        let snapshot = self.snapshot()?;
        let mut page = Page { spec, turn, bytes: 0, page: ScanPage::default() };
        match spec.at {
            None => {
                self.scan_latest(&snapshot, &range, &mut page)?;
                let seen = match &page.page.next {
                    Some(next) if spec.reverse => KeyRange::new(next.clone(), range.end().clone()),
                    Some(next) => KeyRange::new(range.start().clone(), next.clone()),
                    None => Some(range),
                };
                seen.map_or(Ok(()), |seen| self.check_locks(&snapshot, &seen))?;
            }
            Some(at) => {
                self.readable(at)?;
                self.scan_at(&snapshot, &range, at, &mut page)?;
                self.readable(at)?;
            }
        }
        Ok(page.page)
    }

    fn scan_latest(&self, snapshot: &Snapshot<'_>, range: &KeyRange, page: &mut Page<'_>) -> Result<(), DataError> {
        let mut rows = Cursor::open(self, snapshot, Table::Latest, (range, page.spec.reverse));
        while let (Some(key), Some(row)) = (rows.rows.key(), rows.rows.value()) {
            let key = keys::decode_latest(key).ok_or_else(|| damaged("key"))?;
            match page.turn(&key) {
                ControlFlow::Continue(Move::Add) => {
                    let (stamp, value) = read_version(row)?;
                    if stamp.is_alive(self.now()) {
                        page.add(key, stamp, value);
                    }
                    rows.step();
                }
                ControlFlow::Continue(Move::Pass) => rows.step(),
                ControlFlow::Continue(Move::To(to)) => rows.skip(&to),
                ControlFlow::Break(()) => break,
            }
        }
        self.store().checked(rows.rows.status())
    }

    /// Scans at a timestamp by merging the `latest` and `history` tables.
    fn scan_at(
        &self,
        snapshot: &Snapshot<'_>,
        range: &KeyRange,
        at: Timestamp,
        page: &mut Page<'_>,
    ) -> Result<(), DataError> {
        let reverse = page.spec.reverse;
        let mut latest = Cursor::open(self, snapshot, Table::Latest, (range, reverse));
        let mut old = Cursor::open(self, snapshot, Table::History, (range, reverse));
        loop {
            let newest = latest.rows.key().map(|key| keys::decode_latest(key).ok_or_else(|| damaged("key")));
            let ended = old.rows.key().map(|key| keys::decode_history(key).ok_or_else(|| damaged("old key")));
            let newest = newest.transpose()?;
            let ended = ended.transpose()?.map(|(key, _)| Bytes::from(key));
            let Some(key) = nearer(newest.clone(), ended.clone(), reverse) else { break };
            let takes = match page.turn(&key) {
                ControlFlow::Continue(Move::Add) => true,
                ControlFlow::Continue(Move::Pass) => false,
                ControlFlow::Continue(Move::To(to)) => {
                    latest.skip(&to);
                    old.skip(&to);
                    continue;
                }
                ControlFlow::Break(()) => break,
            };
            let mut seen = None;
            if newest.as_ref() == Some(&key) {
                let (stamp, value) = read_version(latest.rows.value().unwrap_or_default())?;
                seen = (stamp.commit <= at).then(|| (stamp, Bytes::copy_from_slice(value)));
                latest.step();
            }
            if ended.as_ref() == Some(&key) {
                let found = old.visible(&key, at)?;
                seen = seen.or(found);
            }
            if let Some((stamp, value)) = seen.filter(|(stamp, _)| takes && stamp.is_alive(at)) {
                page.add(key, stamp, &value);
            }
        }
        // Check both iterators even if the page ended early: one may have continued after the other failed.
        self.store().checked(latest.rows.status())?;
        self.store().checked(old.rows.status())
    }
}

/// Returns an iterator over a range in one extent, at its first row in scan order.
fn walk<'s>(
    (store, snapshot, table): (&Store, &'s Snapshot<'s>, Table),
    (extent, range): &(ExtentId, KeyRange),
    reverse: bool,
) -> DBRawIterator<'s> {
    let (start, end) = match table {
        Table::History => keys::history_range(*extent, range),
        Table::Latest | Table::Changes | Table::Meta => keys::latest_range(*extent, range),
    };
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(start);
    options.set_iterate_upper_bound(end);
    let mut rows = snapshot.raw_iterator_cf_opt(store.table(table), options);
    if reverse {
        rows.seek_to_last()
    } else {
        rows.seek_to_first()
    }
    rows
}

/// An iterator over one table that crosses extents in scan order.
struct Cursor<'s> {
    store: &'s Store,
    snapshot: &'s Snapshot<'s>,
    table: Table,
    reverse: bool,
    rows: DBRawIterator<'s>,
    /// The extent and range that `rows` covers.
    here: (ExtentId, KeyRange),
    /// The remaining subranges, with the next one last.
    left: Vec<(ExtentId, KeyRange)>,
}

impl<'s> Cursor<'s> {
    fn open(view: &'s ReadView, snapshot: &'s Snapshot<'s>, table: Table, (range, reverse): (&KeyRange, bool)) -> Self {
        let mut left: Vec<_> = view.areas().within(range).collect();
        if !reverse {
            left.reverse();
        }
        let here = left.pop().expect("a subrange of the replica has an extent");
        let store = view.store();
        let rows = walk((store, snapshot, table), &here, reverse);
        let mut cursor = Self { store, snapshot, table, reverse, rows, here, left };
        cursor.settle();
        cursor
    }

    fn enter(&mut self, there: (ExtentId, KeyRange)) {
        self.rows = walk((self.store, self.snapshot, self.table), &there, self.reverse);
        self.here = there;
    }

    /// Returns whether the whole current subrange precedes `key` in scan order.
    fn is_before(&self, key: &Bytes) -> bool {
        let (_, keys) = &self.here;
        if self.reverse { keys.start() >= key } else { !keys.end().is_empty() && keys.end() <= key }
    }

    /// Advances to the next extent while the current one is exhausted.
    fn settle(&mut self) {
        while !self.rows.valid() && self.rows.status().is_ok() {
            let Some(next) = self.left.pop() else { return };
            self.enter(next);
        }
    }

    fn step(&mut self) {
        if self.reverse {
            self.rows.prev()
        } else {
            self.rows.next()
        }
        self.settle();
    }

    /// Seeks to the first row at or after `to`, or in reverse to the last row before it. Never moves backward in scan
    /// order.
    fn skip(&mut self, to: &Bytes) {
        while self.is_before(to)
            && let Some(next) = self.left.pop()
        {
            self.enter(next);
        }
        let bound = match self.table {
            Table::History => keys::history_bound(self.here.0, to),
            Table::Latest | Table::Changes | Table::Meta => keys::latest(self.here.0, to),
        };
        match (self.rows.key(), self.reverse) {
            (Some(key), false) if key < &bound[..] => self.rows.seek(&bound),
            (Some(key), true) if key >= &bound[..] => {
                self.rows.seek_for_prev(&bound);
                if self.rows.key() == Some(&bound[..]) {
                    self.rows.prev();
                }
            }
            (Some(_) | None, false | true) => {}
        }
        self.settle();
    }

    /// Moves over all old versions of a key and returns the one visible at a timestamp.
    fn visible(&mut self, key: &[u8], at: Timestamp) -> Result<Option<(VersionHeader, Bytes)>, DataError> {
        let mut seen = None;
        while let (Some(found), Some(row)) = (self.rows.key(), self.rows.value()) {
            let (found, end) = keys::decode_history(found).ok_or_else(|| damaged("old key"))?;
            if found != key {
                break;
            }
            let (stamp, value) = read_version(row)?;
            if stamp.commit <= at && at < end {
                seen = Some((stamp, Bytes::copy_from_slice(value)));
            }
            self.step();
        }
        Ok(seen)
    }
}

/// The next move of a scan.
enum Move {
    /// Adds the key to the page.
    Add,
    /// Omits the key.
    Pass,
    /// Seeks to a bound.
    To(Bytes),
}

/// A page being filled.
struct Page<'a> {
    spec: &'a ScanSpec,
    turn: &'a mut dyn FnMut(&Bytes) -> ScanAction,
    bytes: usize,
    page: ScanPage,
}

impl Page<'_> {
    /// Returns the move for `key`, or `Break` if the page ends.
    fn turn(&mut self, key: &Bytes) -> ControlFlow<(), Move> {
        let reverse = self.spec.reverse;
        match (self.turn)(key) {
            ScanAction::Take if self.is_full() => self.end(if reverse { after(key) } else { key.clone() }),
            ScanAction::Take => ControlFlow::Continue(Move::Add),
            ScanAction::Leave => ControlFlow::Continue(Move::Pass),
            ScanAction::Skip(to) if self.is_full() => self.end(to),
            ScanAction::Skip(to) => {
                assert!(if reverse { to <= *key } else { to > *key }, "a scan must advance");
                ControlFlow::Continue(Move::To(to))
            }
            ScanAction::Pause(at) => self.end(at),
            ScanAction::End => ControlFlow::Break(()),
        }
    }

    /// Ends the page, to be continued at `next`.
    fn end(&mut self, next: Bytes) -> ControlFlow<(), Move> {
        self.page.next = Some(next);
        ControlFlow::Break(())
    }

    fn is_full(&self) -> bool {
        let entries = self.page.entries.len();
        entries > 0 && (entries >= self.spec.limit_entries || self.bytes >= self.spec.limit_bytes)
    }

    fn add(&mut self, key: Bytes, VersionHeader { commit, ends }: VersionHeader, value: &[u8]) {
        let value = if self.spec.keys_only { Bytes::new() } else { Bytes::copy_from_slice(value) };
        self.bytes += key.len() + value.len();
        self.page.entries.push(ScanEntry { key, versioned: Versioned { commit, value, ends } });
    }
}

/// Returns the smallest key that is greater than `key`.
fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

fn nearer(left: Option<Bytes>, right: Option<Bytes>, reverse: bool) -> Option<Bytes> {
    match (left, right) {
        (Some(left), Some(right)) => Some(if reverse { left.max(right) } else { left.min(right) }),
        (left, right) => left.or(right),
    }
}
