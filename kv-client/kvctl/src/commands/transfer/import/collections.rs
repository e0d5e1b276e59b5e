//! The part of an import into a Redis database that writes large collections, each of which is several entries of the
//! file.
//!
//! Invariants: a collection is written whole or not at all.
//!
//! Not here: all other entries (load); how a value is staged and published (kv-backup, `redis_values`).

use bytes::Bytes;
use kv_backup::redis_values::{Completed, Mode, ValueWriter};
use kv_client::Keyspace;
use kv_proto::redis_copy::{Row, needs_assembly, prefixed_row};
use kv_view::text::show;

use super::record::{Locator, Record};
use crate::io::batch_format::usable_key;
use crate::io::exit::{Explain as _, Failure};

const WRITING_PAGES: &str = "import of a Redis collection (its pages lie outside every key prefix)";

/// Separates the rows of large collections from the other entries, and writes them.
pub(super) struct Collections {
    writer: ValueWriter,
    prefix: Bytes,
    /// Buffered rows with their positions in the file.
    waiting: Vec<(u64, Row)>,
}

impl Collections {
    /// `prefix` is put before each Redis key.
    pub(super) fn new(keyspace: Keyspace, mode: Mode, prefix: Bytes) -> Self {
        Self { writer: ValueWriter::new(keyspace, mode, prefix.clone()), prefix, waiting: Vec::new() }
    }

    /// Takes a row of a large collection. Returns any other entry, with the prefix before its Redis key.
    pub(super) fn take(&mut self, record: Record) -> Result<Option<Record>, String> {
        let prefixed = usable_key(prefixed_row(&self.prefix, &record.key))?;
        if !needs_assembly(&record.key, &record.value) {
            return Ok(Some(Record { key: prefixed, ..record }));
        }
        self.waiting
            .push((record.position, Row { key: record.key, value: record.value, expires_ms: record.expires_ms }));
        Ok(None)
    }

    /// Returns the first position of an unfinished collection. Resuming the import after it would lose that collection.
    pub(super) fn first_open_position(&self) -> Option<u64> {
        self.writer.first_open_position().or(self.waiting.first().map(|(position, _)| *position))
    }

    /// Writes the buffered rows.
    pub(super) async fn write(&mut self) -> Result<Completed, Failure> {
        self.writer.write(std::mem::take(&mut self.waiting)).await.map_err(|error| error.write(WRITING_PAGES))
    }

    /// Finishes the import. Returns an error for each collection whose pages are missing from the file.
    pub(super) async fn finish(&mut self, locator: &Locator) -> Result<Vec<Failure>, Failure> {
        let incomplete = self.writer.finish().await.map_err(|error| error.write("import"))?;
        let why = |key: &Bytes| format!("the pages of Redis key {} are missing, so it is not imported", show(key));
        Ok(incomplete.iter().map(|value| locator.fault(value.position, &why(&value.key))).collect())
    }
}

/// Returns the failure of an import that wrote everything except the collections of which the file lacks pages.
pub(super) fn incomplete(failures: &[Failure], written: &str) -> Option<Failure> {
    let shown: Vec<String> = failures.iter().take(super::ERRORS_SHOWN_MAX).map(ToString::to_string).collect();
    let more = if failures.len() > shown.len() {
        format!("; and {} more", failures.len() - shown.len())
    } else {
        String::new()
    };
    let advice = format!(
        "{written} written, and the named keys are unchanged. Export those keys again: earlier versions of kvctl left pages out with --prefix, --start and --end"
    );
    (!shown.is_empty()).then(|| Failure::usage(shown.join("; ") + &more).advise(advice))
}
