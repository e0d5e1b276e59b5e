//! `kvctl export`: writes a snapshot of a keyspace to a JSON Lines, CSV, TSV or SQLite file.
//!
//! Invariants:
//! - the file appears only when it is complete: it is written under a temporary name and then renamed;
//! - all entries come from one snapshot, unless `--no-snapshot` is set.
//!
//! Not here: encoding the formats (`writer`), listing keys on a terminal (`scan`).

use std::fs::{OpenOptions, Permissions};
use std::io::{self, IsTerminal as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kv_backup::create::SnapshotPins;
use kv_backup::keyspaces::serving;
use kv_backup::standby::{StandbyState, is_standby};
use kv_client::latest::bulk::Limiter;
use kv_client::{Consistency, Scan};
use kv_proto::limits::PAGE_ENTRIES_MAX;
use kv_proto::reserved_keys::{Copied, Row};
use kv_proto::timestamp;
use kv_proto::timestamp::Timestamp;
use kv_view::doctor::redis_values::key_list;
use kv_view::entries::is_listed;
use kv_view::human;
use serde_json::json;
use tempfile::NamedTempFile;
use tokio::task::{JoinHandle, spawn_blocking};

use self::collections::{Collections, Selection};
use self::writer::{ExportEntry, Formulas, Target, Writer};
use crate::commands::diagnose::doctor::restores;
use crate::context::Context;
use crate::context::options::ConsistencyArg;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::file_format::{self, FileFormat};
use crate::io::progress::Progress;

mod collections;
mod journals;
mod writer;

const READING_PAGES: &str = "export of a Redis collection (its pages lie outside every key prefix)";

/// An export holds the keyspace's data, so only its owner can read it.
const MODE: u32 = 0o600;

/// Arguments of `export`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ExportArgs {
    /// The file to write; `-` for standard output
    file: PathBuf,
    /// File format. Default: inferred from the file extension
    #[arg(long = "format", value_name = "FORMAT")]
    file_format: Option<FileFormat>,
    /// Key prefix, in --key-encoding
    #[arg(long, short, conflicts_with_all = ["start", "end"])]
    prefix: Option<String>,
    /// Start of the range, inclusive
    #[arg(long)]
    start: Option<String>,
    /// End of the range, exclusive
    #[arg(long)]
    end: Option<String>,
    /// Replace the file if it exists
    #[arg(long)]
    overwrite: bool,
    /// In CSV and TSV, do not put an apostrophe before text that begins with =, +, - or @; a spreadsheet may then
    /// evaluate it
    #[arg(long)]
    raw: bool,
    /// Read the latest state page by page, for a keyspace that cannot take a snapshot; stop its writers first. With
    /// `--consistency stale` it needs no quorum, and may lack the latest writes
    #[arg(long)]
    no_snapshot: bool,
}

impl ExportArgs {
    /// Returns the format to write. Refuses a connection string, unless it is also the name of a file that can be
    /// written.
    fn format(&self) -> Result<FileFormat, Failure> {
        let format = self.file_format.or_else(|| FileFormat::of_name(&self.file));
        if file_format::is_connection_string(&self.file) && (format.is_none() || !directory_of(&self.file).is_dir()) {
            let failure = Failure::usage("export writes a local file, not to a URL or a database");
            return Err(failure.advise("use `kvctl mirror` for PostgreSQL, or `kvctl backup create` for S3"));
        }
        match format {
            Some(format) => Ok(format),
            None if self.file.as_os_str() == "-" => Ok(FileFormat::Jsonl),
            None => Err(file_format::unknown_format(&self.file)),
        }
    }
}

/// Counts of the exported data.
#[derive(Clone, Copy, Debug, Default)]
struct ExportCounts {
    /// The number of entries, without Redis scripts and the internal rows of Redis values.
    entries: u64,
    /// The total size of keys and values.
    bytes: u64,
}

impl ExportCounts {
    fn text(self) -> String {
        format!("{} of {}", human::entries(self.entries), human::size(self.bytes))
    }
}

impl Context {
    /// Runs `export`.
    pub(crate) async fn export(&self, args: &ExportArgs) -> Result<Exit, Failure> {
        let is_stream = args.file.as_os_str() == "-";
        let format = args.format()?;
        let (scan, selection) = self.exported(args)?;
        let write_failure = |error: io::Error| Failure::local("write", Path::new(&written_name(&args.file)), &error);
        let (writer, destination) = open(args, format)?;
        let unfinished = restores::of_keyspaces(&self.client, [&self.global.keyspace]).await;
        let mut warnings: Vec<_> =
            unfinished.iter().map(|finding| format!("{}, and so does this export", finding.what)).collect();
        let alert = |warning: &String| self.output.alert(&format!("warning: {warning}"));
        warnings.iter().for_each(alert);
        let mut pins = SnapshotPins::default();
        let at = match self.global.consistency {
            _ if args.no_snapshot => None,
            ConsistencyArg::Snapshot(at) => Some(Timestamp(at)),
            ConsistencyArg::Linearizable | ConsistencyArg::Lease | ConsistencyArg::Stale(_) | ConsistencyArg::Now => {
                Some(pins.take_one(&self.here(), "export").await.map_err(|error| error.read("take a snapshot"))?)
            }
        };
        let latest = if let ConsistencyArg::Stale(max) = self.global.consistency {
            Consistency::Stale { max: max.unwrap_or_default() }
        } else {
            Consistency::Linearizable
        };
        let consistency = at.map_or(latest, |at| Consistency::Snapshot { at });
        let scan = scan.consistency(consistency);
        let limiter = Limiter::new(self.global.timeout);
        let is_redis = self.holds_redis_rows("export").await?;
        let mut collections = Collections::new(self.here(), is_redis, consistency, selection);
        let is_shown = is_stream && io::stdout().is_terminal();
        let progress = if is_shown { Progress::none() } else { Progress::endless(&self.output) };
        let mut cursor = None;
        let mut counts = ExportCounts::default();
        let copy = async {
            // A page is written while the next one is read.
            let mut writing = spawn_blocking(move || Ok(writer));
            loop {
                let page = limiter.read_page(&scan, PAGE_ENTRIES_MAX, cursor.take()).await;
                let (entries, next_page) = page.map_err(|error| error.read("export"))?;
                let now = timestamp::now_ms();
                let entries = entries
                    .into_iter()
                    .filter(|entry| Row::of(entry).class(is_redis).handling().copied != Copied::Never);
                let entries = entries.map(|entry| (entry.expiry_time_ms(now), entry.into()));
                let mut exported: Vec<ExportEntry> =
                    entries.map(|(expires_ms, entry)| ExportEntry::new(entry, expires_ms)).collect();
                collections.sift(&mut exported);
                let keys = exported.iter().filter(|entry| is_listed(&entry.key, is_redis));
                counts.entries += keys.count() as u64;
                let mut next = Some(exported);
                while let Some(rows) = next {
                    counts.bytes += rows.iter().map(ExportEntry::len).sum::<u64>();
                    let mut writer = join(writing).await.map_err(write_failure)?;
                    writing = spawn_blocking(move || writer.write(&rows).map(|()| writer));
                    progress.set(counts.entries, counts.text());
                    next = collections.next_rows().await.map_err(|error| advise_on_pages(error.read(READING_PAGES)))?;
                }
                cursor = next_page;
                if cursor.is_none() {
                    break;
                }
            }
            join(writing).await.map_err(write_failure)
        };
        let writer = tokio::select! {
            copied = copy => copied?,
            never = pins.keep() => match never {},
        };
        let standby = self.standby_warning(consistency).await;
        warnings.extend(standby.inspect(alert));
        drop(pins);
        join(spawn_blocking(|| writer.finish())).await.map_err(write_failure)?;
        destination.commit(args.overwrite)?;
        drop(progress);
        let exit = self.report_damaged(&collections.damaged);
        if is_stream {
            self.output.note(&counts.text());
            return Ok(exit);
        }
        let file = args.file.display().to_string();
        let snapshot = at.map(|at| at.0.to_string());
        let ExportCounts { entries, bytes } = counts;
        let json =
            json!({ "file": file, "entries": entries, "bytes": bytes, "snapshot": snapshot, "warnings": warnings });
        self.output.show(json, |_| format!("{} in {file}", counts.text()))?;
        Ok(exit)
    }

    /// Warns if the keyspace is a standby, and the export may not be a state that the primary had.
    async fn standby_warning(&self, consistency: Consistency) -> Option<String> {
        let name = &self.global.keyspace;
        let state = match StandbyState::read(&self.here(), consistency).await {
            Ok(None) => self.is_standby().await.then_some(StandbyState::Waiting),
            Ok(state) => state,
            Err(_) => self.is_standby().await.then_some(StandbyState::Unknown),
        };
        if state == Some(StandbyState::Following) && !matches!(consistency, Consistency::Snapshot { .. }) {
            return Some(format!(
                "keyspace {name} is a standby, so this export is consistent only if its replication was stopped"
            ));
        }
        state?.warning(name, "this export")
    }

    /// Needs the permission to observe, which an export does not, so it is asked only if no bookmark was read.
    async fn is_standby(&self) -> bool {
        let listed = serving(&self.client).await.unwrap_or_default();
        listed.iter().any(|one| one.name == self.global.keyspace && one.link.as_ref().is_some_and(is_standby))
    }

    fn report_damaged(&self, keys: &[Bytes]) -> Exit {
        if keys.is_empty() {
            return Exit::Ok;
        }
        self.output.note(&format!(
            "the pages of these Redis keys are missing, so they cannot be imported: {}",
            key_list(keys)
        ));
        Exit::Problems
    }

    fn exported(&self, args: &ExportArgs) -> Result<(Scan, Selection), Failure> {
        let key = |text: &Option<String>| text.as_deref().map_or(Ok(Bytes::new()), |text| self.key(text));
        let selection = Selection { prefix: key(&args.prefix)?, start: key(&args.start)?, end: key(&args.end)? };
        let scan = self.here().scan().prefix(&selection.prefix).start(&selection.start).end(&selection.end);
        Ok((scan, selection))
    }
}

fn directory_of(file: &Path) -> &Path {
    file.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn written_name(file: &Path) -> String {
    if file.as_os_str() == "-" { "standard output".to_owned() } else { file.display().to_string() }
}

/// Awaits the result of a blocking write.
async fn join<T>(work: JoinHandle<io::Result<T>>) -> io::Result<T> {
    work.await?
}

/// Where the export is being written.
enum Destination {
    /// Directly to a pipe, a device or standard output.
    Stream,
    /// To a temporary file, which is renamed to this path at the end.
    TempFile(NamedTempFile, PathBuf, FileFormat),
}

impl Destination {
    fn commit(self, overwrite: bool) -> Result<(), Failure> {
        let Self::TempFile(written, file, format) = self else { return Ok(()) };
        let write_failure = |error: io::Error| Failure::local("write", &file, &error);
        written.as_file().sync_all().map_err(write_failure)?;
        let takes_name = overwrite || !file.exists();
        let _lock = if format == FileFormat::Sqlite && takes_name { journals::remove(&file)? } else { None };
        let named = if overwrite { written.persist(&file) } else { written.persist_noclobber(&file) };
        match named {
            Ok(_) => Ok(()),
            Err(error) if error.error.kind() == io::ErrorKind::AlreadyExists => Err(exists(&file)),
            Err(error) => Err(write_failure(error.error)),
        }
    }
}

/// Explains a missing permission, whose error names an internal row.
fn advise_on_pages(failure: Failure) -> Failure {
    if !failure.is_access_denied() || failure.is_unauthenticated() {
        return failure;
    }
    failure.advise("the pages of a large Redis value lie outside its key's prefix: grant read on the whole keyspace")
}

fn exists(file: &Path) -> Failure {
    Failure::usage(format!("{} already exists", file.display())).advise("--overwrite replaces it")
}

fn open(args: &ExportArgs, format: FileFormat) -> Result<(Writer, Destination), Failure> {
    let file = &args.file;
    let write_failure = |error: io::Error| Failure::local("write", Path::new(&written_name(file)), &error);
    let formulas = if args.raw { Formulas::Raw } else { Formulas::Escaped };
    let stream = |target: Target| {
        let writer = Writer::text(format, formulas, target).map_err(write_failure)?;
        let refused = || Failure::usage("a SQLite file cannot be written to a stream").advise("name a file");
        Ok((writer.ok_or_else(refused)?, Destination::Stream))
    };
    if file.as_os_str() == "-" {
        return stream(Box::new(io::stdout()));
    }
    // Resolve symbolic links, so that the link's target is replaced instead of the link.
    let file = file.canonicalize().unwrap_or_else(|_| file.clone());
    match file.metadata() {
        Ok(known) if known.is_dir() => return Err(Failure::usage(format!("{} is a directory", file.display()))),
        // A pipe or device cannot be replaced by a rename.
        Ok(known) if !known.is_file() => {
            return stream(Box::new(OpenOptions::new().write(true).open(&file).map_err(write_failure)?));
        }
        Ok(_) if !args.overwrite => return Err(exists(&args.file)),
        Ok(_) | Err(_) => {}
    }
    let directory = directory_of(&file);
    if !directory.is_dir() {
        return Err(Failure::usage(format!("directory {} does not exist", directory.display())));
    }
    let temp_file = tempfile::Builder::new()
        .prefix(".kvctl-export-")
        .permissions(Permissions::from_mode(MODE))
        .tempfile_in(directory);
    let temp_file = temp_file.map_err(write_failure)?;
    let text = temp_file.reopen().and_then(|target| Writer::text(format, formulas, Box::new(target)));
    let writer = match text.map_err(write_failure)? {
        Some(writer) => writer,
        None => Writer::database(temp_file.path()).map_err(write_failure)?,
    };
    Ok((writer, Destination::TempFile(temp_file, file, format)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(file: PathBuf, overwrite: bool) -> ExportArgs {
        ExportArgs {
            file,
            file_format: None,
            prefix: None,
            start: None,
            end: None,
            overwrite,
            raw: false,
            no_snapshot: false,
        }
    }

    #[test]
    fn a_connection_string_is_refused_without_being_printed() {
        for (target, file_format) in [
            ("postgres://ann:sesame@db/shop", None),
            ("postgres://ann:sesame@db/shop", Some(FileFormat::Csv)),
            ("postgresql://ann:sesame@shop.db", None),
            ("redis://:sesame@cache", None),
            ("host=db password=sesame", None),
        ] {
            let failure = ExportArgs { file_format, ..args(target.into(), false) }.format().unwrap_err();
            let printed = failure.json().to_string();
            assert!(printed.contains("kvctl mirror") && !printed.contains("sesame"), "{printed}");
        }
        assert_eq!(args("password=reset.csv".into(), false).format(), Ok(FileFormat::Csv));
    }

    #[test]
    fn the_journal_of_an_earlier_database_never_stays_beside_an_export() {
        let export = |file: &Path, overwrite| {
            let (mut writer, destination) = open(&args(file.to_owned(), overwrite), FileFormat::Sqlite).unwrap();
            writer.write(&[ExportEntry { key: "new".into(), value: "v".into(), expires_ms: None }]).unwrap();
            writer.finish().unwrap();
            destination.commit(overwrite)
        };
        // The second transaction exceeds the cache, so that a rollback journal is written and synced.
        let changes = "CREATE TABLE entries (key); INSERT INTO entries VALUES ('old'); PRAGMA cache_size = 1;
            BEGIN; INSERT INTO entries VALUES (zeroblob(500000))";
        for (mode, journal) in [("WAL", "a.db-wal"), ("DELETE", "a.db-journal")] {
            let used = tempfile::tempdir().unwrap();
            let other = rusqlite::Connection::open(used.path().join("a.db")).unwrap();
            other.query_row(&format!("PRAGMA journal_mode = {mode}"), (), |_| Ok(())).unwrap();
            other.execute_batch(changes).unwrap();
            // A copy is what a killed program leaves behind. The user may have deleted the database since.
            for names in [&["a.db", journal][..], &[journal]] {
                let left = tempfile::tempdir().unwrap();
                for name in names {
                    std::fs::copy(used.path().join(name), left.path().join(name)).unwrap();
                }
                let file = left.path().join("a.db");
                export(&file, file.exists()).unwrap();
                assert_eq!(left.path().read_dir().unwrap().count(), 1, "{names:?}");
                let database = rusqlite::Connection::open(file).unwrap();
                let keys = database.query_row("SELECT group_concat(key) FROM entries", (), |row| row.get(0));
                assert_eq!(keys, Ok("new".to_owned()));
            }
            let refusal = export(&used.path().join("a.db"), true).unwrap_err();
            assert!(refusal.to_string().contains(journal), "{refusal}");
            other.execute_batch("COMMIT").unwrap();
        }
    }

    #[test]
    fn a_file_is_renamed_only_when_complete_and_overwrites_only_on_request() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("a.jsonl");
        let (writer, destination) = open(&args(file.clone(), false), FileFormat::Jsonl).unwrap();
        writer.finish().unwrap();
        assert!(!file.exists());
        destination.commit(false).unwrap();
        assert!(file.exists());
        assert!(
            open(&args(file.clone(), false), FileFormat::Jsonl).err().unwrap().to_string().contains("already exists")
        );
        let (_, unfinished) = open(&args(file.clone(), true), FileFormat::Sqlite).unwrap();
        drop(unfinished);
        let (_, meanwhile) = open(&args(directory.path().join("b.csv"), false), FileFormat::Csv).unwrap();
        std::fs::write(directory.path().join("b.csv"), "of another").unwrap();
        assert!(meanwhile.commit(false).unwrap_err().to_string().contains("already exists"));
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 2, "nothing is left beside them");
    }
}
