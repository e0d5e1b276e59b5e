//! `kvctl import`: loads entries into a keyspace from JSON, CSV, SQLite, a Redis or etcd dump, or a PostgreSQL table.
//!
//! Invariants:
//! - in a source that the user can edit, the first invalid entry stops the import, and the error says how to resume;
//! - in a dump or a PostgreSQL table, an entry that cannot be stored is reported and skipped, except that an etcd
//!   keyspace takes all of an etcd snapshot or nothing (`migration`);
//! - the same data yields the same entries in every format.
//!
//! Not here: parsing the formats and sorting a large file (the submodules), files that also delete keys (`batch`), Redis migration with types
//! (`redis::import`).

use std::path::{Path, PathBuf};

use bytes::Bytes;
use kv_backup::redis_values::Mode;
use kv_client::ServiceError;
use kv_proto::redis_rows::{collection_type, database};
use kv_proto::timestamp;
use kv_view::human;
use tokio::sync::mpsc::Receiver;
use tokio::task::{JoinHandle, spawn_blocking};

use self::collections::Collections;
use self::load::Loader;
use self::migration::Migration;
use self::record::{BlockingInput, Chunk, LeftOut, Locator, Record, RecordError, Sink};
use self::report::{ERRORS_SHOWN_MAX, InputStats};
use self::selection::ColumnArgs;
use self::sorting::SortArgs;
use self::source::SourceFormat;
use self::table::{CsvLayout, CsvOptions};
use self::transform::RecordTransform;
use crate::commands::resume::{Destination, ResumeToken, Resumption, SourceProof};
use crate::commands::transfer::redis::address::is_url;
use crate::commands::transfer::redis::import::TypedArgs;
use crate::commands::write_rules::WriteRules;
use crate::context::Context;
use crate::io::batch_format::Encodings;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::progress::Progress;

// The writers come first, then the readers, and their shared modules.
pub(crate) mod fuzzing;
mod options;
mod migration;
mod report;
mod sorting;
mod external_sort;
mod load;
mod consumers;
mod transform;
mod collections;

mod json;
mod table;
mod sqlite;
mod postgres;
mod dump;

mod source;
mod header;
mod columns;
mod json_entry;
mod etcd_json;
mod json_stream;
mod selection;
mod text;
mod skipped;
mod record;

#[cfg(test)]
mod tests;

const RESTART_HINT: &str = "import the whole source again, without --from-line, --from-key and --resume-token";

/// The result of a reader.
type ReadResult = Result<LeftOut, Failure>;

/// Arguments of `import`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ImportArgs {
    /// The file to read; `-` for standard input; or a server, redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE] or
    /// postgres://USER@HOST/DATABASE
    file: PathBuf,
    /// File format. Default: inferred from the file's first bytes or extension
    #[arg(long = "format", value_name = "FORMAT")]
    file_format: Option<SourceFormat>,
    /// Validate the whole input without writing
    #[arg(long)]
    dry_run: bool,
    /// Skip to this line (SQLite: row; dump: entry), to resume after a failure
    #[arg(long, value_name = "LINE", default_value_t = 1)]
    from_line: u64,
    /// From the hint of a failed import: refuse to resume it if its source or its keyspace has changed
    #[arg(long, value_name = "TOKEN")]
    resume_token: Option<ResumeToken>,
    /// Prefix to add to each key, in --key-encoding
    #[arg(long, short)]
    prefix: Option<String>,
    /// Do not overwrite existing keys
    #[arg(long)]
    if_absent: bool,
    #[command(flatten)]
    sort: SortArgs,
    #[command(flatten)]
    chosen: ColumnArgs,
    #[command(flatten)]
    layout: CsvLayout,
    /// The table or view. Default in SQLite: `entries`, or the only one; in PostgreSQL (TABLE or SCHEMA.TABLE): the
    /// keyspace's name
    #[arg(long, value_name = "NAME")]
    table: Option<String>,
    /// Redis database number. Default: 0, or all databases with --typed or from a server
    #[arg(long, value_name = "NUMBER")]
    database: Option<u64>,
    #[command(flatten)]
    databases: TypedArgs,
}

impl ImportArgs {
    fn mode(&self) -> Mode {
        match (self.dry_run, self.if_absent) {
            (true, _) => Mode::DryRun,
            (false, true) => Mode::IfAbsent,
            (false, false) => Mode::Replace,
        }
    }

    fn resumption(&self) -> Resumption<'_> {
        Resumption { from_line: self.from_line, from_key: self.sort.from_key.as_deref(), token: self.resume_token }
    }
}

/// The properties of a file or table that matter while its entries are written.
struct SourceInfo {
    locator: Locator,
    /// The length of a text file, for the progress bar.
    text_bytes: Option<u64>,
    /// The length of a regular file. Other sources are not sorted, so that their entries appear as they arrive.
    file_bytes: Option<u64>,
    /// Whether an entry that cannot be stored is skipped, or stops the import.
    skips_invalid: bool,
    /// Whether entries keep their positions from one run to the next, as `--from-line` requires.
    can_resume: bool,
}

impl Context {
    /// Runs `import`.
    pub(crate) async fn import(&self, args: &ImportArgs) -> Result<Exit, Failure> {
        if let Some(url) = args.file.to_str().filter(|text| is_url(text)) {
            args.check_typed()?;
            return self.import_live(url, args.database, &args.databases).await;
        }
        args.chosen.expiry_fields().map_err(Failure::usage)?;
        let encodings = Encodings { key: self.global.key_encoding, value: self.global.value_encoding };
        if let Some(url) = args.file.to_str().filter(|text| postgres::is_url(text)) {
            args.check_postgres()?;
            let table = postgres::Table::new(url, args.table.as_deref(), &self.global.keyspace)?;
            let table = table.for_redis(self.here().holds_redis_rows().await.unwrap_or(false));
            let locator = Locator { file: table.name(), unit: "row" };
            let origin =
                SourceInfo { locator, text_bytes: None, file_bytes: None, skips_invalid: true, can_resume: false };
            let chosen = args.chosen.clone();
            // A later keyspace would get keys but no recovery marker, so its mirror would replace the table.
            let _binding = self.bind_keyspace().await;
            let table = table.with_destination((!args.dry_run).then(|| self.here()));
            let source = table.clone();
            let read = move |sink: &mut Sink| source.read(&chosen, encodings, sink).map(LeftOut::from);
            return table.finish(self, self.load(args, origin, read).await?).await;
        }
        source::refuse_unknown_url(&args.file)?;
        if args.databases.is_for_file()? {
            args.check_typed()?;
            return self.import_typed(&args.file, args.database, &args.databases).await;
        }
        let source = SourceFormat::of(&args.file, args.file_format).await?;
        args.check_columns(source)?;
        if source == SourceFormat::Etcd && self.is_etcd_destination(args.dry_run).await? {
            args.check_migration()?;
            let migration = Migration {
                file: &args.file,
                prefix: args.prefix.as_deref().map(|prefix| self.key(prefix)).transpose()?.unwrap_or_default(),
                is_dry_run: args.dry_run,
            };
            return Box::pin(self.migrate(&migration)).await;
        }
        let file_bytes = source::length(&args.file).filter(|_| args.file.as_os_str() != "-");
        let origin = SourceInfo {
            locator: source.locator(&args.file),
            text_bytes: file_bytes.filter(|_| source.is_text()),
            file_bytes,
            skips_invalid: source.skips_invalid(),
            can_resume: true,
        };
        let owned = args.clone();
        self.load(args, origin, move |sink| read_file(owned, source, encodings, sink)).await
    }

    /// Writes the entries that `read` yields, and prints the result.
    async fn load(
        &self,
        args: &ImportArgs,
        origin: SourceInfo,
        read: impl FnOnce(&mut Sink) -> ReadResult + Send + 'static,
    ) -> Result<Exit, Failure> {
        let destination = Destination::new(self, &self.global.keyspace, RESTART_HINT);
        match Box::pin(self.load_into(&destination, args, origin, read)).await {
            Err(failure) if !args.dry_run => Err(destination.correct_hint(failure).await),
            result => result,
        }
    }

    async fn load_into(
        &self,
        destination: &Destination<'_>,
        args: &ImportArgs,
        origin: SourceInfo,
        read: impl FnOnce(&mut Sink) -> ReadResult + Send + 'static,
    ) -> Result<Exit, Failure> {
        let SourceInfo { locator, text_bytes, file_bytes, skips_invalid, can_resume } = origin;
        // A dry run works without a cluster, but a reachable cluster must have the keyspace.
        let keyspace_id = match self.here().routes().await {
            Err(error) if matches!(error.service(), Some(ServiceError::KeyspaceNotFound { .. })) => {
                return Err(error.read("import"));
            }
            routes => routes.ok().map(|routes| routes.keyspace()),
        };
        let is_redis = match keyspace_id {
            Some(_) => self.holds_redis_rows("import").await?,
            None => database(&self.global.keyspace).is_some(),
        };
        let mut prefix = args.prefix.as_deref().map(|prefix| self.key(prefix)).transpose()?.unwrap_or_default();
        let proof = SourceProof::new(args.resumption(), &prefix, RESTART_HINT)?;
        if let Some(token) = args.resume_token {
            destination.bind_to(token.keyspace).await?;
        } else if keyspace_id.is_some() {
            destination.bind().await.map_err(|error| error.read("import"))?;
        }
        // In a Redis database the prefix belongs before the Redis key, not before the key of each row.
        let mut collections = is_redis.then(|| Collections::new(self.here(), args.mode(), std::mem::take(&mut prefix)));
        if collections.is_some() && args.sort.from_key.is_some() {
            return Err(Failure::usage("--from-key does not apply to an import into a Redis database"));
        }
        let first_key = self.first_key(&args.sort).await?;
        let mut sortable_bytes = file_bytes.filter(|_| args.mode() == Mode::Replace && collections.is_none());
        let mut sorting = None;
        let mut progress = match text_bytes {
            Some(whole) => Progress::bytes(&self.output, whole),
            None => Progress::endless(&self.output),
        };
        let (mut chunks, reader) = begin_reading(locator.clone(), proof.first_line(), read);
        let mut loader = Loader::new(self, destination, proof, args.if_absent);
        let mut stats = InputStats::default();
        let mut rules =
            if keyspace_id.is_none() && args.dry_run { WriteRules::Ordinary } else { WriteRules::NotFetched };
        loader.can_resume = can_resume;
        while let Some(mut chunk) = loader.drive_until(chunks.recv()).await? {
            loader.admit(&mut chunk).await?;
            if chunk.found.iter().any(Result::is_ok) && !args.dry_run {
                destination.bind().await.map_err(|error| error.write("import"))?;
            }
            if let Some(file_bytes) = sortable_bytes.take_if(|_| !chunk.found.is_empty()) {
                sorting = self.begin_sorting(&args.sort, file_bytes, &chunk, prefix.len()).await?;
                if sorting.is_some() {
                    loader.expect_sorted();
                }
            }
            for record in chunk.found.iter().flatten() {
                rules.prepare(self, &record.value, record.expires_ms.is_some()).await;
            }
            let transform = RecordTransform {
                prefix: &prefix,
                now_ms: timestamp::now_ms(),
                drops_expiry: args.chosen.no_expiry,
                rules,
            };
            loader.shares_positions = chunk.shares_lines;
            chunk.warnings.iter().for_each(|warning| self.output.note(warning));
            stats.warnings.extend(chunk.warnings);
            for found in chunk.found {
                let found = found.and_then(|record| {
                    let Record { position, expires_ms, .. } = record;
                    let key = if skips_invalid { record.key.clone() } else { Bytes::new() };
                    let wrong = |why: String| RecordError {
                        position,
                        failure: locator.fault(position, &skipped::with_key(&key, &why)),
                    };
                    let Some(record) = transform.apply(record).map_err(wrong)? else {
                        if let Some(warning) = stats.count_expired(expires_ms) {
                            self.output.note(warning);
                        }
                        return Ok(None);
                    };
                    if first_key.as_ref().is_some_and(|first| first.follows(&record.key)) {
                        return Ok(None);
                    }
                    stats.bytes += (record.key.len() + record.value.len()) as u64;
                    stats.expiring += u64::from(record.expires_ms.is_some());
                    let Some(collections) = &mut collections else {
                        stats.has_stray_collections |= collection_type(&record.value).is_some();
                        return Ok(Some(record));
                    };
                    let other = collections.take(record).map_err(wrong)?;
                    loader.open_elsewhere = collections.first_open_position();
                    Ok(other)
                });
                let added = match (found, &mut sorting) {
                    (Ok(Some(record)), Some(sorting)) => {
                        sorting.push(&record);
                        Ok(1)
                    }
                    (Ok(Some(record)), None) if !args.dry_run => {
                        let refusal = loader.add(record.clone()).await?;
                        refusal.map_or(Ok(1), |refusal| Err(refused(&locator, &mut stats, &record, &refusal)))
                    }
                    (found, _) => found.map(|record| u64::from(record.is_some())),
                };
                match added {
                    Ok(count) => stats.entries += count,
                    Err(fault) if args.dry_run => stats.note(&fault.failure),
                    Err(fault) if skips_invalid => {
                        stats.skipped.add(&fault.failure, &self.output);
                        loader.skipped = stats.skipped.count;
                    }
                    Err(RecordError { position, failure }) => return Err(loader.abort(Some(position), failure).await),
                }
            }
            if let Some(collections) = &mut collections {
                let completed = match loader.drive_until(collections.write()).await? {
                    Ok(completed) => completed,
                    Err(failure) => return Err(loader.abort(None, failure).await),
                };
                stats.entries += completed.written + completed.existed;
                if !args.dry_run {
                    loader.done.written += completed.written;
                    loader.done.existed += completed.existed;
                }
                loader.open_elsewhere = collections.first_open_position();
            }
            let mut message = human::entries(stats.entries);
            if let Some(unspilled) = sorting.take() {
                sorting = Some(unspilled.spill_if_full().await?);
                message.insert_str(0, "sorting: ");
            }
            progress.set(chunk.read.max(1), message);
        }
        let read =
            reader.await.unwrap_or_else(|error| Err(Failure::local("read", Path::new(&locator.file), &error.into())));
        match read {
            Ok(left_out) => {
                loader.proof.verify()?;
                stats.expired += left_out.expired;
                stats.left_out = left_out;
            }
            // Report the fatal error together with the earlier results.
            Err(failure) if args.dry_run && failure.exit == Exit::Usage && stats.entries + stats.faults > 0 => {
                stats.note(&failure);
            }
            Err(failure) => return Err(loader.abort(None, failure).await),
        }
        if let Some(sorting) = sorting {
            drop(progress);
            progress = Progress::share(&self.output, stats.entries);
            let skip = |record: &Record, refusal: &Failure| {
                let RecordError { failure, .. } = refused(&locator, &mut stats, record, refusal);
                if !skips_invalid {
                    return Err(failure);
                }
                stats.skipped.add(&failure, &self.output);
                Ok(())
            };
            loader = sorting.write(loader, &progress, skip).await?;
        }
        loader.finish().await?;
        if let Some(collections) = &mut collections {
            let failures = collections.finish(&locator).await?;
            if args.dry_run {
                failures.iter().for_each(|failure| stats.note(failure));
            } else if let Some(failure) = collections::incomplete(&failures, &human::entries(loader.done.written)) {
                return Err(failure);
            }
        }
        drop(progress);
        if !args.dry_run {
            destination.confirm().await?;
        }
        stats.left_out.descriptions.iter().for_each(|what| self.output.note(&format!("not imported: {what}")));
        if stats.left_out.needs_typed_import {
            self.output.note("--typed imports a whole Redis dump with its types, for Redis clients");
        }
        if stats.expiring > 0 {
            self.output.note(&format!("the source sets an expiry time for {}", human::entries(stats.expiring)));
        }
        if stats.has_stray_collections {
            self.output.note("the file holds Redis collections, which are usable only in a Redis database: import it with -k redis0, for example");
        }
        if !args.if_absent && loader.done.existed > 0 {
            self.output
                .note("existing consumers keep their positions: to import the file's, delete the consumer first");
        }
        if skips_invalid && stats.faults > 0 {
            self.output.note("without --dry-run, entries that cannot be stored are skipped and the others are written");
        }
        if args.dry_run { self.show_validation(&stats, true) } else { self.show_import_result(&stats, loader.done) }
    }
}

/// Removes an entry that the keyspace has refused from the statistics, and returns an error with its position.
fn refused(locator: &Locator, stats: &mut InputStats, record: &Record, refusal: &Failure) -> RecordError {
    let Record { position, ref key, ref value, .. } = *record;
    stats.bytes = stats.bytes.saturating_sub((key.len() + value.len()) as u64);
    RecordError { position, failure: locator.fault(position, &skipped::with_key(key, refusal.message())) }
}

/// Runs `read` on a separate thread, because the CSV and database parsers use blocking I/O.
fn begin_reading(
    locator: Locator,
    from_line: u64,
    read: impl FnOnce(&mut Sink) -> ReadResult + Send + 'static,
) -> (Receiver<Chunk>, JoinHandle<ReadResult>) {
    let (mut sink, chunks) = record::sink_channel(locator, from_line);
    let reader = spawn_blocking(move || {
        let read = read(&mut sink);
        sink.flush()?;
        read
    });
    (chunks, reader)
}

/// Reads a whole file with the reader for its format.
fn read_file(args: ImportArgs, source: SourceFormat, encodings: Encodings, sink: &mut Sink) -> ReadResult {
    let ImportArgs { file, chosen, layout, table, database, .. } = args;
    match source {
        SourceFormat::Jsonl => json::read(&file, &chosen, encodings, sink)?,
        SourceFormat::JsonObject => json::read_flat(&file, sink)?,
        SourceFormat::Csv | SourceFormat::Tsv => table::read(&file, &CsvOptions { chosen, layout, encodings }, sink)?,
        SourceFormat::Sqlite => sqlite::read(&file, table.as_deref(), &chosen, encodings, sink)?,
        SourceFormat::EtcdJson => etcd_json::read(BlockingInput::open(&file, sink.bridge())?, sink)?,
        SourceFormat::Rdb => return dump::read_redis(&file, database.unwrap_or(0), sink),
        SourceFormat::Etcd => return dump::read_etcd(&file, sink).map(LeftOut::from),
    }
    Ok(LeftOut::default())
}
