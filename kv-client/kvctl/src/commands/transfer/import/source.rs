//! Detects the format of a file to import, from its magic bytes or its extension.
//!
//! Not here: parsing the file (the sibling modules).

use std::path::Path;

use super::etcd_json;
use super::record::Locator;
use crate::io::exit::Failure;
use crate::io::file_format::{self, FileFormat};
use crate::io::input::Input;

/// The magic bytes of a SQLite file.
const SQLITE: &[u8] = b"SQLite format 3\0";

/// The magic bytes of compressed files and archives, each with its error message.
const PACKED: [(&[u8], &str); 3] = [
    (b"\x1f\x8b", "it is compressed: decompress it, as in gzip -dc FILE | kvctl import - --format csv"),
    (b"\x28\xb5\x2f\xfd", "it is compressed: decompress it, as in zstd -dc FILE | kvctl import - --format csv"),
    (b"PK\x03\x04", "it is a workbook or an archive: save the sheet as CSV UTF-8, or unpack it"),
];

/// The format of a file to import.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum SourceFormat {
    /// JSON objects, one after another or in an array; `json` is the same
    #[value(alias = "json")]
    Jsonl,
    /// One JSON object, each field of which is a key
    JsonObject,
    /// Delimited text with any separator
    Csv,
    /// Equivalent to csv
    Tsv,
    /// A SQLite file
    Sqlite,
    /// A Redis or Valkey dump
    Rdb,
    /// An etcd snapshot
    Etcd,
    /// The output of `etcdctl get -w json`
    EtcdJson,
}

/// The start of a pipe cannot be inspected, so its format is never detected.
pub(super) const PIPE_HINT: &str = "pass --format jsonl or csv, or etcd-json for the output of `etcdctl get -w json`";

impl From<FileFormat> for SourceFormat {
    fn from(format: FileFormat) -> Self {
        match format {
            FileFormat::Jsonl => Self::Jsonl,
            FileFormat::Csv => Self::Csv,
            FileFormat::Tsv => Self::Tsv,
            FileFormat::Sqlite => Self::Sqlite,
        }
    }
}

impl SourceFormat {
    /// Detects the file's format, unless `explicit` sets it.
    pub(super) async fn of(file: &Path, explicit: Option<Self>) -> Result<Self, Failure> {
        if file.is_dir() {
            return Err(Failure::usage(format!("{} is a directory", file.display())));
        }
        // A pipe can be opened only once, so inspect only regular files.
        let can_be_opened_again = file.as_os_str() != "-" && (length(file).is_some() || !file.exists());
        let start = if can_be_opened_again { start(file).await? } else { Vec::new() };
        if let Some((_, why)) = PACKED.iter().find(|(magic, _)| start.starts_with(magic)) {
            // A snapshot cannot be read from a pipe.
            let why = if explicit == Some(Self::Etcd) { "it is compressed: decompress it to a file" } else { why };
            return Err(Failure::usage(format!("{}: {why}", file.display())));
        }
        let by_name = || FileFormat::of_name(file).map(Self::from).ok_or_else(|| file_format::unknown_format(file));
        match explicit {
            None | Some(Self::Etcd) if etcd_json::is_response(&start) => Ok(Self::EtcdJson),
            Some(Self::Etcd) if !can_be_opened_again => Err(Failure::usage(
                "an etcd snapshot is read several times, so it cannot come from a pipe: save it to a file, or pass \
                 --format etcd-json for the output of `etcdctl get -w json`",
            )),
            Some(source) => Ok(source),
            None if start.starts_with(SQLITE) => Ok(Self::Sqlite),
            None if kv_dumps::is_redis(&start) => Ok(Self::Rdb),
            None if kv_dumps::is_etcd(&start) => Ok(Self::Etcd),
            None if !can_be_opened_again => by_name().map_err(|failure| failure.advise(PIPE_HINT)),
            None => by_name(),
        }
    }

    /// Returns whether this is a text format, whose progress is measured in bytes.
    pub(super) fn is_text(self) -> bool {
        match self {
            Self::Jsonl | Self::JsonObject | Self::Csv | Self::Tsv | Self::EtcdJson => true,
            Self::Sqlite | Self::Rdb | Self::Etcd => false,
        }
    }

    /// Returns whether an entry that cannot be stored is skipped. In the other sources it stops the import, so that the
    /// user can correct it.
    pub(super) fn skips_invalid(self) -> bool {
        match self {
            Self::Jsonl | Self::JsonObject | Self::Csv | Self::Tsv | Self::Sqlite => false,
            Self::Rdb | Self::Etcd | Self::EtcdJson => true,
        }
    }

    /// Returns the locator for a file of this format.
    pub(super) fn locator(self, file: &Path) -> Locator {
        let unit = match self {
            Self::Jsonl | Self::JsonObject | Self::Csv | Self::Tsv => "line",
            Self::Sqlite => "row",
            Self::Rdb | Self::Etcd | Self::EtcdJson => "entry",
        };
        Locator { file: Input::name(file), unit }
    }
}

/// Refuses a connection string that `import` does not know. Treating it as a file name would print its password in the
/// error.
pub(super) fn refuse_unknown_url(file: &Path) -> Result<(), Failure> {
    if file_format::is_connection_string(file) && !file.exists() {
        let failure = Failure::usage("the source is neither a file nor a URL that import supports");
        return Err(
            failure.advise("use postgres://USER@HOST/DATABASE or redis://HOST:PORT, or download the file first")
        );
    }
    Ok(())
}

/// Returns the size of a regular file.
pub(super) fn length(file: &Path) -> Option<u64> {
    file.metadata().ok().filter(std::fs::Metadata::is_file).map(|metadata| metadata.len())
}

async fn start(file: &Path) -> Result<Vec<u8>, Failure> {
    let unreadable = |error| Failure::local("read", file, &error);
    Input::open(file).await.map_err(unreadable)?.peek().await.map_err(unreadable)
}
