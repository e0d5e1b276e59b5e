//! What a file is that is to be imported: by its first bytes, or by its name.
//!
//! Not here: reading it (the readers beside this one).

use std::path::Path;

use super::record::Places;
use crate::io::exit::Failure;
use crate::io::file_format::{self, FileFormat};
use crate::io::input::Input;

/// How a SQLite file begins.
const SQLITE: &[u8] = b"SQLite format 3\0";

/// Files that hold others, how they begin, and what to do.
const PACKED: [(&[u8], &str); 3] = [
    (b"\x1f\x8b", "it is compressed: gzip -dc FILE | kvctl import - --format csv, say, unpacks it"),
    (b"\x28\xb5\x2f\xfd", "it is compressed: zstd -dc FILE | kvctl import - --format csv, say, unpacks it"),
    (b"PK\x03\x04", "it is a workbook or an archive: save the sheet as CSV UTF-8, or unpack it"),
];

/// What entries are read from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Source {
    /// JSON objects, one a line or in a list
    Jsonl,
    /// A table with any separator
    Csv,
    /// The same
    Tsv,
    /// A SQLite file
    Sqlite,
    /// A dump of Redis or Valkey
    Rdb,
    /// A snapshot of etcd
    Etcd,
}

impl From<FileFormat> for Source {
    fn from(format: FileFormat) -> Self {
        match format {
            FileFormat::Jsonl => Self::Jsonl,
            FileFormat::Csv => Self::Csv,
            FileFormat::Tsv => Self::Tsv,
            FileFormat::Sqlite => Self::Sqlite,
        }
    }
}

impl Source {
    /// Looks at the file, unless somebody said what it is.
    pub(super) async fn of(file: &Path, told: Option<Self>) -> Result<Self, Failure> {
        if file.is_dir() {
            return Err(Failure::usage(format!("{} is a folder", file.display())));
        }
        // What is no file, as a pipe, can be opened once.
        let can_be_opened_again = file.as_os_str() != "-" && (length(file).is_some() || !file.exists());
        let start = if can_be_opened_again { start(file).await? } else { Vec::new() };
        if let Some((_, why)) = PACKED.iter().find(|(magic, _)| start.starts_with(magic)) {
            return Err(Failure::usage(format!("{}: {why}", file.display())));
        }
        let by_name = || FileFormat::of_name(file).map(Self::from).ok_or_else(|| file_format::unclear(file));
        match told {
            Some(source) => Ok(source),
            None if start.starts_with(SQLITE) => Ok(Self::Sqlite),
            None if kv_dumps::is_redis(&start) => Ok(Self::Rdb),
            None if kv_dumps::is_etcd(&start) => Ok(Self::Etcd),
            None => by_name(),
        }
    }

    /// Whether it is known how much of the file was read.
    pub(super) fn is_text(self) -> bool {
        match self {
            Self::Jsonl | Self::Csv | Self::Tsv => true,
            Self::Sqlite | Self::Rdb | Self::Etcd => false,
        }
    }

    /// Whether an entry that cannot be stored is skipped. In the other sources it stops the import, so that the user can correct it.
    pub(super) fn skips_faults(self) -> bool {
        match self {
            Self::Jsonl | Self::Csv | Self::Tsv | Self::Sqlite => false,
            Self::Rdb | Self::Etcd => true,
        }
    }

    /// What is counted in it.
    pub(super) fn places(self, file: &Path) -> Places {
        let unit = match self {
            Self::Jsonl | Self::Csv | Self::Tsv => "line",
            Self::Sqlite => "row",
            Self::Rdb | Self::Etcd => "entry",
        };
        Places { file: Input::name(file), unit }
    }
}

/// Refuses a connection string that `import` does not know. Treating it as a file name would print its password in the error.
pub(super) fn refuse_unknown_url(file: &Path) -> Result<(), Failure> {
    if file_format::is_connection_string(file) && !file.exists() {
        let failure = Failure::usage("the source is neither a file nor a URL that import supports");
        return Err(
            failure.advise("use postgres://USER@HOST/DATABASE or redis://HOST:PORT, or download the file first")
        );
    }
    Ok(())
}

/// Bytes of a file that has an end.
pub(super) fn length(file: &Path) -> Option<u64> {
    file.metadata().ok().filter(std::fs::Metadata::is_file).map(|metadata| metadata.len())
}

async fn start(file: &Path) -> Result<Vec<u8>, Failure> {
    let unreadable = |error| Failure::local("read", file, &error);
    Input::open(file).await.map_err(unreadable)?.peek().await.map_err(unreadable)
}
