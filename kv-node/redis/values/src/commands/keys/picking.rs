//! Random sampling for HRANDFIELD, SRANDMEMBER, SPOP and ZRANDMEMBER.

use bytes::Bytes;

use crate::args::Args;
use crate::db::Db;
use crate::errors::{Result, damaged, error};
use crate::value::tree::Entry;
use crate::value::{Collection, Kind};

/// Parses a count whose sign selects a mode. Rejects `i64::MIN`, which cannot be negated.
pub(crate) fn signed(args: &mut Args<'_>) -> Result<i64> {
    const NO_OPPOSITE: &str =
        "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807";
    Some(args.integer()?).filter(|number| *number != i64::MIN).ok_or(error(NO_OPPOSITE))
}

/// Samples up to `count` entries without replacement.
pub(crate) fn distinct(collection: &mut Collection, count: u64) -> Result<Vec<Entry>> {
    let length = collection.main.len();
    if count >= length {
        return collection.table().all();
    }
    let chosen = rand::seq::index::sample(&mut rand::rng(), length as usize, count as usize);
    chosen.into_iter().map(|index| collection.table().at(index as u64)?.ok_or_else(damaged)).collect()
}

/// Samples without replacement if `count` is positive, and exactly `-count` entries with replacement if it is negative.
/// A missing key yields no entries.
pub(crate) fn pick(db: &mut Db, key: &Bytes, kind: Kind, count: i64) -> Result<Vec<Entry>> {
    let Some(length) = db.collection(key, kind)?.map(|collection| collection.main.len()) else { return Ok(Vec::new()) };
    let wanted = if count < 0 { count.unsigned_abs() } else { count.unsigned_abs().min(length) };
    db.hold(usize::try_from(wanted).unwrap_or(usize::MAX).saturating_mul(size_of::<Entry>()))?;
    let collection = db.collection(key, kind)?.filter(|_| length > 0).ok_or_else(damaged)?;
    if count >= 0 {
        return distinct(collection, wanted);
    }
    let one = |_| collection.table().at(rand::random_range(0..length))?.ok_or_else(damaged);
    let picked = (0..wanted).map(one).collect::<Result<Vec<_>>>()?;
    db.hold(picked.iter().map(|(name, value)| name.len() + value.len()).sum())?;
    Ok(picked)
}
