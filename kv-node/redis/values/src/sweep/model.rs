//! A seeded model test: Redis commands, expiry, row writes, backups, copies (restore and import) and sweeps in random
//! order.
//!
//! A copy advances a few rows at a time, and other steps also run between a sweep's reads and its batches. The database
//! must always hold exactly what a plain map holds, and no row may remain at the end.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kv_proto::redis_copy::{self, Assembler, Publication, Writes, needs_assembly, prefixed_row};
use kv_resp::Reply;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use super::tests::dump;
use super::*;
use crate::memory::{Memory, job};
use crate::round::Context;
use crate::rows::user_key;

const KEYS: [&str; 6] = ["a", "b", "c", "{a}d", "pa", "pb"];

/// Later than every grace period, since versions in memory are small numbers.
const LATE_MS: u64 = 2 * RENAMED_GRACE_MS;

#[derive(Clone, Debug, PartialEq)]
enum Content {
    String(String),
    List(Vec<String>),
    Hash(BTreeMap<String, String>),
}

/// Each key with its content and its expiry time.
type Model = BTreeMap<String, (Content, Option<u64>)>;

/// A restore or an import that is running.
struct Transfer {
    rows: VecDeque<Edit>,
    source: Model,
    prefix: &'static str,
    if_absent: bool,
    assembler: Assembler,
    /// Values that are staged and not published yet.
    ready: Vec<Publication>,
    /// The keys whose pages were left out of the source.
    incomplete: BTreeSet<Bytes>,
    /// A sweep ran after the grace period, so staged pages may be gone.
    is_overdue: bool,
}

struct World {
    random: StdRng,
    memory: Memory,
    model: Model,
    now: u64,
    backups: Vec<(Vec<Edit>, Model)>,
    transfer: Option<Transfer>,
    published: usize,
    copying: Copying,
    /// The values that a head has linked, each with the version of the last such head that was seen.
    scheduled: BTreeMap<ValueId, u64>,
}

/// How a restore or an import writes.
#[derive(Clone, Copy, PartialEq)]
enum Copying {
    Values,
    /// All rows under their old ids, as earlier versions did. The model must find the damage.
    Rows,
}

fn text(bytes: &Bytes) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

fn texts(reply: Reply) -> Vec<String> {
    if let Reply::Array(items) = reply {
        return items.into_iter().flat_map(texts).collect();
    }
    if let Reply::Map(pairs) = reply {
        return pairs.into_iter().flat_map(|(field, value)| [field, value]).flat_map(texts).collect();
    }
    let Reply::Bulk(bytes) = reply else { panic!("{reply:?}") };
    vec![text(&bytes)]
}

fn edits(rows: Vec<redis_copy::Row>) -> Vec<Edit> {
    rows.into_iter().map(|row| Edit { key: row.key, value: Some(row.value), expires: row.expires_ms }).collect()
}

impl World {
    fn run(&self, line: &str) -> Reply {
        let reply = self.memory.execute(job(&[line]), &Context { now: self.now, ..Context::default() }).reply;
        assert!(!matches!(reply, Reply::Error(_)), "{line:.60}: {reply:?}");
        reply
    }

    fn write(&self, edits: Vec<Edit>) {
        assert!(self.memory.commit(&Batch { edits, ..Batch::default() }));
    }

    fn key(&mut self) -> String {
        (*KEYS.choose(&mut self.random).unwrap()).to_owned()
    }

    /// Elements that fit a head, that need a few pages, or that need so many that trimming them leaves a garbage row.
    fn elements(&mut self) -> Vec<String> {
        let (count, width) = *[(2, 8), (40, 200), (40, 200), (160, 1100)].choose(&mut self.random).unwrap();
        (0..count).map(|_| format!("{:0width$}", self.random.random::<u32>())).collect()
    }

    fn expire_keys(&mut self) {
        let now = self.now;
        self.model.retain(|_, (_, expires)| expires.is_none_or(|at| at > now));
        self.run("PING");
    }

    fn step(&mut self) {
        match self.random.random_range(0..20) {
            0..=5 => self.change_elements(),
            6..=9 => self.change_key(),
            10 => self.backups.push((dump(&self.memory), self.model.clone())),
            11 => self.now += 500,
            _ if self.copying == Copying::Rows => self.copy_rows(),
            _ => self.advance_transfer(),
        }
        let heads = KEYS.iter().filter_map(|key| self.memory.get(&Bytes::from_static(key.as_bytes())).unwrap());
        self.scheduled.extend(heads.filter_map(|head| Some((PagedHead::parse(&head.value)?.id, head.version))));
        self.expire_keys();
    }

    fn change_elements(&mut self) {
        let key = self.key();
        let elements = self.elements();
        let is_list = self.random.random_bool(0.6);
        let adds = self.random.random_bool(0.5);
        let new = if is_list { Content::List(Vec::new()) } else { Content::Hash(BTreeMap::new()) };
        let line = match &mut self.model.entry(key.clone()).or_insert((new, None)).0 {
            Content::String(_) => return,
            Content::List(list) if adds || list.is_empty() => {
                list.extend(elements.iter().cloned());
                format!("RPUSH {key} {}", elements.join(" "))
            }
            Content::List(list) => {
                let first = self.random.random_range(0..list.len());
                *list = list.iter().skip(first).take(5).cloned().collect();
                format!("LTRIM {key} {first} {}", first + 4)
            }
            Content::Hash(hash) if adds || hash.len() < 2 => {
                let pairs: Vec<_> =
                    (0..).zip(elements).map(|(field, value): (u32, _)| (field.to_string(), value)).collect();
                let words: String = pairs.iter().map(|(field, value)| format!(" {field} {value}")).collect();
                hash.extend(pairs);
                format!("HSET {key}{words}")
            }
            Content::Hash(hash) => {
                let removed: Vec<String> = hash.keys().skip(1).cloned().collect();
                hash.retain(|field, _| !removed.contains(field));
                format!("HDEL {key} {}", removed.join(" "))
            }
        };
        self.run(&line);
    }

    fn change_key(&mut self) {
        let key = self.key();
        let other = self.key();
        let Some(entry) = self.model.remove(&key) else { return };
        match self.random.random_range(0..12) {
            0..=2 => drop(self.run(&format!("DEL {key}"))),
            // As kvctl, REST and the console delete a key.
            3 => self.write(vec![Edit::delete(key.into())]),
            4 => {
                self.run(&format!("SET {key} text"));
                self.model.insert(key, (Content::String("text".into()), None));
            }
            5 => {
                self.run(&format!("PEXPIRE {key} 700"));
                self.model.insert(key, (entry.0, Some(self.now + 700)));
            }
            6 => {
                self.run("FLUSHDB");
                self.model.clear();
            }
            7 | 8 if key != other => {
                self.run(&format!("COPY {key} {other} REPLACE"));
                self.model.extend([(key, entry.clone()), (other, entry)]);
            }
            _ => {
                self.run(&format!("RENAME {key} {other}"));
                self.model.insert(other, entry);
            }
        }
    }

    fn copy_rows(&mut self) {
        let Some((rows, source)) = self.backups.choose(&mut self.random).cloned() else { return };
        self.write(rows);
        self.model.extend(source);
    }

    fn begin_transfer(&mut self) -> Option<Transfer> {
        let (mut rows, source) = self.backups.choose(&mut self.random)?.clone();
        let mut incomplete = BTreeSet::new();
        let prefix = if self.random.random_bool(0.2) { "p" } else { "" };
        // With a prefix, only the keys that then stay among the model's keys.
        rows.retain(|row| prefix.is_empty() || user_key(&row.key).is_none_or(|key| key == "a" || key == "b"));
        match self.random.random_range(0..4) {
            0 => rows.shuffle(&mut self.random),
            1 => {
                // An export by prefix of an earlier version has only heads.
                rows.retain(|row| user_key(&row.key).is_some());
                let has_links = |row: &&Edit| {
                    PagedHead::parse(row.value.as_ref().unwrap()).is_some_and(|head| !head.links.is_empty())
                };
                incomplete.extend(rows.iter().filter(has_links).map(|row| prefixed_row(prefix.as_bytes(), &row.key)));
            }
            _ => {}
        }
        let assembler = Assembler::new(self.random.random(), prefix.into());
        let if_absent = self.random.random_bool(0.3);
        let rows = rows.into();
        Some(Transfer { rows, source, prefix, if_absent, assembler, ready: Vec::new(), incomplete, is_overdue: false })
    }

    fn advance_transfer(&mut self) {
        let Some(mut transfer) = self.transfer.take().or_else(|| self.begin_transfer()) else { return };
        for publication in std::mem::take(&mut transfer.ready) {
            self.publish(&transfer, publication);
        }
        if transfer.rows.is_empty() {
            let remainder = transfer.assembler.finish();
            let reported: BTreeSet<Bytes> = remainder.incomplete.into_iter().map(|value| value.key).collect();
            assert_eq!(reported, transfer.incomplete);
            return self.write(edits(remainder.garbage));
        }
        let mut writes = Writes::default();
        for _ in 0..self.random.random_range(1..150) {
            let Some(Edit { key, value, expires }) = transfer.rows.pop_front() else { break };
            let row = redis_copy::Row { key, value: value.unwrap(), expires_ms: expires };
            if needs_assembly(&row.key, &row.value) {
                transfer.assembler.add(0, row, &mut writes);
            } else {
                let key = prefixed_row(transfer.prefix.as_bytes(), &row.key);
                self.replace(&transfer, &key, vec![redis_copy::Row { key: key.clone(), ..row }]);
            }
        }
        self.write(edits(writes.staged));
        transfer.ready = writes.complete;
        // Now and then the tool is killed. An overdue one is spared: only it can still find pages whose owner row was
        // swept.
        self.transfer = (transfer.is_overdue || self.random.random_bool(0.97)).then_some(transfer);
    }

    fn publish(&mut self, transfer: &Transfer, publication: Publication) {
        let holds = |(key, exists): &(Bytes, bool)| self.memory.get(key).unwrap().is_some() == *exists;
        let is_staged = publication.conditions.iter().all(holds);
        assert!(is_staged || transfer.is_overdue, "a sweep took staged pages within their grace period");
        if is_staged && self.replace(transfer, &publication.key, publication.rows) {
            self.published += 1;
        } else {
            self.write(edits(vec![redis_copy::garbage_row(publication.id)]));
        }
    }

    /// Writes the rows of one key, unless it exists and is to be kept.
    fn replace(&mut self, transfer: &Transfer, key: &Bytes, rows: Vec<redis_copy::Row>) -> bool {
        let key = text(key);
        if transfer.if_absent && self.model.contains_key(&key) {
            return false;
        }
        self.write(edits(rows));
        let entry = transfer.source[&key[transfer.prefix.len()..]].clone();
        self.model.insert(key, entry);
        true
    }

    fn check(&self) {
        for key in KEYS {
            let expected = self.model.get(key);
            let found = match expected {
                None => {
                    assert_eq!(self.run(&format!("EXISTS {key}")), Reply::Integer(0), "{key}");
                    continue;
                }
                Some((Content::String(_), _)) => Content::String(texts(self.run(&format!("GET {key}"))).concat()),
                Some((Content::List(_), _)) => Content::List(texts(self.run(&format!("LRANGE {key} 0 -1")))),
                Some((Content::Hash(_), _)) => {
                    let words = texts(self.run(&format!("HGETALL {key}")));
                    Content::Hash(words.chunks(2).map(|pair| (pair[0].clone(), pair[1].clone())).collect())
                }
            };
            let expires = self.memory.get(&key.into()).unwrap().unwrap().expires;
            assert!(expected == Some(&(found, expires)), "{key} differs from the model");
        }
    }
}

/// Runs a sweep that other steps interrupt, and that may be cut short at any batch.
fn sweep_between_steps(world: &RefCell<World>) {
    let rows: Rc<dyn Rows> = Rc::new(world.borrow().memory.clone());
    let is_late = world.borrow_mut().random.random_bool(0.15);
    let commit = |batch: Batch| {
        let world = &mut *world.borrow_mut();
        world.step();
        if let Some(transfer) = &mut world.transfer {
            transfer.is_overdue |= is_late;
        }
        world.memory.commit(&batch);
        if world.random.random_bool(0.1) { Err(crate::errors::CommandError::Unreadable) } else { Ok(()) }
    };
    // A schedule may name any value at any time, live or not.
    let scheduled = std::mem::take(&mut world.borrow_mut().scheduled);
    let _ = scheduled.into_iter().try_for_each(|(id, version)| free_expired(&rows, id, version, &commit).map(drop));
    let _ = search_orphans(&rows, if is_late { LATE_MS } else { 0 }, &super::LinkedValues::default(), None, &commit)
        .and_then(|_| garbage(&rows, &commit));
}

/// Runs one history, and returns the number of paged values that it published.
fn run_history(seed: u64, copying: Copying) -> usize {
    eprintln!("run with seed {seed}");
    crate::rows::NEXT_ID_NUMBER.set(Some(0));
    let world = RefCell::new(World {
        random: StdRng::seed_from_u64(seed),
        memory: Memory::default(),
        model: Model::new(),
        now: 1000,
        backups: Vec::new(),
        transfer: None,
        published: 0,
        copying,
        scheduled: BTreeMap::new(),
    });
    for _ in 0..60 {
        (0..4).for_each(|_| world.borrow_mut().step());
        sweep_between_steps(&world);
        world.borrow().check();
    }
    let mut world = world.into_inner();
    while world.transfer.is_some() {
        world.advance_transfer();
        world.expire_keys();
    }
    world.memory.sweep(LATE_MS);
    world.check();
    world.run("FLUSHDB");
    world.memory.sweep(LATE_MS);
    let left: Vec<_> = dump(&world.memory).into_iter().map(|row| row.key).collect();
    assert!(left.is_empty(), "rows leaked: {left:?}");
    world.published
}

#[test]
fn no_order_of_commands_copies_and_sweeps_damages_a_value() {
    let seeds = (0..kv_tier::choose(8, 100)).map(|run| kv_tier::seed().wrapping_add(run));
    let published: usize = seeds.map(|seed| run_history(seed, Copying::Values)).sum();
    assert!(published > 0, "no paged value was copied");
}

#[test]
#[should_panic(expected = "its pages are missing")]
fn the_model_finds_the_damage_of_a_restore_that_copies_rows() {
    for seed in 0..8 {
        run_history(seed, Copying::Rows);
    }
}
