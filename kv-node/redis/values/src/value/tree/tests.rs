use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::memory::Memory;
use crate::rows::{Batch, Sort};
use crate::value::pages::RowSource;
use crate::value::{Collection, Kind, Value};

#[derive(Clone, Debug)]
enum Step {
    Add { first: u16, count: u16, bytes: usize },
    Remove(u16, u16),
    Store,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let bytes = prop_oneof![Just(1), Just(300), Just(5000)];
    let add = (0..3000_u16, 1..400_u16, bytes).prop_map(|(first, count, bytes)| Step::Add { first, count, bytes });
    let remove =
        (0..1500_u16, prop_oneof![0..3_u16, 0..2000_u16]).prop_map(|(first, count)| Step::Remove(first, count));
    prop::collection::vec(prop_oneof![add, remove, Just(Step::Store)], 1..25)
}

/// Writes a collection, and reads its head again.
fn stored(collection: Collection, memory: &Memory) -> Collection {
    let mut edits = Vec::new();
    let head = Value::Collection(Box::new(collection)).encode(&mut edits);
    assert!(memory.commit(&Batch { edits, ..Batch::default() }));
    let Ok(Value::Collection(read)) = Value::decode(head, &RowSource::new(Rc::new(memory.clone()))) else { panic!() };
    *read
}

fn new(memory: &Memory) -> Collection {
    Collection::new(Kind::List, b"key", &RowSource::new(Rc::new(memory.clone())))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn a_tree_is_a_sorted_map_and_a_list_and_leaves_no_page_behind(steps in steps()) {
        let memory = Memory::default();
        let (mut value, mut map, mut list) = (new(&memory), BTreeMap::new(), Vec::new());
        for step in steps {
            match step {
                Step::Add { first, count, bytes } => for number in first..first + count {
                    let (key, bytes) = (Bytes::from(format!("{:0>60}", number % 7 * 1000 + number)), Bytes::from(vec![0; bytes]));
                    assert_eq!(value.main.put(key.clone(), bytes.clone()), Ok(map.insert(key.clone(), bytes)));
                    let at = usize::from(first).min(list.len());
                    value.index.insert_at(at as u64, (Bytes::new(), key.clone())).unwrap();
                    list.insert(at, (Bytes::new(), key));
                },
                Step::Remove(first, count) => {
                    let (first, end) = (usize::from(first), usize::from(first + count));
                    let gone: Vec<_> = map.keys().take(end).skip(first).cloned().collect();
                    gone.iter().for_each(|key| drop(map.remove(key)));
                    list.drain(first.min(list.len())..end.min(list.len()));
                    value.main.remove_range(first as u64..end as u64).unwrap();
                    value.index.remove_range(first as u64..end as u64).unwrap();
                }
                Step::Store => value = stored(value, &memory),
            }
        }
        value = stored(value, &memory);
        assert!(value.index.range(0..u64::MAX) == Ok(list));
        for (index, (key, bytes)) in (0..).zip(map.clone()) {
            assert_eq!((value.main.rank(&key), value.main.at(index)), (Ok(index), Ok(Some((key, bytes)))));
        }
        assert_eq!(value.main.len(), map.len() as u64);
        value.main.remove_range(0..u64::MAX).unwrap();
        value.index.remove_range(0..u64::MAX).unwrap();
        stored(value, &memory);
        memory.sweep(0);
        assert_eq!(memory.count(&Sort::Page.prefix()), 0);
    }
}

#[test]
fn a_page_of_a_later_version_is_not_used_with_an_earlier_head() {
    let memory = Memory::default();
    let mut value = new(&memory);
    (0..500).for_each(|_| value.main.insert_at(0, (Bytes::new(), "old".into())).unwrap());
    let mut edits = Vec::new();
    let head = Value::Collection(Box::new(value)).encode(&mut edits);
    memory.commit(&Batch { edits, ..Batch::default() });
    let read = || {
        let Ok(Value::Collection(read)) = Value::decode(head.clone(), &RowSource::new(Rc::new(memory.clone()))) else {
            panic!()
        };
        *read
    };
    let (mut earlier, mut later) = (read(), read());
    later.main.replace_at(0, (Bytes::new(), "new".into())).unwrap();
    stored(later, &memory);
    assert_eq!(earlier.main.at(0), Err(CommandError::Torn));
    assert_eq!(earlier.main.at(499), Ok(Some((Bytes::new(), "old".into()))));
}

#[test]
fn a_large_round_packs_small_entries_and_shares_large_ones() {
    let memory = Memory::default();
    let (mut value, mut map) = (new(&memory), BTreeMap::new());
    value.main.pages.source.hold(LARGE_ROUND_BYTES).unwrap();
    let (small, large) = (Bytes::from(vec![1; 10]), Bytes::from(vec![2; 5000]));
    // Scattered keys, of which a third are written twice.
    for number in 0..9000_u32 {
        let key = Bytes::from((number * 7919 % 6000).to_string());
        let bytes = if number % 1000 == 999 { &large } else { &small };
        assert_eq!(value.main.put(key.clone(), bytes.clone()), Ok(map.insert(key, bytes.clone())));
    }
    let entries = value.main.range(0..u64::MAX).unwrap();
    assert_eq!(entries, Vec::from_iter(map));
    let shared = |of: &Bytes| entries.iter().filter(|(_, bytes)| bytes.as_ptr() == of.as_ptr()).count();
    assert!(shared(&small) < entries.len() / 4, "{} entries are not packed", shared(&small));
    assert_eq!(shared(&large), entries.iter().filter(|(_, bytes)| *bytes == large).count());
    assert_eq!(stored(value, &memory).main.range(0..u64::MAX).unwrap(), entries);
}
