//! Counts the parts of a Redis dump that the reader skips, so that an import can report them.

use std::collections::BTreeMap;

use super::skipped::Skipped;

/// Counts of the data read and skipped so far. Complete once the reader is exhausted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Whether the dump had a checksum. Redis writes none with `rdbchecksum no`; damage may go unnoticed then.
    pub has_checksum: bool,
    /// Entries returned.
    pub entries: u64,
    /// Streams that were left out.
    pub streams: u64,
    /// Arrays (Redis 8.8) that were left out.
    pub arrays: u64,
    /// Skipped module values.
    pub module_values: u64,
    /// Skipped module data other than values, such as index definitions.
    pub module_data: u64,
    /// Skipped function libraries.
    pub functions: u64,
    /// Keys that had expired already.
    pub expired: u64,
    /// Expired fields of hashes that are still live.
    pub expired_fields: u64,
    /// Hash fields returned without their expiry time.
    pub lasting_fields: u64,
    /// Key counts of the databases that were not selected.
    pub other_databases: BTreeMap<u64, u64>,
}

impl Summary {
    /// Returns one line per kind of skipped data. The wording is an interface: kvctl's JSON output has these lines.
    #[must_use]
    pub fn left_out(&self) -> Vec<String> {
        let kinds = [
            (self.streams, "streams"),
            (self.arrays, "arrays"),
            (self.module_values, "values of modules"),
            (self.module_data, "data of modules beside keys"),
            (self.functions, "libraries of functions"),
            (self.expired, "keys that had expired"),
            (self.expired_fields, "fields of hashes that had expired"),
            (self.lasting_fields, "expiry times of single fields in hashes"),
        ];
        let kinds = kinds.into_iter().filter(|(count, _)| *count > 0).map(|(count, kind)| format!("{kind}: {count}"));
        let databases =
            self.other_databases.iter().map(|(number, count)| format!("keys of database {number}: {count}"));
        kinds.chain(databases).collect()
    }

    /// Returns whether streams or keys of other databases were skipped. A typed import of the whole dump keeps both.
    #[must_use]
    pub fn has_skipped_streams_or_databases(&self) -> bool {
        self.streams > 0 || !self.other_databases.is_empty()
    }

    pub(super) fn skip(&mut self, skipped: Skipped) {
        let count = match skipped {
            Skipped::Array => &mut self.arrays,
            Skipped::Module => &mut self.module_values,
        };
        *count += 1;
    }
}
