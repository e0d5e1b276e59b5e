//! What a dump held that its entries do not show.

use std::collections::BTreeMap;

use super::skipped::Skipped;

/// What was read so far, and what of it was left out. Whole once the reader has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Whether the dump had a checksum. Redis writes none with `rdbchecksum no`; damage may go unnoticed then.
    pub has_checksum: bool,
    /// Entries that were given.
    pub entries: u64,
    /// Streams that were left out.
    pub streams: u64,
    /// Arrays (Redis 8.8) that were left out.
    pub arrays: u64,
    /// Values of modules that were left out.
    pub module_values: u64,
    /// Parts of the dump that modules keep beside keys, like the definitions of indexes, and that were left out.
    pub module_data: u64,
    /// Libraries of functions that were left out.
    pub functions: u64,
    /// Keys that had expired already.
    pub expired: u64,
    /// Fields that had expired already, of hashes that had not.
    pub expired_fields: u64,
    /// Fields of hashes that were given but will not expire, as they would have in Redis.
    pub lasting_fields: u64,
    /// How many keys the databases have that were not asked for.
    pub other_databases: BTreeMap<u64, u64>,
}

impl Summary {
    /// What was left out, one kind a line; empty if the entries are all there was.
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

    pub(super) fn skip(&mut self, skipped: Skipped) {
        let count = match skipped {
            Skipped::Array => &mut self.arrays,
            Skipped::Module => &mut self.module_values,
        };
        *count += 1;
    }
}
