//! Refuses the options of `kvctl import` that do not apply to its source or its destination.

use super::ImportArgs;
use super::source::SourceFormat;
use crate::io::exit::Failure;

impl ImportArgs {
    /// Refuses the options that would have no effect on an import from PostgreSQL.
    pub(super) fn check_postgres(&self) -> Result<(), Failure> {
        if self.from_line != 1 {
            let failure = Failure::usage("--from-line does not apply to PostgreSQL, whose rows have no fixed order");
            return Err(failure.advise("run the whole import again; --if-absent keeps the keys that exist"));
        }
        let options = [
            ("--format", self.file_format.is_some()),
            ("--from-key", self.sort.from_key.is_some()),
            ("--resume-token", self.resume_token.is_some()),
            ("--database", self.database.is_some()),
            ("--typed", self.databases.is_for_file()?),
        ];
        let given = options.into_iter().find_map(|(option, is_given)| is_given.then_some(option));
        match given.or_else(|| self.layout.given_option()) {
            Some(option) => Err(Failure::usage(format!("{option} does not apply to an import from PostgreSQL"))),
            None => Ok(()),
        }
    }

    /// Refuses the options that select columns if the file has none.
    pub(super) fn check_columns(&self, source: SourceFormat) -> Result<(), Failure> {
        let (given, what) = match source {
            SourceFormat::JsonObject => {
                let key_column = self.chosen.key_column.as_ref().map(|_| "--key-column");
                (key_column.or_else(|| self.chosen.expiry_option()), "--format json-object")
            }
            SourceFormat::Rdb | SourceFormat::Etcd | SourceFormat::EtcdJson => (self.chosen.expiry_option(), "a dump"),
            SourceFormat::Jsonl | SourceFormat::Csv | SourceFormat::Tsv | SourceFormat::Sqlite => return Ok(()),
        };
        given.map_or(Ok(()), |option| Err(Failure::usage(format!("{option} does not apply to {what}"))))
    }

    /// Refuses the options that would leave an etcd keyspace with a part of a snapshot.
    pub(super) fn check_migration(&self) -> Result<(), Failure> {
        let given = [
            ("--from-line", self.from_line != 1),
            ("--from-key", self.sort.from_key.is_some()),
            ("--resume-token", self.resume_token.is_some()),
            ("--if-absent", self.if_absent),
        ];
        let Some((option, _)) = given.into_iter().find(|(_, is_given)| *is_given) else { return Ok(()) };
        let failure = Failure::usage(format!("{option} does not apply to an etcd snapshot for an etcd keyspace"));
        Err(failure.advise("import the whole snapshot into a new keyspace; after an interruption, repeat that command"))
    }

    /// Refuses the options that would have no effect on an import into the Redis databases.
    pub(super) fn check_typed(&self) -> Result<(), Failure> {
        let given = [
            ("--dry-run", self.dry_run),
            ("--from-line", self.from_line != 1),
            ("--from-key", self.sort.from_key.is_some()),
            ("--resume-token", self.resume_token.is_some()),
            ("--prefix", self.prefix.is_some()),
            ("--if-absent", self.if_absent),
        ];
        let given = given.into_iter().find_map(|(option, is_given)| is_given.then_some(option));
        let Some(option) = given.or_else(|| self.chosen.expiry_option()) else { return Ok(()) };
        let advice = if self.dry_run { "`kvctl redis check URL` checks a server for compatibility" } else { "" };
        Err(Failure::usage(format!("{option} does not apply to an import into the Redis databases")).advise(advice))
    }
}
