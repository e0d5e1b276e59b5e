//! Migrates a data directory from an older on-disk format when it is opened.
//!
//! Invariants: a migration is one atomic write, so after a crash the directory is entirely in the old or the new
//! format.
//!
//! Not here: rejecting directories with a newer format (`store`).

use rocksdb::{IteratorMode, WriteBatch};

use super::{format1, keys, rows};
use crate::data_engine::error::DataError;
use crate::data_engine::options::Table;
use crate::data_engine::store::Store;

/// The version of the layout that [`keys`] and [`rows`] define.
pub(in crate::data_engine) const FORMAT: u32 = 2;

/// Migrates the directory to the current format. Blocking.
pub(in crate::data_engine) fn migrate(store: &Store, found: u32) -> Result<(), DataError> {
    if found == FORMAT {
        return Ok(());
    }
    let mut batch = WriteBatch::default();
    rows_with_fields(store, &mut batch)?;
    put_format(store, &mut batch);
    store.write(batch)?;
    store.flush()?;
    tracing::info!(dir = %store.dir().display(), from = found, to = FORMAT, "migrated the data directory");
    Ok(())
}

pub(in crate::data_engine) fn put_format(store: &Store, batch: &mut WriteBatch) {
    batch.put_cf(store.table(Table::Meta), keys::META_FORMAT, FORMAT.to_be_bytes());
}

/// Converts the replica metadata of format 1 to protobuf, which allows new fields. Data, sessions and changes remain
/// valid as they are.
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
