use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use kv_node_catalog::CatalogView;
use kv_proto::bookmark;
use kv_proto::ids::LeaseId;
use kv_proto::key_range::KeyRange;
use kv_proto::pb::admin::v1::{Keyspace, KeyspaceKind};
use kv_proto::pb::v1::ScanRequest;
use kv_proto::timestamp::Timestamp;
use kv_raft::command::{KeyRevisions, Lifetime};

use super::*;
use crate::requests::scan::ranges::Bounds;

/// The rows of a range keyspace's only shard, and the number of scans of them.
#[derive(Default)]
struct Shard {
    rows: BTreeMap<Bytes, KeyValue>,
    scans: Cell<usize>,
}

fn filter() -> UserKeyFilter {
    let keyspace = Keyspace { keyspace_id: 7, kind: KeyspaceKind::Range.into(), ..Keyspace::default() };
    UserKeyFilter { space: Space::of(&keyspace, &CatalogView::default()), holds_redis_rows: false, cipher: None }
}

fn row(key: impl Into<Bytes>, value: impl Into<Bytes>) -> KeyValue {
    KeyValue { key: key.into(), value: value.into(), commit_timestamp: 5, ..KeyValue::default() }
}

fn expiring(row: KeyValue) -> KeyValue {
    KeyValue { ttl_ms: Some(1000), ..row }
}

fn renewed(row: KeyValue) -> KeyValue {
    KeyValue { lease_owner: Some(0), ..expiring(row) }
}

fn stored(row: &KeyValue) -> Lookup {
    let commit = Timestamp(row.commit_timestamp);
    Lookup::Found(Versioned { commit, value: row.value.clone(), ends: Lifetime::Never, revisions: KeyRevisions::NONE })
}

impl Shard {
    fn new(rows: impl IntoIterator<Item = KeyValue>) -> Self {
        let space = filter().space;
        Self { rows: rows.into_iter().map(|row| (space.encode(&row.key), row)).collect(), ..Self::default() }
    }

    fn scan(&self, job: &Job) -> Page {
        self.scans.update(|scans| scans + 1);
        let range = job.bounds.next_range(&job.from, &job.within).unwrap();
        let mut rows: Vec<_> = self.rows.iter().filter(|(key, _)| range.contains(key)).collect();
        if job.bounds.is_reverse() {
            rows.reverse();
        }
        let next = rows.get(job.entries_max).map(|(key, _)| job.bounds.position_at(key));
        let entry =
            |row: &KeyValue| if job.keys_only { KeyValue { value: Bytes::new(), ..row.clone() } } else { row.clone() };
        let entries: Vec<_> = rows.into_iter().take(job.entries_max).map(|(_, row)| entry(row)).collect();
        let leases = entries.iter().enumerate().filter(|(_, row)| row.lease_owner.is_some());
        Page { leases: leases.map(|(index, _)| (index, 9)).collect(), entries, next, ..Page::default() }
    }

    /// Returns all pages of a scan.
    fn pages(&self, request: &ScanRequest, entries_max: usize) -> Vec<Page> {
        let filter = filter();
        let space = filter.space;
        let bounds = Bounds::new(space.id, space.layout, request);
        let read_row = |key: &[u8]| Ok(self.rows.get(&space.encode(key)).map_or(Lookup::Absent, stored));
        let read = |from| {
            let job = Job {
                bounds: bounds.clone(),
                from,
                within: KeyRange::all(),
                layout: space.layout,
                entries_max,
                bytes_max: usize::MAX,
                keys_only: request.keys_only,
                at: None,
                deadline: Instant::now() + Duration::from_secs(3600),
            };
            filter.fill(&job, |job| Ok(self.scan(job)), &read_row).unwrap()
        };
        std::iter::successors(Some(read(bounds.first())), |page| page.next.clone().map(read)).collect()
    }
}

fn keys(page: &Page) -> Vec<Bytes> {
    page.entries.iter().map(|entry| entry.key.clone()).collect()
}

#[test]
fn pages_of_any_size_and_direction_hold_exactly_the_users_keys() {
    let users = [
        row("a", "1"),
        row("consumer:{42}", "12 Main Street"),
        row("consumer:{42}:email", "a@example.org"),
        row(LeaseId(1).key(), "permanent, so no lease"),
        row("lock:{7}", ""),
        expiring(row("lock:{8}", "not empty")),
        renewed(row("member/1", "")),
        row(bookmark::KEY, "a user's text"),
        KeyValue { lease_id: 2, ..row("session/1", "") },
    ];
    let internal = [
        row("consumer:{mails}", "1 order/"),
        expiring(row("consumer:{mails}:members", "")),
        renewed(row("consumer:{mails}:members:00000000000000a7", "shared worker")),
        row("consumer:{mails}:part:0", "position"),
        renewed(row(LeaseId(2).key(), "")),
        expiring(row("lock:{a}", "")),
        renewed(row("lock:{a}:00000000000000a7", "exclusive worker")),
        row([bookmark::UNDO_PREFIX, b"1"].concat(), bookmark::MAGIC),
    ];
    let shard = Shard::new(users.iter().chain(&internal).cloned());
    for (keys_only, reverse) in [(false, false), (false, true), (true, false), (true, true)] {
        for entries_max in 1..=shard.rows.len() {
            let pages = shard.pages(&ScanRequest { keys_only, reverse, ..ScanRequest::default() }, entries_max);
            let mut listed: Vec<Bytes> = pages.iter().flat_map(keys).collect();
            if reverse {
                listed.reverse();
            }
            assert_eq!(listed, users.each_ref().map(|row| row.key.clone()), "{entries_max} {keys_only} {reverse}");
            assert!(pages.iter().all(|page| page.entries.len() <= entries_max));
            let leases = pages.iter().flat_map(|page| page.leases.iter().map(|(index, _)| &page.entries[*index].key));
            assert_eq!(leases.collect::<Vec<_>>(), ["member/1"]);
        }
    }
}

#[test]
fn a_page_is_filled_across_thousands_of_internal_rows_in_few_scans() {
    let leases = (1..=5000).map(|id| renewed(row(LeaseId(id).key(), "")));
    let shard = Shard::new(leases.chain(["m", "n", "o"].map(|key| row(key, ""))));
    let pages: Vec<_> = shard.pages(&ScanRequest::default(), 2).iter().map(keys).collect();
    assert_eq!(pages, [vec!["m", "n"], vec!["o"]]);
    assert!(shard.scans.get() <= 8, "{} scans", shard.scans.get());
}

#[test]
fn a_definition_is_judged_by_its_value_if_its_positions_are_unknown() {
    let class = |listed: &KeyValue, read_row: ReadRow<'_>| filter().class(listed, false, read_row).unwrap();
    for (value, expected) in [("8 order/", RowClass::Group), ("Ann", RowClass::User)] {
        let listed = row("consumer:{a}", value);
        let split_off = |key: &[u8]| Ok(if listed.key == key { stored(&listed) } else { Lookup::Elsewhere });
        assert_eq!(class(&listed, &split_off), expected);
        assert_eq!(class(&listed, &|_| Ok(Lookup::Absent)), expected, "both keys were deleted after the scan");
    }
}
