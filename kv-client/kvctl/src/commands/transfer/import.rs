//! `import`: writes the entries of a file, of this tool or of another, or of a PostgreSQL table.
//!
//! Invariants:
//! - in a source that the user can edit, nothing is written from the first fault on, and the message says how to resume;
//! - in a dump or a PostgreSQL table, an entry that cannot be stored is reported and skipped;
//! - whatever the format, the same entries come of it.
//!
//! Not here: the formats (`import/`), lists of writes that also delete (batch), keys of Redis with their types (redis).

use std::path::{Path, PathBuf};

use bytes::Bytes;
use kv_backup::redis_values::Mode;
use kv_proto::limits::EXPIRES_MS_MAX;
use kv_proto::redis_rows::{collection_type, database};
use kv_view::human;
use serde_json::json;
use tokio::sync::mpsc::Receiver;
use tokio::task::{JoinHandle, spawn_blocking};

use self::collections::Collections;
use self::columns::Chosen;
use self::load::{Done, Loader};
use self::record::{Chunk, Fault, Places, Record, Sink};
use self::skipped::Skipped;
use self::source::Source;
use self::table::{Layout, Wanted};
use crate::commands::data::redis::import::TypedArgs;
use crate::commands::data::redis::is_url;
use crate::context::Context;
use crate::io::batch_format::{Encodings, usable_key, usable_value};
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::progress::Progress;

// Modules: sending, then what a file is, the formats, and what they share.
mod load;
mod collections;

mod source;
mod json;
mod table;
mod sqlite;
mod postgres;
mod dump;

mod header;
mod columns;
mod text;
mod skipped;
mod record;

#[cfg(test)]
mod tests;

/// Faults that `--dry-run` tells in full; the others are counted.
const FAULTS_SHOWN: usize = 10;

/// The end of a reader: what the source held that has no counterpart here.
type ReadResult = Result<Vec<String>, Failure>;

/// `import`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ImportArgs {
    /// The file to read; `-` for standard input; or a server, redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE] or postgres://USER@HOST/DATABASE
    file: PathBuf,
    /// What it is, if neither its name nor its first bytes tell
    #[arg(long = "format", value_name = "FORMAT")]
    file_format: Option<Source>,
    /// Read all of it and say what is wrong, and write nothing
    #[arg(long)]
    dry_run: bool,
    /// Begin at this line (in a SQLite file: row, in a dump: entry), to go on after a failure; those before it are not looked at
    #[arg(long, value_name = "LINE", default_value_t = 1)]
    from_line: u64,
    /// Put this before each key, in --key-encoding
    #[arg(long, short)]
    prefix: Option<String>,
    /// Leave keys as they are that exist already
    #[arg(long)]
    if_absent: bool,
    #[command(flatten)]
    chosen: Chosen,
    #[command(flatten)]
    layout: Layout,
    /// The table or view. Default in SQLite: `entries`, or the only one; in PostgreSQL (TABLE or SCHEMA.TABLE): the keyspace's name
    #[arg(long, value_name = "NAME")]
    table: Option<String>,
    /// The database of Redis, by its number; without it 0, or all with --typed and from a server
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

    /// Refuses the options that would have no effect on an import from PostgreSQL.
    fn check_postgres(&self) -> Result<(), Failure> {
        if self.from_line != 1 {
            let failure = Failure::usage("--from-line is not for PostgreSQL, whose rows have no fixed order");
            return Err(failure.advise("run the whole import again; --if-absent keeps the keys that exist"));
        }
        let options = [
            ("--format", self.file_format.is_some()),
            ("--database", self.database.is_some()),
            ("--typed", self.databases.is_for_file()?),
        ];
        let given = options.into_iter().find_map(|(option, is_given)| is_given.then_some(option));
        match given.or_else(|| self.layout.given_option()) {
            Some(option) => Err(Failure::usage(format!("{option} is not for an import from PostgreSQL"))),
            None => Ok(()),
        }
    }

    /// Refuses what would silently mean nothing for the databases of Redis.
    fn check_typed(&self) -> Result<(), Failure> {
        let given = [
            ("--dry-run", self.dry_run),
            ("--from-line", self.from_line != 1),
            ("--prefix", self.prefix.is_some()),
            ("--if-absent", self.if_absent),
        ];
        let Some((option, _)) = given.into_iter().find(|(_, is_given)| *is_given) else { return Ok(()) };
        let advice =
            if self.dry_run { "`kvctl redis check URL` tells what of a server would not work here" } else { "" };
        Err(Failure::usage(format!("{option} is not for an import into the databases of Redis")).advise(advice))
    }
}

/// The properties of a file or table that matter while its entries are written.
struct Origin {
    places: Places,
    /// The length of a text file, for the progress bar.
    text_bytes: Option<u64>,
    /// Whether an entry that cannot be stored is skipped, or stops the import.
    skips_faults: bool,
    /// Whether entries keep their places from one run to the next, as `--from-line` requires.
    can_resume: bool,
}

/// What a file held so far.
#[derive(Debug, Default)]
struct Seen {
    entries: u64,
    /// Of keys and values.
    bytes: u64,
    expired: u64,
    /// The file holds Redis collections, and the keyspace is no Redis database.
    has_stray_collections: bool,
    faults: u64,
    first_faults: Vec<String>,
    skipped: Skipped,
    warnings: Vec<String>,
    /// What the file held that has no counterpart here.
    left_out: Vec<String>,
}

/// What happens to each entry before it is written.
struct Change<'a> {
    prefix: &'a Bytes,
    now_ms: u64,
}

impl Change<'_> {
    /// The entry as it will be; None if it has expired.
    fn apply(&self, mut record: Record) -> Result<Option<Record>, String> {
        if record.expires_ms.is_some_and(|end| end <= self.now_ms) {
            return Ok(None);
        }
        if !self.prefix.is_empty() {
            record.key = [self.prefix.as_ref(), &record.key].concat().into();
        }
        record.key = usable_key(record.key)?;
        record.value = usable_value(record.value)?;
        match record.expires_ms {
            Some(end) if end > EXPIRES_MS_MAX => Err("it expires after the year 9999: leave expires_ms out".to_owned()),
            Some(_) | None => Ok(Some(record)),
        }
    }
}

impl Context {
    /// `import`.
    pub(crate) async fn import(&self, args: &ImportArgs) -> Result<Exit, Failure> {
        if let Some(url) = args.file.to_str().filter(|text| is_url(text)) {
            args.check_typed()?;
            return self.import_live(url, args.database, &args.databases).await;
        }
        let encodings = Encodings { key: self.global.key_encoding, value: self.global.value_encoding };
        if let Some(url) = args.file.to_str().filter(|text| postgres::is_url(text)) {
            args.check_postgres()?;
            let table = postgres::Table::new(url, args.table.as_deref(), &self.global.keyspace)?;
            let places = Places { file: table.name(), unit: "row" };
            let origin = Origin { places, text_bytes: None, skips_faults: true, can_resume: false };
            let chosen = args.chosen.clone();
            return self.load(args, origin, move |sink| table.read(&chosen, encodings, sink)).await;
        }
        source::refuse_unknown_url(&args.file)?;
        if args.databases.is_for_file()? {
            args.check_typed()?;
            return self.import_typed(&args.file, args.database, &args.databases).await;
        }
        let source = Source::of(&args.file, args.file_format).await?;
        let origin = Origin {
            places: source.places(&args.file),
            text_bytes: source::length(&args.file).filter(|_| source.is_text()),
            skips_faults: source.skips_faults(),
            can_resume: true,
        };
        let owned = args.clone();
        self.load(args, origin, move |sink| read_file(owned, source, encodings, sink)).await
    }

    /// Writes the entries that `read` yields, and prints the result.
    async fn load(
        &self,
        args: &ImportArgs,
        origin: Origin,
        read: impl FnOnce(&mut Sink) -> ReadResult + Send + 'static,
    ) -> Result<Exit, Failure> {
        let Origin { places, text_bytes, skips_faults, can_resume } = origin;
        // A dry run needs no cluster, but says so if there is one and the keyspace is not in it.
        if let Err(error) = self.here().routes().await
            && error.service().is_some_and(|error| error.reason() == "KEYSPACE_NOT_FOUND")
        {
            return Err(error.read("import"));
        }
        let mut prefix = args.prefix.as_deref().map(|prefix| self.key(prefix)).transpose()?.unwrap_or_default();
        // In a Redis database the prefix belongs before the Redis key, not before the key of each row.
        let mut collections = database(&self.global.keyspace)
            .map(|_| Collections::new(self.here(), args.mode(), std::mem::take(&mut prefix)));
        let progress = match text_bytes {
            Some(whole) => Progress::bytes(&self.output, whole),
            None => Progress::endless(&self.output),
        };
        let (mut chunks, reader) = begin_reading(places.clone(), args.from_line, read);
        let (mut loader, mut seen) = (Loader::new(self, args.if_absent), Seen::default());
        loader.can_resume = can_resume;
        while let Some(chunk) = loader.meanwhile(chunks.recv()).await? {
            let change = Change { prefix: &prefix, now_ms: human::now_ms() };
            chunk.warnings.iter().for_each(|warning| self.output.note(warning));
            seen.warnings.extend(chunk.warnings);
            for found in chunk.found {
                let found = found.and_then(|record| {
                    let place = record.place;
                    let key = if skips_faults { record.key.clone() } else { Bytes::new() };
                    let wrong =
                        |why: String| Fault { place, failure: places.fault(place, &skipped::with_key(&key, &why)) };
                    let Some(record) = change.apply(record).map_err(wrong)? else {
                        seen.expired += 1;
                        return Ok(None);
                    };
                    seen.bytes += (record.key.len() + record.value.len()) as u64;
                    let Some(collections) = &mut collections else {
                        seen.has_stray_collections |= collection_type(&record.value).is_some();
                        return Ok(Some(record));
                    };
                    let other = collections.take(record).map_err(wrong)?;
                    loader.open_elsewhere = collections.first_open_place();
                    Ok(other)
                });
                let added = match found {
                    Ok(Some(record)) if !args.dry_run => {
                        let (place, key, bytes) = (record.place, record.key.clone(), record.value.len());
                        loader.add(record).await?.map_or(Ok(1), |refusal| {
                            seen.bytes = seen.bytes.saturating_sub((key.len() + bytes) as u64);
                            Err(Fault {
                                place,
                                failure: places.fault(place, &skipped::with_key(&key, refusal.message())),
                            })
                        })
                    }
                    found => found.map(|record| u64::from(record.is_some())),
                };
                match added {
                    Ok(count) => seen.entries += count,
                    Err(fault) if args.dry_run => seen.note(&fault.failure),
                    Err(fault) if skips_faults => {
                        seen.skipped.add(&fault.failure, &self.output);
                        loader.skipped = seen.skipped.count;
                    }
                    Err(Fault { place, failure }) => return Err(loader.unread(Some(place), failure).await),
                }
            }
            if let Some(collections) = &mut collections {
                let completed = match loader.meanwhile(collections.write()).await? {
                    Ok(completed) => completed,
                    Err(failure) => return Err(loader.unread(None, failure).await),
                };
                seen.entries += completed.written + completed.existed;
                if !args.dry_run {
                    loader.done.written += completed.written;
                    loader.done.existed += completed.existed;
                }
                loader.open_elsewhere = collections.first_open_place();
            }
            progress.set(chunk.read.max(1), human::entries(seen.entries));
        }
        let read =
            reader.await.unwrap_or_else(|error| Err(Failure::local("read", Path::new(&places.file), &error.into())));
        match read {
            Ok(left_out) => seen.left_out = left_out,
            // The last of several faults.
            Err(failure) if args.dry_run && failure.exit == Exit::Usage && seen.entries + seen.faults > 0 => {
                seen.note(&failure);
            }
            Err(failure) => return Err(loader.unread(None, failure).await),
        }
        loader.finish().await?;
        if let Some(collections) = &mut collections {
            let failures = collections.finish(&places).await?;
            if args.dry_run {
                failures.iter().for_each(|failure| seen.note(failure));
            } else if let Some(failure) = collections::incomplete(&failures, &human::entries(loader.done.written)) {
                return Err(failure);
            }
        }
        drop(progress);
        seen.left_out.iter().for_each(|what| self.output.note(&format!("not taken over: {what}")));
        if seen.left_out.iter().any(|what| what.starts_with("streams") || what.starts_with("keys of database")) {
            self.output.note("--typed brings all of a dump of Redis, with its types, for clients of Redis");
        }
        if seen.has_stray_collections {
            self.output.note("the file holds Redis collections, which are usable only in a Redis database: import it with -k redis0, for example");
        }
        if !args.if_absent && loader.done.existed > 0 {
            self.output
                .note("existing consumers keep their positions: to import the file's, delete the consumer first");
        }
        if skips_faults && seen.faults > 0 {
            self.output.note("without --dry-run, entries that cannot be stored are skipped and the others are written");
        }
        if args.dry_run { self.show_seen(&seen) } else { self.show_done(&seen, loader.done) }
    }

    fn show_seen(&self, seen: &Seen) -> Result<Exit, Failure> {
        let json = json!({
            "dry_run": true,
            "entries": seen.entries,
            "bytes": seen.bytes,
            "expired": seen.expired,
            "faults": seen.faults,
            "first_faults": seen.first_faults,
            "left_out": seen.left_out,
            "warnings": seen.warnings,
        });
        self.output.show(json, |_| {
            let mut lines = seen.first_faults.clone();
            let more = seen.faults.saturating_sub(lines.len() as u64);
            lines.extend((more > 0).then(|| format!("and {} more", human::grouped(more))));
            lines.push(format!(
                "{}{}",
                seen.text(),
                match seen.faults {
                    0 => "; nothing was written".to_owned(),
                    faults => format!("; {} at fault; nothing was written", human::grouped(faults)),
                }
            ));
            lines.join("\n")
        })?;
        Ok(if seen.faults == 0 { Exit::Ok } else { Exit::Usage })
    }

    fn show_done(&self, seen: &Seen, done: Done) -> Result<Exit, Failure> {
        let Done { written, existed } = done;
        let json = json!({
            "entries": written,
            "bytes": seen.bytes,
            "expired": seen.expired,
            "existed": existed,
            "skipped": seen.skipped.count,
            "first_skipped": seen.skipped.first,
            "left_out": seen.left_out,
            "warnings": seen.warnings,
        });
        self.output.show(json, |_| {
            let existed = if existed == 0 { String::new() } else { format!("; {} existed", human::entries(existed)) };
            format!("{} written{existed}{}{}", human::entries(written), seen.expired_text(), seen.skipped.summary())
        })?;
        Ok(seen.skipped.exit())
    }
}

impl Seen {
    fn note(&mut self, fault: &Failure) {
        self.faults += 1;
        if self.first_faults.len() < FAULTS_SHOWN {
            self.first_faults.push(fault.to_string());
        }
    }

    fn text(&self) -> String {
        format!("{} of {}{}", human::entries(self.entries), human::size(self.bytes), self.expired_text())
    }

    fn expired_text(&self) -> String {
        match self.expired {
            0 => String::new(),
            expired => format!("; {} left out that had expired", human::grouped(expired)),
        }
    }
}

/// Reads on a thread of its own: parsers of tables and databases wait for their files.
fn begin_reading(
    places: Places,
    from_line: u64,
    read: impl FnOnce(&mut Sink) -> ReadResult + Send + 'static,
) -> (Receiver<Chunk>, JoinHandle<ReadResult>) {
    let (mut sink, chunks) = record::way(places, from_line);
    let reader = spawn_blocking(move || {
        let read = read(&mut sink);
        sink.flush()?;
        read
    });
    (chunks, reader)
}

/// Reads all of a file; tells what has no counterpart here.
fn read_file(args: ImportArgs, source: Source, encodings: Encodings, sink: &mut Sink) -> ReadResult {
    let ImportArgs { file, chosen, layout, table, database, .. } = args;
    match source {
        Source::Jsonl => json::read(&file, &chosen, encodings, sink)?,
        Source::Csv | Source::Tsv => table::read(&file, &Wanted { chosen, layout, encodings }, sink)?,
        Source::Sqlite => sqlite::read(&file, table.as_deref(), &chosen, encodings, sink)?,
        Source::Rdb => return dump::read_redis(&file, database.unwrap_or(0), sink),
        Source::Etcd => return dump::read_etcd(&file, sink),
    }
    Ok(Vec::new())
}
