//! A Redis database in memory with a value of each type, and the notation of commands in inputs.

use std::rc::Rc;
use std::sync::LazyLock;

use bytes::Bytes;
use kv_proto::pb::redis::v1::{Command, Job};
use kv_proto::redis_rows::{Sort, TYPED, ValueId, collection_type, page_number};
use kv_proto::slot::Slot;
use kv_resp::Reply;
use kv_values::errors::Result;
use kv_values::limits::LARGE_ROUND_BYTES;
use kv_values::memory::Memory;
use kv_values::round::{self, Context, JobBatch, JobResponse};
use kv_values::rows::{Among, Batch, Edit, Position, Row, Rows};
use prost::encoding::{decode_varint, encode_varint};

pub(crate) const NOW_MS: u64 = 1000;
/// The keys of [`ROWS`]. Those in upper case have several pages.
pub(crate) const KEYS: &str = "spghlezxHLEZX";

/// The rows of a filled database, which are the same in every process.
pub(crate) static ROWS: LazyLock<Vec<Edit>> = LazyLock::new(|| {
    let memory = Memory::default();
    let run = |lines: &str| lines.split("; ").for_each(|line| assert!(!is_error(&memory.run(line)), "{line}"));
    run("SET s 10; PFADD p 1 2; GEOADD g 1 1 1 1.001 1 2");
    for ([hash, list, set, sorted, stream], count) in [(["h", "l", "e", "z", "x"], 3), (["H", "L", "E", "Z", "X"], 130)]
    {
        for n in 1..=count {
            run(&format!("HSET {hash} {n} {n}; RPUSH {list} {n}; SADD {set} {n}; ZADD {sorted} {n} {n}"));
            run(&format!("XADD {stream} {n} f {n}"));
        }
        run(&format!("HEXPIRE {hash} 9 FIELDS 1 2; XGROUP CREATE {stream} 1 0"));
        run(&format!("XREADGROUP GROUP 1 1 COUNT 2 STREAMS {stream} >"));
    }
    KEYS.bytes().flat_map(|key| rows_with_fixed_id(&memory, vec![key].into())).collect()
});

/// Returns the head of a value and then its other rows, with the value's random id replaced.
fn rows_with_fixed_id(memory: &Memory, key: Bytes) -> Vec<Edit> {
    let read = |key: &Bytes| memory.get(key).unwrap().unwrap().value;
    let put = |key, value| Edit { key, value: Some(value), expires: None };
    let head = read(&key);
    if collection_type(&head).is_none() {
        return vec![put(key, head)];
    }
    let mut rest = &head[TYPED.len()..];
    let [kind, slot, number] = [(); 3].map(|()| decode_varint(&mut rest).unwrap());
    let old = ValueId { slot: Slot::new(slot as u16).unwrap(), number };
    let new = ValueId { number: key[0].into(), ..old };
    let mut start = TYPED.to_vec();
    [kind, slot, new.number].into_iter().for_each(|number| encode_varint(number, &mut start));
    let mut rows = vec![put(key, [&start, rest].concat().into())];
    let (all, _) = memory.keys(&Among::default(), None, usize::MAX).unwrap();
    for row in all.iter().filter(|row| ValueId::of(row) == Some(old)) {
        let key =
            if Sort::Page.matches(row) { new.key(Sort::Page, page_number(row)) } else { new.key(Sort::Owner, None) };
        rows.push(put(key, read(row)));
    }
    rows
}

/// Splits an input into a command per line, and those at spaces.
pub(crate) fn commands(input: &[u8]) -> Vec<Vec<Bytes>> {
    const COMMANDS_MAX: usize = 8;
    let lines = input.split(|byte| *byte == b'\n').take(COMMANDS_MAX);
    lines.map(|line| line.split(|byte| *byte == b' ').map(Bytes::copy_from_slice).collect()).collect()
}

pub(crate) fn is_error(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(_))
}

/// Evaluates commands as a node does. It refuses large rounds, which are valid but would slow the fuzzer down.
#[derive(Clone, Default)]
pub(crate) struct Database(Memory);

impl Database {
    pub(crate) fn with_rows(edits: &[Edit]) -> Self {
        let database = Self::default();
        database.0.commit(&Batch { edits: edits.to_vec(), ..Batch::default() });
        database
    }

    pub(crate) fn execute(&self, job: Job) -> JobResponse {
        let jobs = [JobBatch { jobs: vec![job], ..JobBatch::default() }];
        let context = Context { now: NOW_MS, is_last_try: true, ..Context::default() };
        let rows: Rc<dyn Rows> = Rc::new(self.clone());
        let mut round = round::evaluate(&jobs, &rows, &context).expect("the last try answers");
        assert!(self.0.commit(&round.batch), "a round conflicts although no other ran");
        round.answers.remove(0).remove(0).expect("the first job is answered")
    }

    pub(crate) fn run(&self, words: Vec<Bytes>) -> Reply {
        self.execute(Job { commands: vec![Command { words }], ..Job::default() }).reply
    }

    pub(crate) fn call(&self, words: &[&[u8]]) -> Reply {
        self.run(words.iter().copied().map(Bytes::copy_from_slice).collect())
    }

    /// Returns the reply to a command if it is a string.
    pub(crate) fn bulk(&self, words: &[&[u8]]) -> Option<Bytes> {
        if let Reply::Bulk(bytes) = self.call(words) { Some(bytes) } else { None }
    }

    /// Runs a script that must not fail, and returns its result if that is a string.
    pub(crate) fn eval(script: &str, arguments: &[&[u8]]) -> Option<Bytes> {
        match Self::default().call(&[&[b"EVAL", script.as_bytes(), b"0"], arguments].concat()) {
            Reply::Bulk(result) => Some(result),
            // The limit is in wall-clock time, so a stalled machine reaches it.
            Reply::Error(error) if !error.contains("time limit") => panic!("{error}"),
            _ => None,
        }
    }
}

impl Rows for Database {
    fn get(&self, key: &Bytes) -> Result<Option<Row>> {
        self.0.get(key)
    }

    fn keys(&self, among: &Among, from: Option<&Position>, most: usize) -> Result<(Vec<Bytes>, Option<Position>)> {
        self.0.keys(among, from, most)
    }

    fn reserve_memory(&self, bytes: usize) -> Option<usize> {
        (bytes <= LARGE_ROUND_BYTES).then_some(LARGE_ROUND_BYTES)
    }
}
