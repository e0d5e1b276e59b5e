//! Deletes pages that no head leads to any more. A command that ends a large value only says so, in a row of garbage; one that was
//! overwritten without a look, or has expired, is found by its owner row, which names the key that it belongs to.
//!
//! Invariants: nothing that a head leads to is deleted; it may be cut short anywhere, and run by two nodes at once.

use std::rc::Rc;

use bytes::Bytes;
use kv_proto::timestamp::Timestamp;

use crate::fault::Result;
use crate::rows::{Batch, Edit, Rows, Sort, ValueId, below, head_key};
use crate::value::Value;
use crate::value::pages::Source;

/// Rows that one batch deletes: others wait for it.
const ROWS_AT_ONCE: usize = 512;

/// A head may come so much later than its pages, if a command or a restore writes them first. A restore goes by slots, and a value that
/// was renamed has its head in another one.
const GRACE_MS: u64 = 3600 * 1000;
const RENAMED_GRACE_MS: u64 = 24 * GRACE_MS;

/// Applies a batch, if its conditions hold.
pub type Commit<'c> = &'c dyn Fn(Batch) -> Result<()>;

/// Deletes what commands have left as garbage.
pub fn garbage(rows: &Rc<dyn Rows>, commit: Commit<'_>) -> Result<()> {
    let delete = |keys: Vec<Bytes>| {
        commit(Batch { conditions: Vec::new(), edits: keys.into_iter().map(Edit::delete).collect() })
    };
    each(rows, Sort::Garbage.prefix(), &mut |keys| {
        keys.into_iter().try_for_each(|key| {
            let Some((id, row)) = ValueId::of(&key).zip(rows.get(&key)?) else { return Ok(()) };
            if row.value.is_empty() {
                each(rows, id.key(Sort::Page, None), &mut |pages| delete(pages))?;
                return delete(vec![id.key(Sort::Owner, None), key]);
            }
            for pages in row.value.as_chunks().0.chunks(ROWS_AT_ONCE) {
                delete(pages.iter().map(|page| id.key(Sort::Page, Some(u64::from_be_bytes(*page)))).collect())?;
            }
            delete(vec![key])
        })
    })
}

/// Makes garbage of values whose keys hold them no more.
pub fn orphans(rows: &Rc<dyn Rows>, now: u64, commit: Commit<'_>) -> Result<()> {
    each(rows, Sort::Owner.prefix(), &mut |keys| {
        keys.into_iter().try_for_each(|key| {
            let Some((id, owner)) = ValueId::of(&key).zip(rows.get(&key)?) else { return Ok(()) };
            let grace = if kv_proto::slot::Slot::of(&owner.value) == id.slot { GRACE_MS } else { RENAMED_GRACE_MS };
            if Timestamp(owner.version).millis() + grace > now {
                return Ok(());
            }
            let head_key = head_key(&owner.value);
            let head = rows.get(&head_key)?;
            let conditions = vec![(key, Some(owner.version)), (head_key, head.as_ref().map(|head| head.version))];
            match head.map(|head| Value::decode(head.value, &Source::new(Rc::clone(rows)))) {
                Some(Ok(Value::Collection(held))) if held.id() == id => Ok(()),
                // A later build may know what it is.
                Some(Err(_)) => Ok(()),
                Some(Ok(_)) | None => {
                    commit(Batch { conditions, edits: vec![Edit::put(id.key(Sort::Garbage, None), "")] })
                }
            }
        })
    })
}

fn each(rows: &Rc<dyn Rows>, prefix: Bytes, take: &mut dyn FnMut(Vec<Bytes>) -> Result<()>) -> Result<()> {
    let (among, mut from) = (below(prefix), None);
    loop {
        let (keys, next) = rows.keys(&among, from.as_ref(), ROWS_AT_ONCE)?;
        if !keys.is_empty() {
            take(keys)?;
        }
        from = next;
        if from.is_none() {
            return Ok(());
        }
    }
}
