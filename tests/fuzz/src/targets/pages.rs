//! The heads and pages of Redis collections, which an import or a restore copies without decoding their elements.

use bytes::Bytes;
use kv_proto::redis_copy::{Assembler, Row, Writes, needs_assembly};
use kv_proto::redis_rows::{Sort, ValueId};
use kv_resp::Reply;

use crate::command_seeds;
use crate::database::{Database, KEYS, ROWS, commands, is_error};
use crate::support::{Seeds, fields, join};
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target { name: "pages", parsers: &[Parser { check, seeds }], words: "" };

/// Returns the key of the value to which a row of the filled database belongs.
fn owner(row: &Bytes) -> u8 {
    ValueId::of(row).map_or(row[0], |id| id.number as u8)
}

/// The fields are the index of a row, its new content, and commands. SET can always replace the damaged value.
fn check(input: &[u8]) -> Option<()> {
    let [&[index], content, lines] = fields(input)? else { return None };
    let mut rows = ROWS.clone();
    let damaged = rows.get_mut(usize::from(index))?;
    damaged.value = Some(Bytes::copy_from_slice(content));
    let key = owner(&damaged.key);
    rows.retain(|row| owner(&row.key) == key);

    let mut assembler = Assembler::new(1, Bytes::new());
    for edit in &rows {
        let row = Row { key: edit.key.clone(), value: edit.value.clone()?, expires_ms: None };
        if needs_assembly(&row.key, &row.value) {
            assembler.add(0, row, &mut Writes::default());
        }
    }
    assembler.finish();

    let database = Database::with_rows(&rows);
    let replies: Vec<_> = commands(lines).into_iter().map(|words| database.run(words)).collect();
    assert_eq!(database.call(&[b"SET", &[key], b"new"]), Reply::OK);
    assert_eq!(database.call(&[b"GET", &[key]]), "new".into());
    (!replies.iter().all(is_error)).then_some(())
}

/// Pairs each command with the head of its key, and with one of the key's pages.
fn seeds() -> Seeds {
    let mut seeds = Vec::new();
    for key in KEYS.bytes() {
        let mut rows =
            (0..).zip(ROWS.iter()).filter(|(_, row)| owner(&row.key) == key && !Sort::Owner.matches(&row.key));
        let head = rows.next();
        let mut pages = rows.cycle();
        for line in command_seeds::on_key(&[key]) {
            for (index, row) in head.into_iter().chain(pages.next()) {
                seeds.push(join(&[&[index], row.value.as_ref().unwrap(), &line]));
            }
        }
    }
    seeds.retain(|seed| check(seed).is_some());
    seeds
}
