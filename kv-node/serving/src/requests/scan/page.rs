//! Reads one page of a scan from one shard. Blocks on disk I/O.
//!
//! Invariants: a page has at most the requested number of entries, and about the requested bytes; its work is
//! bounded in keys, bytes read, tombstones and time, so it may be short or empty; every page advances the cursor, so a
//! scan terminates.
//!
//! Not here: computing the key ranges (`ranges`); continuing in the next shard (`scan`).

use std::time::Instant;

use bytes::Bytes;
use kv_proto::key_range::KeyRange;
use kv_proto::keys::{self, Layout};
use kv_proto::pb::v1::{KeyValue, ResponseHeader, ScanResponse};
use kv_proto::timestamp::Timestamp;
use kv_raft::clock::Clock;
use kv_raft::command::Lifetime;
use kv_raft::data_engine::{DataError, ReadView, ScanAction, ScanEntry, ScanPage, ScanSpec, ScanWork};

use super::super::key_value;
use super::cursor;
use super::ranges::Bounds;

/// Maximum number of seeks to a later range (hash slot) per page. A prefix scan over all slots of a shard takes several
/// pages rather than occupying a thread for long.
const MOVES_MAX: usize = 4096;

/// Maximum number of keys examined per page. A selective pattern can therefore yield short or empty pages.
const KEYS_MAX: usize = 100_000;

/// Maximum size of the rows read per page. Counts and scans of keys only read the values too.
const READ_BYTES_MAX: usize = 16 << 20;

/// Maximum number of tombstones and overwritten rows skipped per page.
const SKIPPED_MAX: usize = 1 << 16;

/// The deadline is checked after this many keys or bytes, and within every run of tombstones.
const KEYS_PER_DEADLINE_CHECK: usize = 256;
const BYTES_PER_DEADLINE_CHECK: usize = 256 << 10;

/// The parameters for reading one page.
#[derive(Clone, Debug)]
pub struct Job {
    /// The bounds of the whole scan.
    pub bounds: Bounds,
    /// Where the page begins.
    pub from: Bytes,
    /// The shard's range.
    pub within: KeyRange,
    /// How the keyspace lays out its keys.
    pub layout: Layout,
    /// Maximum number of entries.
    pub entries_max: usize,
    /// The size of keys and values at which the page ends.
    pub bytes_max: usize,
    /// Whether to omit values.
    pub keys_only: bool,
    /// The snapshot timestamp, or `None` for the latest state.
    pub at: Option<Timestamp>,
    /// When to stop and return a partial page.
    pub deadline: Instant,
}

/// One page of scan results.
#[derive(Clone, Debug, Default)]
pub struct Page {
    /// The entries, with decoded user keys.
    pub entries: Vec<KeyValue>,
    /// The position at which to continue, or `None` at the end of this shard.
    pub next: Option<Bytes>,
    /// The earliest expiry time among the entries.
    pub expires: Option<Timestamp>,
    /// The index of each entry that is a lease, and when it ends by the shard's session clock.
    pub leases: Vec<(usize, u64)>,
    /// The number of stored keys that the scan visited.
    pub examined: u32,
}

impl Page {
    /// Keeps only the entries with these indexes, which ascend.
    pub(super) fn keep(self, indexes: &[usize]) -> Self {
        let kept_at = |index: usize| indexes.binary_search(&index).ok();
        let entries = self.entries.into_iter().enumerate().filter_map(|(index, entry)| kept_at(index).and(Some(entry)));
        let leases = self.leases.into_iter().filter_map(|(index, until)| Some((kept_at(index)?, until)));
        Self { entries: entries.collect(), leases: leases.collect(), ..self }
    }
}

impl Job {
    /// Reads the page. Remaining TTLs are measured by `clock`.
    pub fn run(&self, view: &ReadView, clock: &Clock) -> Result<Page, DataError> {
        self.run_with(clock, |spec, turn| view.scan_some(spec, turn))
    }

    fn run_with(
        &self,
        clock: &Clock,
        scan: impl FnOnce(&ScanSpec, &mut dyn FnMut(&Bytes, ScanWork) -> ScanAction) -> Result<ScanPage, DataError>,
    ) -> Result<Page, DataError> {
        let Some((first, range)) = self.bounds.ranges_from(&self.from, &self.within) else {
            return Ok(Page::default());
        };
        let spec = ScanSpec {
            range,
            limit_entries: self.entries_max,
            limit_bytes: self.bytes_max,
            keys_only: self.keys_only,
            at: self.at,
            reverse: self.bounds.is_reverse(),
        };
        let mut ranges = Ranges::new(self, first);
        let page = scan(&spec, &mut |key, work| ranges.turn(key, work))?;
        let expires = page.entries.iter().filter_map(|entry| entry.versioned.ends.at()).min();
        let mut entries = Vec::with_capacity(page.entries.len());
        let mut leases = Vec::new();
        for ScanEntry { key, versioned } in page.entries {
            let Some(key) = keys::decode(self.layout, &key) else { continue };
            if let Lifetime::Lease { until, .. } = versioned.ends {
                leases.push((entries.len(), until));
            }
            entries.push(key_value(key, versioned, clock));
        }
        Ok(Page {
            entries,
            next: page.next,
            expires,
            leases,
            examined: u32::try_from(ranges.examined).unwrap_or(u32::MAX),
        })
    }
}

/// Steers the storage iterator through the consecutive key ranges of a page.
struct Ranges<'a> {
    job: &'a Job,
    range: KeyRange,
    moves: usize,
    examined: usize,
    /// The work at the first key or at the last deadline check.
    checked: Option<ScanWork>,
}

impl<'a> Ranges<'a> {
    fn new(job: &'a Job, range: KeyRange) -> Self {
        Self { job, range, moves: 0, examined: 0, checked: None }
    }

    fn is_late(&self) -> bool {
        Instant::now() >= self.job.deadline
    }

    /// Returns whether the page has done enough work. Never at its first key, so that even a late page makes progress.
    fn is_spent(&mut self, work: ScanWork) -> bool {
        let Some(checked) = self.checked else {
            self.checked = Some(work);
            return false;
        };
        if work.keys > KEYS_MAX || work.bytes > READ_BYTES_MAX || work.skipped > SKIPPED_MAX {
            return true;
        }
        let is_check_due = work.keys >= checked.keys + KEYS_PER_DEADLINE_CHECK
            || work.bytes >= checked.bytes + BYTES_PER_DEADLINE_CHECK
            || work.skipped > checked.skipped;
        if is_check_due {
            self.checked = Some(work);
        }
        is_check_due && self.is_late()
    }

    /// Decides how the iterator handles `key`.
    fn turn(&mut self, key: &Bytes, work: ScanWork) -> ScanAction {
        self.examined = work.keys;
        let is_spent = self.is_spent(work);
        if self.range.contains(key) {
            return if is_spent { ScanAction::Pause(self.job.bounds.position_at(key)) } else { self.filter(key) };
        }
        let Some(range) = self.job.bounds.next_range(key, &self.job.within) else { return ScanAction::End };
        if is_spent || self.moves >= MOVES_MAX || self.is_late() {
            return ScanAction::Pause(range.start().clone());
        }
        self.moves += 1;
        self.range = range;
        if self.range.contains(key) { self.filter(key) } else { ScanAction::Skip(self.range.start().clone()) }
    }

    /// Applies the scan's pattern to a key within its bounds.
    fn filter(&self, key: &Bytes) -> ScanAction {
        if self.job.bounds.takes(key) { ScanAction::Take } else { ScanAction::Leave }
    }
}

/// Builds a scan response whose cursor points at `next`.
#[must_use]
pub fn response(entries: Vec<KeyValue>, next: Option<Bytes>, bounds: &Bounds, header: ResponseHeader) -> ScanResponse {
    let cursor = next.map(|next| cursor::encode(bounds.fingerprint(), &next)).unwrap_or_default();
    ScanResponse { header: Some(header), entries, cursor, reverse: bounds.is_reverse(), ..ScanResponse::default() }
}

/// Replaces the entries of a response with their number.
#[must_use]
pub fn counted(response: ScanResponse) -> ScanResponse {
    ScanResponse { count: u64::try_from(response.entries.len()).ok(), entries: Vec::new(), ..response }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::time::Duration;

    use kv_proto::ids::KeyspaceId;
    use kv_proto::limits::{ANSWER_BYTES_MAX, PAGE_BYTES_MAX, VALUE_BYTES_MAX};
    use kv_proto::pb::v1::ScanRequest;
    use kv_proto::slot::{SLOTS, Slot};
    use kv_raft::command::Versioned;
    use prost::Message as _;

    use super::*;

    const KEYSPACE: KeyspaceId = KeyspaceId(7);

    /// A model of a replica's data.
    fn scan(
        data: &BTreeMap<Bytes, Bytes>,
        spec: &ScanSpec,
        turn: &mut dyn FnMut(&Bytes, ScanWork) -> ScanAction,
    ) -> ScanPage {
        let (mut page, mut bytes, mut from) = (ScanPage::default(), 0, Bytes::new());
        let mut work = ScanWork::default();
        for (key, value) in data.iter().filter(|(key, _)| spec.range.contains(key)) {
            if *key < from {
                continue;
            }
            work.keys += 1;
            work.bytes += key.len() + value.len();
            match turn(key, work) {
                ScanAction::Take => {}
                ScanAction::Leave => continue,
                ScanAction::Skip(to) => {
                    assert!(to > *key, "a scan moves on");
                    from = to;
                    continue;
                }
                ScanAction::Pause(at) => {
                    assert!(at >= *key, "the next page begins no earlier");
                    return ScanPage { next: Some(at), ..page };
                }
                ScanAction::End => return page,
            }
            if page.entries.len() >= spec.limit_entries || bytes >= spec.limit_bytes {
                return ScanPage { next: Some(key.clone()), ..page };
            }
            bytes += key.len() + value.len();
            let versioned = Versioned {
                commit: Timestamp(1),
                value: value.clone(),
                ends: Lifetime::Never,
                revisions: kv_raft::command::KeyRevisions::NONE,
            };
            page.entries.push(ScanEntry { key: key.clone(), versioned });
        }
        page
    }

    fn all_pages(layout: Layout, prefix: &str, entries_max: usize, keys: &[&str]) -> (Vec<String>, usize) {
        let encode = |key: &&str| keys::encode(KEYSPACE, layout, key.as_bytes());
        let far = Instant::now() + Duration::from_secs(60);
        pages_of(layout, prefix, entries_max, keys.iter().map(encode), &[KeyRange::all()], far)
    }

    /// The keys found in these shards, and in how many pages.
    fn pages_of(
        layout: Layout,
        prefix: &str,
        entries_max: usize,
        encoded: impl Iterator<Item = Bytes>,
        shards: &[KeyRange],
        deadline: Instant,
    ) -> (Vec<String>, usize) {
        let data: BTreeMap<Bytes, Bytes> = encoded.map(|key| (key, Bytes::from("v"))).collect();
        let mut request = ScanRequest::default();
        let asked = if prefix.contains('*') { &mut request.pattern } else { &mut request.prefix };
        *asked = Bytes::copy_from_slice(prefix.as_bytes());
        let bounds = Bounds::new(KEYSPACE, layout, &request);
        let (mut found, mut pages) = (Vec::new(), 0);
        for within in shards {
            let mut from = Some(bounds.first().max(within.start().clone()));
            while let Some(begin) = from {
                let bounds = bounds.clone();
                let within = within.clone();
                let job = Job {
                    bytes_max: PAGE_BYTES_MAX,
                    bounds,
                    from: begin.clone(),
                    within,
                    layout,
                    entries_max,
                    keys_only: false,
                    at: None,
                    deadline,
                };
                let page = job.run_with(&Clock::new(Duration::ZERO), |spec, turn| Ok(scan(&data, spec, turn))).unwrap();
                assert!(page.entries.len() <= entries_max);
                assert!(page.next.as_ref().is_none_or(|next| *next > begin), "a page moves on");
                found.extend(page.entries.iter().map(|entry| String::from_utf8(entry.key.to_vec()).unwrap()));
                pages += 1;
                from = page.next;
            }
        }
        found.sort();
        (found, pages)
    }

    #[test]
    fn a_page_of_large_values_fits_the_message_limit_of_clients() {
        let encode = |key: u8| keys::encode(KEYSPACE, Layout::Range, &[key]);
        let value = Bytes::from(vec![0; VALUE_BYTES_MAX]);
        let data = (0..8).map(|key| (encode(key), value.clone())).collect();
        let bounds = Bounds::new(KEYSPACE, Layout::Range, &ScanRequest::default());
        let job = Job {
            bytes_max: PAGE_BYTES_MAX,
            bounds: bounds.clone(),
            from: bounds.first(),
            within: KeyRange::all(),
            layout: Layout::Range,
            entries_max: 10_000,
            keys_only: false,
            at: None,
            deadline: Instant::now() + Duration::from_secs(60),
        };
        let page = job.run_with(&Clock::new(Duration::ZERO), |spec, turn| Ok(scan(&data, spec, turn))).unwrap();
        let bytes = response(page.entries, page.next, &bounds, ResponseHeader::default()).encoded_len();
        assert!(bytes <= ANSWER_BYTES_MAX, "a page of {bytes} bytes");
    }

    #[test]
    fn pages_of_a_prefix_hold_every_key_once_in_either_layout() {
        let keys = ["a1", "a2", "a3", "b1", "b2"];
        for layout in [Layout::Hash, Layout::Range] {
            for entries_max in [1, 2, 10] {
                assert_eq!(all_pages(layout, "a", entries_max, &keys).0, ["a1", "a2", "a3"]);
                assert_eq!(all_pages(layout, "", entries_max, &keys).0, keys);
                assert_eq!(all_pages(layout, "a*", entries_max, &keys).0, ["a1", "a2", "a3"]);
                assert_eq!(all_pages(layout, "*1", entries_max, &keys).0, ["a1", "b1"]);
                assert_eq!(all_pages(layout, "*3*", entries_max, &keys).0, ["a3"]);
            }
        }
    }

    #[test]
    fn a_page_visits_a_bounded_number_of_slots_and_skips_empty_ones_for_free() {
        let in_slots = |number| {
            let slots = (0..number).filter_map(Slot::new);
            let wanted = keys::encode(KEYSPACE, Layout::Hash, b"a1");
            slots.map(|slot| keys::encode_at(KEYSPACE, Some(slot), b"b")).chain([wanted])
        };
        let far = Instant::now() + Duration::from_secs(60);
        let found = |prefix, number| pages_of(Layout::Hash, prefix, 10_000, in_slots(number), &[KeyRange::all()], far);
        assert_eq!(found("a", SLOTS), (vec!["a1".to_owned()], 4));
        assert_eq!(found("a", 1000), (vec!["a1".to_owned()], 1));
        assert_eq!(found("", 1000).1, 1);
    }

    #[test]
    fn a_scan_past_its_deadline_still_progresses_and_stays_within_its_keyspace_and_shards() {
        let names: Vec<String> = (0..6000).map(|number| format!("{}{number}", ["a", "b"][number % 2])).collect();
        let spaces = [KeyspaceId(KEYSPACE.0 - 1), KEYSPACE, KeyspaceId(KEYSPACE.0 + 1)];
        let now = Instant::now();
        for layout in [Layout::Hash, Layout::Range] {
            let shards = match layout {
                Layout::Hash => keys::split_by_slots(KEYSPACE, 3),
                Layout::Range => keys::split_by_keys(KEYSPACE, &[Bytes::from("a2"), Bytes::from("b3")]).unwrap(),
            };
            for prefix in ["a", ""] {
                let wanted: BTreeSet<&String> = names.iter().filter(|name| name.starts_with(prefix)).collect();
                let data = spaces
                    .iter()
                    .flat_map(|space| names.iter().map(|name| keys::encode(*space, layout, name.as_bytes())));
                let (found, pages) = pages_of(layout, prefix, 10_000, data, &shards, now);
                assert!(found.iter().eq(wanted), "{layout:?} {prefix}");
                assert!(pages > shards.len(), "{layout:?} {prefix}: {pages} pages, although each is late");
            }
        }
    }

    fn first_job(layout: Layout, request: &ScanRequest, deadline: Instant) -> Job {
        let bounds = Bounds::new(KEYSPACE, layout, request);
        let from = bounds.first();
        Job {
            bytes_max: PAGE_BYTES_MAX,
            bounds,
            from,
            within: KeyRange::all(),
            layout,
            entries_max: 10_000,
            keys_only: true,
            at: None,
            deadline,
        }
    }

    #[test]
    fn a_pattern_applies_to_the_first_key_of_each_slot() {
        let row = |key: &str| (keys::encode(KEYSPACE, Layout::Hash, key.as_bytes()), Bytes::new());
        let data = BTreeMap::from(["a1", "a2", "a3"].map(row));
        let request = ScanRequest { prefix: "a".into(), pattern: "*2".into(), ..ScanRequest::default() };
        let job = first_job(Layout::Hash, &request, Instant::now() + Duration::from_secs(60));
        let page = job.run_with(&Clock::new(Duration::ZERO), |spec, turn| Ok(scan(&data, spec, turn))).unwrap();
        assert_eq!(page.entries.into_iter().map(|entry| entry.key).collect::<Vec<_>>(), ["a2"]);
    }

    #[test]
    fn a_reverse_page_that_has_done_too_much_work_resumes_with_the_unread_key() {
        let far = Instant::now() + Duration::from_secs(60);
        let job = first_job(Layout::Range, &ScanRequest { reverse: true, ..ScanRequest::default() }, far);
        let key = |key: &[u8]| keys::encode(KEYSPACE, Layout::Range, key);
        let none = ScanWork::default();
        for work in [
            ScanWork { keys: KEYS_MAX + 1, ..none },
            ScanWork { bytes: READ_BYTES_MAX + 1, ..none },
            ScanWork { skipped: SKIPPED_MAX + 1, ..none },
        ] {
            let mut ranges = Ranges::new(&job, KeyRange::all());
            assert_eq!(ranges.turn(&key(b"l"), work), ScanAction::Take, "the first key is always read");
            let ScanAction::Pause(next) = ranges.turn(&key(b"k"), work) else { panic!("the page continues") };
            let remaining = job.bounds.next_range(&next, &job.within).unwrap();
            assert!(remaining.contains(&key(b"k")) && !remaining.contains(&key(b"k\0")));
        }
    }
}
