//! Turns the entries of an import's source into those that are written, or says why one cannot be stored.

use bytes::Bytes;
use kv_proto::limits::EXPIRES_MS_MAX;

use super::record::Record;
use crate::commands::write_rules::WriteRules;
use crate::io::batch_format::{usable_key, usable_value};

/// Prepares each entry for writing.
pub(super) struct RecordTransform<'a> {
    pub(super) prefix: &'a Bytes,
    pub(super) now_ms: u64,
    /// Whether `--no-expiry` is set.
    pub(super) drops_expiry: bool,
    pub(super) rules: WriteRules,
}

impl RecordTransform<'_> {
    /// Adds the prefix and validates the entry. Returns `None` if it has expired.
    pub(super) fn apply(&self, mut record: Record) -> Result<Option<Record>, String> {
        record.expires_ms = record.expires_ms.filter(|_| !self.drops_expiry);
        if record.expires_ms.is_some_and(|end| end <= self.now_ms) {
            return Ok(None);
        }
        if !self.prefix.is_empty() {
            record.key = [self.prefix.as_ref(), &record.key].concat().into();
        }
        record.key = usable_key(record.key)?;
        self.rules.check(&record.value, record.expires_ms.is_some())?;
        record.value = usable_value(record.value)?;
        match record.expires_ms {
            Some(end) if end > EXPIRES_MS_MAX => {
                Err("the entry expires after the year 9999: remove its expiry time".to_owned())
            }
            Some(_) | None => Ok(Some(record)),
        }
    }
}
