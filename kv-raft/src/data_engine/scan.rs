//! Paginated range scans of a replica's applied state, either the latest state or the state at a timestamp.
//!
//! One pass serves a page even if it covers many subranges. The scan seeks past unwanted keys, so empty subranges cost
//! nothing.
//!
//! Invariants: those of point reads (`read`); each page shows one consistent state; the work between two calls of the
//! filter is bounded, so the filter can bound the work of a page.
//!
//! Not here: moving through a table (`scan_cursor`); choosing which keys a request needs (kv-node, `scan`).

use std::ops::ControlFlow;

use bytes::Bytes;
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;
use rocksdb::Snapshot;

use super::error::DataError;
use super::keys;
use super::options::Table;
use super::read::ReadView;
use super::rows::{VersionHeader, damaged, read_version};
use super::scan_cursor::{Cursor, ScanSnapshot, after};
use crate::command::Versioned;

/// A scan steps through this many old versions of a key, and seeks if there are more.
const VERSIONS_STEPPED_MAX: usize = 8;

/// The parameters of a scan.
#[derive(Clone, Debug)]
pub struct ScanSpec {
    /// The encoded key range. It is clipped to the replica's range.
    pub range: KeyRange,
    /// The maximum number of entries. A page has at least one if any key matches.
    pub limit_entries: usize,
    /// The page ends once keys and values reach this many bytes.
    pub limit_bytes: usize,
    /// Leaves values empty, and those in blob files unread.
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

/// The work that a page has done so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScanWork {
    /// The stored keys that were visited.
    pub keys: usize,
    /// The size of the rows that were visited, even if the page omits them or their values.
    pub bytes: usize,
    /// The tombstones and overwritten rows that were skipped. Short runs between two stored keys do not count.
    pub skipped: usize,
}

/// Decides about a key, given the work up to that key.
type Filter<'a> = &'a mut dyn FnMut(&Bytes, ScanWork) -> ScanAction;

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
        self.scan_some(spec, &mut |_, _| ScanAction::Take)
    }

    /// Returns one page of the keys that `turn` accepts. It is called in scan order, also for keys that are not
    /// visible, and for some keys in each long run of deleted ones.
    pub fn scan_some(&self, spec: &ScanSpec, turn: Filter<'_>) -> Result<ScanPage, DataError> {
        if spec.range.intersection(self.range()).is_none() {
            return Ok(ScanPage::default());
        }
        self.scan_snapshot(&self.snapshot_for_scans()?, spec, turn)
    }

    /// Like [`ReadView::snapshot`], with the ranges that scans may seek past.
    pub(super) fn snapshot_for_scans(&self) -> Result<ScanSnapshot<'_>, DataError> {
        let lock_removals = self.replica_state().locks.removals();
        self.drain()?;
        let (rows, empty) = self.replica_state().empty_ranges.with_snapshot(|| self.store().db().snapshot());
        self.check_current()?;
        Ok(ScanSnapshot { rows, empty, lock_removals })
    }

    /// Like [`ReadView::scan_some`], so that several scans can see one state.
    pub(super) fn scan_snapshot(
        &self,
        snapshot: &ScanSnapshot<'_>,
        spec: &ScanSpec,
        turn: Filter<'_>,
    ) -> Result<ScanPage, DataError> {
        let Some(range) = spec.range.intersection(self.range()) else { return Ok(ScanPage::default()) };
        let mut page = Page { spec, turn, visited: 0, bytes: 0, page: ScanPage::default() };
        match spec.at {
            None => {
                self.scan_latest(snapshot, &range, &mut page)?;
                let seen = match &page.page.next {
                    Some(next) if spec.reverse => KeyRange::new(next.clone(), range.end().clone()),
                    Some(next) => KeyRange::new(range.start().clone(), next.clone()),
                    None => Some(range),
                };
                seen.map_or(Ok(()), |seen| self.check_locks(snapshot, &seen))?;
            }
            Some(at) => {
                self.readable(at)?;
                self.scan_at(snapshot, &range, at, &mut page)?;
                self.readable(at)?;
            }
        }
        Ok(page.page)
    }

    fn scan_latest(&self, snapshot: &ScanSnapshot<'_>, range: &KeyRange, page: &mut Page<'_>) -> Result<(), DataError> {
        let mut rows = Cursor::open(self, snapshot, Table::Latest, range, page.spec)?;
        while let Some(key) = rows.key() {
            self.check_cancelled()?;
            let key = keys::decode_latest(key).ok_or_else(|| damaged("key"))?;
            let row = rows.row();
            page.visited += usize::from(row.is_some());
            match page.turn(&key, &[&rows]) {
                ControlFlow::Continue(Move::Add) => {
                    let version = row.map(read_version).transpose()?;
                    if let Some((stamp, value)) = version.filter(|(stamp, _)| stamp.is_alive(self.now())) {
                        page.add(key, stamp, page.copy(value));
                    }
                    rows.step()?;
                }
                ControlFlow::Continue(Move::Pass) => rows.step()?,
                ControlFlow::Continue(Move::To(to)) => rows.skip(&to)?,
                ControlFlow::Break(()) => break,
            }
        }
        Ok(())
    }

    /// Scans at a timestamp by merging the `latest` and `history` tables.
    fn scan_at(
        &self,
        snapshot: &ScanSnapshot<'_>,
        range: &KeyRange,
        at: Timestamp,
        page: &mut Page<'_>,
    ) -> Result<(), DataError> {
        let reverse = page.spec.reverse;
        let mut latest = Cursor::open(self, snapshot, Table::Latest, range, page.spec)?;
        let mut old = Cursor::open(self, snapshot, Table::History, range, page.spec)?;
        loop {
            self.check_cancelled()?;
            let newest = latest.key().map(|key| keys::decode_latest(key).ok_or_else(|| damaged("key")));
            let ended = old.key().map(|key| keys::decode_history(key).ok_or_else(|| damaged("old key")));
            let newest = newest.transpose()?;
            let ended = ended.transpose()?.map(|(key, _)| Bytes::from(key));
            let (key, is_in_latest, is_in_history) = match (newest, ended) {
                (None, None) => return Ok(()),
                (Some(newest), Some(ended)) if newest == ended => (newest, true, true),
                (Some(newest), Some(ended)) if (newest < ended) == reverse => (ended, false, true),
                (Some(newest), _) => (newest, true, false),
                (None, Some(ended)) => (ended, false, true),
            };
            page.visited += usize::from(is_in_latest && latest.row().is_some() || is_in_history && old.row().is_some());
            let takes = match page.turn(&key, &[&latest, &old]) {
                ControlFlow::Continue(Move::Add) => true,
                ControlFlow::Continue(Move::Pass) => false,
                ControlFlow::Continue(Move::To(to)) => {
                    latest.skip(&to)?;
                    old.skip(&to)?;
                    continue;
                }
                ControlFlow::Break(()) => return Ok(()),
            };
            let mut seen = None;
            if is_in_latest {
                let version = latest.row().map(read_version).transpose()?.filter(|(stamp, _)| stamp.commit <= at);
                seen = version.map(|(stamp, value)| (stamp, page.copy(value)));
                latest.step()?;
            }
            if is_in_history {
                let found = self.pass_old_versions(&snapshot.rows, &mut old, &key, at, reverse)?;
                seen = seen.or(found);
            }
            if let Some((stamp, value)) = seen.filter(|(stamp, _)| takes && stamp.is_alive(at)) {
                page.add(key, stamp, value);
            }
        }
    }

    /// Moves `old` past all old versions of a key, and returns the one that was stored at a timestamp.
    fn pass_old_versions(
        &self,
        snapshot: &Snapshot<'_>,
        old: &mut Cursor<'_>,
        key: &Bytes,
        at: Timestamp,
        reverse: bool,
    ) -> Result<Option<(VersionHeader, Bytes)>, DataError> {
        let mut seen = None;
        for _ in 0..VERSIONS_STEPPED_MAX {
            let Some(found) = old.key() else { return Ok(seen) };
            let (found, end) = keys::decode_history(found).ok_or_else(|| damaged("old key"))?;
            if found != key[..] {
                return Ok(seen);
            }
            if let Some((stamp, value)) = old.row().map(read_version).transpose()?
                && stamp.commit <= at
                && at < end
            {
                seen = Some((stamp, Bytes::copy_from_slice(value)));
            }
            old.step()?;
        }
        old.skip(&if reverse { key.clone() } else { after(key) })?;
        let found = self.old_version_at(snapshot, key, at, &mut old.read_bytes)?;
        Ok(found.map(|found| (VersionHeader::of(&found), found.value)))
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
    turn: Filter<'a>,
    /// The number of stored keys that were visited.
    visited: usize,
    /// The size of the entries.
    bytes: usize,
    page: ScanPage,
}

impl Page<'_> {
    /// Returns the move for `key`, or `Break` if the page ends.
    fn turn(&mut self, key: &Bytes, cursors: &[&Cursor<'_>]) -> ControlFlow<(), Move> {
        let reverse = self.spec.reverse;
        let work = ScanWork {
            keys: self.visited,
            bytes: cursors.iter().map(|cursor| cursor.read_bytes).sum(),
            skipped: cursors.iter().map(|cursor| cursor.skipped).sum(),
        };
        match (self.turn)(key, work) {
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

    /// Copies a value out of an iterator, unless the page has no values.
    fn copy(&self, value: &[u8]) -> Bytes {
        if self.spec.keys_only { Bytes::new() } else { Bytes::copy_from_slice(value) }
    }

    fn add(&mut self, key: Bytes, stamp: VersionHeader, value: Bytes) {
        let value = if self.spec.keys_only { Bytes::new() } else { value };
        self.bytes += key.len() + value.len();
        self.page.entries.push(ScanEntry { key, versioned: stamp.with_value(value) });
    }
}
