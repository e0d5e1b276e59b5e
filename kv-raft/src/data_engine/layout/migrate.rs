//! Steps from the formats of earlier builds to today's, when a folder is opened.
//!
//! Invariants: a step is one write, which reaches the disk as a whole: after a crash the folder has the format before the step
//! or after it.
//!
//! Not here: folders of later formats, which are refused (store).

use rocksdb::{IteratorMode, WriteBatch};

use super::{format1, keys, rows};
use crate::data_engine::error::DataError;
use crate::data_engine::options::Table;
use crate::data_engine::store::Store;

/// Version of what [`keys`] and [`rows`] lay out.
pub(in crate::data_engine) const FORMAT: u32 = 2;

/// Brings the folder to today's format. Blocking.
pub(in crate::data_engine) fn migrate(store: &Store, found: u32) -> Result<(), DataError> {
    if found == FORMAT {
        return Ok(());
    }
    let mut batch = WriteBatch::default();
    rows_with_fields(store, &mut batch)?;
    put_format(store, &mut batch);
    store.write(batch)?;
    store.flush()?;
    tracing::info!(dir = %store.dir().display(), from = found, to = FORMAT, "migrated the data folder");
    Ok(())
}

pub(in crate::data_engine) fn put_format(store: &Store, batch: &mut WriteBatch) {
    batch.put_cf(store.table(Table::Meta), keys::META_FORMAT, FORMAT.to_be_bytes());
}

/// From format 1: what is written of each replica becomes messages, to which fields can be added. Data, sessions and changes stay as
/// they are: their keys are also keys of today.
fn rows_with_fields(store: &Store, batch: &mut WriteBatch) -> Result<(), DataError> {
    let meta = store.table(Table::Meta);
    for row in store.db().iterator_cf(meta, IteratorMode::Start) {
        let (key, row) = store.checked(row)?;
        let Some((letter, _)) = keys::decode_meta(&key) else { continue };
        let row = match letter {
            keys::META_RECORD => {
                let row: format1::RecordRow = format1::decode(&row, "replica record")?;
                rows::encode(&rows::RecordRow::from(&row))
            }
            keys::META_APPLIED => {
                let row: format1::AppliedRow = format1::decode(&row, "applied state")?;
                rows::encode(&rows::AppliedRow::from(&row))
            }
            keys::META_MEMBERSHIP => {
                let row: format1::MembershipRow = format1::decode(&row, "membership")?;
                rows::encode(&rows::MembershipRow::from(row))
            }
            _ => continue,
        };
        batch.put_cf(meta, key, row);
    }
    Ok(())
}
