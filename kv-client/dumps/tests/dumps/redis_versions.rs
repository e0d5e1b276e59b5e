//! Dumps of Redis 8.8 and Valkey 9.1, which ran the same commands as Redis 8.2 (`tests/files/README.md`).

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;
use bytes::Bytes;
use kv_dumps::redis::{self, Key, Typed};

/// The keys by database and name.
type Keys = BTreeMap<(u64, Bytes), Key>;

/// All keys, with unordered values sorted and without recording times; and the streams that had idempotency state.
fn read(file: &str) -> Result<(Keys, Vec<Bytes>)> {
    let mut dump = redis::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/files").join(file))?;
    let mut keys = Keys::new();
    let mut with_idempotency = Vec::new();
    while let Some(mut key) = dump.next_key()? {
        match &mut key.value {
            Typed::Set(members) => members.sort(),
            Typed::Hash(fields) => fields.sort(),
            Typed::SortedSet(members) => members.sort_by(|left, right| left.0.cmp(&right.0)),
            Typed::Stream(stream) => {
                let pending = stream.groups.iter_mut().flat_map(|group| group.pending.values_mut());
                pending.for_each(|entry| entry.delivered_ms = 0);
                for consumer in stream.groups.iter_mut().flat_map(|group| &mut group.consumers) {
                    consumer.seen_ms = 0;
                    consumer.active_ms = consumer.active_ms.map(|_| 0);
                }
            }
            Typed::String(_) | Typed::List(_) | Typed::Unread(_) => {}
        }
        with_idempotency.extend(dump.had_idempotency().then(|| key.name.clone()));
        keys.insert((key.database, key.name.clone()), key);
    }
    Ok((keys, with_idempotency))
}

#[test]
fn valkey_9_saves_the_same_keys_under_its_own_type_numbers() -> Result<()> {
    assert_eq!(read("valkey-9.1.rdb")?, read("redis-8.2.rdb")?);
    Ok(())
}

#[test]
fn the_new_types_of_redis_8_8_are_named_and_the_keys_around_them_are_read() -> Result<()> {
    let (mut keys, with_idempotency) = read("redis-8.8.rdb")?;
    assert_eq!(with_idempotency, ["idempotent"]);
    let mut take = |name: &'static str| keys.remove(&(0, name.into())).map(|key| key.value);
    for (name, what) in [("array", "an array"), ("ring", "an array"), ("vectors", "a value of a module")] {
        assert_eq!(take(name), Some(Typed::Unread(what)));
    }
    for name in ["idempotent", "released"] {
        assert!(matches!(take(name), Some(Typed::Stream(stream)) if stream.entries.len() == 1), "{name}");
    }
    assert_eq!(keys, read("redis-8.2.rdb")?.0);
    Ok(())
}
