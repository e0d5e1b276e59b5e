//! Scans of slots with many keys. Cursors are cached by database, so each database number acts as another node.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

use kv_proto::pb::redis::v1::Rights;
use kv_proto::pb::v1::UserRange;
use kv_resp::Reply;

use super::*;
use crate::db::{Context, Expiry};
use crate::memory::Memory;
use crate::rows::{Batch, Edit, Row, Rows};

#[derive(Default)]
struct Store {
    memory: Memory,
    keys_read: Cell<usize>,
}

impl Rows for Store {
    fn get(&self, key: &Bytes) -> Result<Option<Row>> {
        self.memory.get(key)
    }

    fn keys(&self, among: &Among, from: Option<&Position>, most: usize) -> Result<(Vec<Bytes>, Option<Position>)> {
        self.memory.keys(among, from, most).inspect(|(keys, _)| self.keys_read.set(self.keys_read.get() + keys.len()))
    }
}

fn names(prefix: &str, count: usize) -> Vec<Bytes> {
    (0..count).map(|number| format!("{prefix}{number:05}").into()).collect()
}

fn store(keys: &[Bytes]) -> Rc<Store> {
    let store = Store::default();
    let edits = keys.iter().map(|key| Edit::put(head_key(key), "v")).collect();
    store.memory.commit(&Batch { edits, ..Batch::default() });
    Rc::new(store)
}

fn node(store: &Rc<Store>, database: u32) -> Db {
    Db::new(store.clone(), Context { database, ..Context::default() })
}

fn pages(mut scan: impl FnMut(u64, u32) -> Result<(u64, Vec<Bytes>)>) -> Vec<Vec<Bytes>> {
    let mut pages = Vec::new();
    let mut cursor = 0;
    while cursor != 0 || pages.is_empty() {
        let (next, keys) = scan(cursor, pages.len() as u32).unwrap();
        assert!(next < 1 << 53 && pages.len() < 1000);
        cursor = next;
        pages.push(keys);
    }
    pages
}

#[test]
fn a_slot_is_paged_in_linear_time_on_one_node_or_on_several_in_turn() {
    let keys = names("{turns}", 20_000);
    for (first, nodes, reads_per_key) in [(0, 1, 2), (1, 3, 6)] {
        let store = store(&keys);
        let pages = pages(|cursor, turn| node(&store, first + turn % nodes).scan(cursor, b"", 100));
        assert!(pages.iter().all(|page| page.len() <= 100 + EXTRA_KEYS_MAX));
        assert_eq!(pages.concat(), keys);
        assert!(store.keys_read.get() < reads_per_key * keys.len(), "{:?}", store.keys_read);
    }
}

#[test]
fn no_key_is_skipped_when_the_key_of_a_cursor_is_deleted() {
    let keys = names("{deleted}", 100);
    let store = store(&keys);
    let (cursor, page) = node(&store, 0).scan(0, b"", 10).unwrap();
    let (next, rest) = keys[page.len()..].split_first().unwrap();
    store.memory.commit(&Batch { edits: vec![Edit::delete(next.clone())], ..Batch::default() });
    assert_eq!(node(&store, 0).scan(cursor, b"", 100).unwrap(), (0, rest.to_vec()));
    assert_eq!(node(&store, 1).scan(cursor, b"", 100).unwrap(), (0, [&page[..], rest].concat()));
}

#[test]
fn a_scan_and_a_count_see_the_writes_of_their_round_once() {
    let mut keys = names("{own}", 200);
    keys.push(Bytes::from_static(b"\xff{own}"));
    let mut db = node(&store(&keys[..150]), 0);
    for key in &keys[100..] {
        db.set_string(key, "new".into(), Expiry::Never).unwrap();
    }
    db.kind(&keys[1]).unwrap();
    db.delete(&keys[0]).unwrap();
    let mut found = pages(|cursor, _| db.scan(cursor, b"", 5)).concat();
    found.sort();
    assert_eq!(found, keys[1..]);
    assert_eq!(db.count_keys().unwrap(), 200);
}

#[test]
fn a_cursor_does_not_reveal_a_forbidden_key() {
    let keys = names("{forbidden}", 100);
    let mut db = node(&store(&keys), 0);
    let read = vec![UserRange { start: Bytes::new(), end: keys[3].clone() }];
    db.permissions = Some(Rights { read, ..Rights::default() });
    for cursor in [0, cursors::issue(0, &keys[50]).unwrap()] {
        assert_eq!(db.scan(cursor, b"", 1).unwrap(), (0, keys[..3].to_vec()));
    }
}

#[test]
fn slots_stay_whole_while_older_nodes_may_get_the_cursor() {
    let keys = names("{old}", 100);
    let mut db = Db::new(store(&keys), Context { uses_old_formats: true, ..Context::default() });
    assert_eq!(db.scan(0, b"", 1).unwrap(), (0, keys));
}

#[test]
fn a_count_is_not_extrapolated_from_a_hash_tag() {
    let tagged = store(&[names("{bullmq}", 1100), names("other", 100)].concat());
    assert_eq!(node(&tagged, 0).count_keys_exactly_to(1000).unwrap(), 1200);
    let even = store(&names("even", 20_000));
    assert!((18_000..22_000).contains(&node(&even, 0).count_keys_exactly_to(4000).unwrap()));
    assert!(even.keys_read.get() < 10_000);
}

#[test]
fn random_keys_come_from_all_parts_of_a_large_slot() {
    let keys = names("{random}", 3000);
    let store = store(&keys);
    let pick = |_| keys.binary_search(&node(&store, 0).random_key().unwrap().unwrap()).unwrap() / 500;
    assert_eq!((0..200).map(pick).collect::<BTreeSet<_>>().len(), 6);
    assert!(store.keys_read.get() < 200 * 400);
}

#[test]
fn an_atomic_flush_deletes_every_page_of_keys() {
    let store = store(&names("{flushed}", 10_000));
    assert_eq!(store.memory.run("FLUSHDB"), Reply::OK);
    assert_eq!(store.memory.count(b""), 0);
}

/// Examines a hundred keys in each read, whether or not they are within its bounds, as a shard's reads are bounded too.
struct BoundedReads(Rc<Store>);

impl Rows for BoundedReads {
    fn get(&self, key: &Bytes) -> Result<Option<Row>> {
        self.0.get(key)
    }

    fn keys(&self, (start, end): &Among, from: Option<&Position>, _: usize) -> Result<(Vec<Bytes>, Option<Position>)> {
        let (mut keys, next) = self.0.keys(&rows::heads(), from, 100)?;
        keys.retain(|key| key >= start && key < end);
        Ok((keys, next))
    }

    fn examined_keys(&self) -> u64 {
        self.0.keys_read.get() as u64
    }
}

#[test]
fn a_scan_for_a_rare_prefix_examines_few_keys_per_page_and_finds_each_once() {
    let rare = names("rare", 5);
    let store = store(&[names("common", 10_000), rare.clone()].concat());
    let mut db = Db::new(Rc::new(BoundedReads(Rc::clone(&store))), Context::default());
    let page = |cursor, _| {
        let before = store.keys_read.get();
        db.scan(cursor, b"rare", 10).inspect(|_| assert!(store.keys_read.get() - before <= EXAMINED_KEYS_MIN + 200))
    };
    let mut found = pages(page).concat();
    found.sort();
    assert_eq!(found, rare);
    let (next, all) = db.scan(0, b"rare", usize::MAX).unwrap();
    assert_eq!((next, all.len()), (0, rare.len()));
}

#[test]
fn keys_that_do_not_match_take_no_memory() {
    let keys = names("many", 10_000);
    let db = node(&store(&keys), 0);
    let found = db.scan_matching(0, b"", usize::MAX, |key| Ok(key.ends_with(b"01230"))).unwrap();
    assert_eq!(found, (0, vec![keys[1230].clone()]));
    assert!(db.weight().1 < 1000, "{:?}", db.weight());
}
