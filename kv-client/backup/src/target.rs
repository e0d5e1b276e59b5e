//! The storage for backups: a local directory, or a prefix in an S3-compatible bucket.
//!
//! Invariants: writes are atomic and durable. A file is complete or absent, and survives a power failure once written.
//!
//! Not here: the S3 client (`s3`).

use std::io::{self, ErrorKind};
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{GetOptions, GetRange, ObjectStore, ObjectStoreExt as _, PutMode};
use tokio::task::spawn_blocking;

use crate::error::{BackupError, ErrorContext as _, Result};
use crate::part::{Footer, footer_bytes, read_footer, read_key_id};
pub use crate::s3::Startup;
use crate::s3_settings::{S3Settings, parse_address};
use crate::{local, s3};

/// Enough for the footer of most files.
const FOOTER_READ_BYTES: u64 = 16 << 10;

/// Enough for the key header of an encrypted file.
const KEY_HEADER_READ_BYTES: u64 = 1 << 10;

/// An archive has thousands of files for each day, and each takes a request to delete.
const CONCURRENT_DELETES: usize = 16;

/// A file that no target has. Reading it shows whether the store responds.
const PROBE: &str = "backups/probe";

const INVALID_URL: &str = "the URL has an invalid bucket name or path: use s3://BUCKET/PREFIX, with any credentials in \
                           AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";

#[cfg(test)]
thread_local! {
    /// Counts the requests of this thread for the content of files.
    pub(crate) static READS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// An open directory or bucket that stores backups. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Target {
    store: Arc<dyn ObjectStore>,
    /// The store with its concrete type, if it is a local directory.
    local: Option<Arc<LocalFileSystem>>,
    prefix: Path,
    /// The address as the user wrote it.
    name: Arc<str>,
}

/// A file of a target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct File {
    /// The path relative to the target.
    pub(crate) name: String,
    pub(crate) bytes: u64,
}

/// A target as the user wrote it, parsed.
enum Address<'a> {
    Bucket(&'a str, Path),
    Directory(&'a std::path::Path),
}

impl<'a> Address<'a> {
    /// Parses an address. The error quotes no part of a URL that may contain credentials.
    fn parse(text: &'a str) -> Result<Self> {
        let invalid = |quoting: String| {
            let may_hold_credentials = text.split_once(":/").is_some_and(|(_, rest)| rest.contains('@'));
            BackupError::Target(if may_hold_credentials { INVALID_URL.to_owned() } else { quoting })
        };
        if let Some(address) = text.strip_prefix("s3://") {
            let (bucket, prefix) =
                parse_address(address).map_err(|why| invalid(format!("{} {why}", text.escape_debug())))?;
            return Ok(Self::Bucket(bucket, prefix));
        }
        let scheme = text.split_once(":/").map(|(scheme, _)| scheme).filter(|_| !text.starts_with("file://"));
        if let Some(scheme) = scheme.filter(|scheme| scheme.bytes().all(|byte| byte.is_ascii_alphanumeric())) {
            return Err(BackupError::Target(format!(
                "{scheme}:/ is not known: use a directory, or s3://BUCKET/PREFIX with the store's URL in AWS_ENDPOINT_URL"
            )));
        }
        let directory = text.strip_prefix("file://").unwrap_or(text);
        if directory.is_empty() {
            return Err(BackupError::Target("the target is empty: use a directory, or s3://BUCKET/PREFIX".to_owned()));
        }
        if directory.contains(|c: char| c.is_ascii_control()) {
            return Err(invalid(format!("{text:?} contains a control character: remove it")));
        }
        Ok(Self::Directory(std::path::Path::new(directory)))
    }
}

impl Target {
    /// Checks the syntax of a target that another machine will open. Touches neither the store nor the environment.
    ///
    /// # Errors
    /// If it is neither a directory's path nor a valid `s3://BUCKET/PREFIX`.
    pub fn check_address(text: &str) -> Result<()> {
        Address::parse(text).map(drop)
    }

    /// Checks the syntax of a target and, for a bucket, the `AWS_` variables and profile of this process. Does not
    /// touch the store.
    ///
    /// # Errors
    /// If the address or a variable is malformed. Credentials may still be missing.
    pub fn check(text: &str) -> Result<()> {
        match Address::parse(text)? {
            Address::Bucket(..) => S3Settings::of_process().map(drop).map_err(BackupError::Target),
            Address::Directory(_) => Ok(()),
        }
    }

    /// Opens a directory or `s3://bucket/prefix`. A directory to write to is created. Waits for an unavailable bucket
    /// are logged. A bucket to write to gets [`Startup::Wait`], and any other [`Startup::FailFast`].
    ///
    /// # Errors
    /// If the address is invalid, or the directory does not exist.
    pub fn open(text: &str, is_written: bool) -> Result<Self> {
        let startup = if is_written { Startup::Wait } else { Startup::FailFast };
        Self::open_with_reporter(text, is_written, startup, |message| tracing::warn!("{message}"))
    }

    /// Like [`Self::open`], but passes the messages about an unavailable bucket to `report`.
    ///
    /// # Errors
    /// As for [`Self::open`].
    pub fn open_with_reporter(
        text: &str,
        is_written: bool,
        startup: Startup,
        report: impl Fn(&str) + Send + Sync + 'static,
    ) -> Result<Self> {
        let name: Arc<str> = Arc::from(text);
        let directory = match Address::parse(text)? {
            Address::Bucket(bucket, prefix) => {
                let settings = S3Settings::of_process().map_err(BackupError::Target)?;
                let subject = Arc::clone(&name);
                let report: s3::Reporter = Arc::new(move |message: &str| report(&format!("{subject}: {message}")));
                let store = s3::open(bucket, settings, startup, report);
                let store = store.map_err(|why| BackupError::Target(format!("s3://{bucket}: {why}")))?;
                return Ok(Self { store, local: None, prefix, name });
            }
            Address::Directory(directory) => directory,
        };
        if directory.exists() && !directory.is_dir() {
            return Err(BackupError::Target(format!("{text} is a file, not a directory")));
        }
        let made = if is_written { local::create_directory(directory) } else { std::fs::metadata(directory).map(drop) };
        made.map_err(|error| BackupError::Target(format!("directory {text}: {error}")))?;
        let store = LocalFileSystem::new_with_prefix(directory).doing(|| format!("open {text}"))?.with_fsync(true);
        // Leftover empty directories would look like backups.
        let store = Arc::new(store.with_automatic_cleanup(true));
        Ok(Self { local: Some(Arc::clone(&store)), store, prefix: Path::default(), name })
    }

    /// Creates an empty target in memory for the deterministic simulation. A directory would need other threads.
    #[cfg(any(test, feature = "sim"))]
    #[must_use]
    pub fn in_memory() -> Self {
        let store = Arc::new(object_store::memory::InMemory::new());
        Self { store, local: None, prefix: Path::default(), name: "memory".into() }
    }

    /// Waits until the store responds, for as long as any request is retried.
    ///
    /// # Errors
    /// If it stays unavailable, or refuses a read.
    pub async fn wait_until_available(&self) -> Result<()> {
        self.read_if_there(PROBE).await.map(drop)
    }

    /// Returns a target within this one.
    pub(crate) fn below(&self, directory: &str) -> Self {
        let name = format!("{}/{directory}", self.name.trim_end_matches('/')).into();
        Self { prefix: self.at(directory), name, ..self.clone() }
    }
}

impl std::fmt::Display for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.name)
    }
}

impl Target {
    fn at(&self, file: &str) -> Path {
        file.split('/').filter(|part| !part.is_empty()).fold(self.prefix.clone(), |path, part| path.join(part))
    }

    async fn put(&self, file: &str, bytes: Bytes, mode: PutMode) -> object_store::Result<()> {
        let location = self.at(file);
        let Some(directory) = &self.local else {
            return self.store.put_opts(&location, bytes.into(), mode.into()).await.map(drop);
        };
        let path = directory.path_to_filesystem(&location)?;
        let written = spawn_blocking(move || local::write(&path, &bytes, &mode)).await;
        written.unwrap_or_else(|stopped| Err(io::Error::other(stopped))).map_err(|error| write_error(&location, error))
    }

    /// Writes a file, replacing any file of that name.
    pub(crate) async fn write(&self, file: &str, bytes: Bytes) -> Result<()> {
        self.put(file, bytes, PutMode::Overwrite).await.doing(|| format!("write {file}"))
    }

    /// Writes a file unless another of that name exists. Returns whether the file now holds these bytes.
    pub(crate) async fn write_new(&self, file: &str, bytes: Bytes) -> Result<bool> {
        let error = match self.put(file, bytes.clone(), PutMode::Create).await {
            Ok(()) => return Ok(true),
            Err(error) => error,
        };
        // A store may have kept the file although its response was lost, and then refuses the retry.
        match (self.read_if_there(file).await, error) {
            // A local file is visible even if its sync failed.
            (Ok(Some(_)), error @ object_store::Error::Generic { .. }) if self.local.is_some() => {
                Err(error).doing(|| format!("write {file}"))
            }
            (Ok(Some(stored)), _) => Ok(stored == bytes),
            // Some stores have no conditional writes. The file was absent just now, and two writers at the same time
            // are rare.
            (Ok(None), error) if s3::is_rejection(&error) => self.write(file, bytes).await.map(|()| true),
            (Ok(None) | Err(_), error) => Err(error).doing(|| format!("write {file}")),
        }
    }

    /// Reads a file. Returns `None` if it does not exist.
    pub(crate) async fn read_if_there(&self, file: &str) -> Result<Option<Bytes>> {
        self.get(file, GetOptions::default()).await
    }

    /// Reads the last bytes of a file. Returns `None` if it does not exist.
    async fn read_tail(&self, file: &str, bytes: u64) -> Result<Option<Bytes>> {
        match self.get(file, GetOptions { range: Some(GetRange::Suffix(bytes)), ..GetOptions::default() }).await {
            // Some stores reject a range that is longer than the file.
            Err(BackupError::Store { error, .. }) if s3::is_rejection(&error) => {
                let length = usize::try_from(bytes).unwrap_or(usize::MAX);
                Ok(self.read_if_there(file).await?.map(|whole| whole.slice(whole.len().saturating_sub(length)..)))
            }
            tail => tail,
        }
    }

    /// Reads a file's footer. Returns `None` if the file is missing, truncated or corrupt.
    pub(crate) async fn read_footer(&self, file: &str) -> Result<Option<Footer>> {
        Ok(self.read_end(file).await?.map(|(footer, _)| footer))
    }

    /// Like [`Self::read_footer`], and also returns the last bytes of the file.
    pub(crate) async fn read_end(&self, file: &str) -> Result<Option<(Footer, Bytes)>> {
        let mut wanted = FOOTER_READ_BYTES;
        loop {
            let Some(tail) = self.read_tail(file, wanted).await? else { return Ok(None) };
            match footer_bytes(&tail) {
                // A footer with the watch position of many shards is larger.
                Some(bytes) if bytes > wanted && tail.len() as u64 == wanted => wanted = bytes,
                Some(_) | None => return Ok(read_footer(&tail).map(|footer| (footer, tail))),
            }
        }
    }

    /// Returns the ID of the key that decrypts a file. `tail` is from [`Self::read_end`], and often the whole file.
    pub(crate) async fn read_key_id(&self, file: &str, tail: &Bytes) -> Result<Option<u32>> {
        if (tail.len() as u64) < FOOTER_READ_BYTES {
            return Ok(read_key_id(tail));
        }
        let options = GetOptions { range: Some(GetRange::Bounded(0..KEY_HEADER_READ_BYTES)), ..GetOptions::default() };
        Ok(self.get(file, options).await?.as_ref().and_then(read_key_id))
    }

    async fn get(&self, file: &str, options: GetOptions) -> Result<Option<Bytes>> {
        #[cfg(test)]
        READS.set(READS.get() + 1);
        let read = async { self.store.get_opts(&self.at(file), options).await?.bytes().await };
        match read.await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(error).doing(|| format!("read {file}")),
        }
    }

    /// Lists all files below a directory, sorted by name.
    pub(crate) async fn files(&self, directory: &str) -> Result<Vec<File>> {
        let found: Vec<_> =
            self.store.list(Some(&self.at(directory))).try_collect().await.doing(|| format!("list {directory}"))?;
        let own = |meta: object_store::ObjectMeta| {
            let parts = meta.location.prefix_match(&self.prefix)?;
            let name = parts.map(|part| part.as_ref().to_owned()).collect::<Vec<_>>().join("/");
            Some(File { name, bytes: meta.size })
        };
        let mut files: Vec<_> = found.into_iter().filter_map(own).collect();
        files.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(files)
    }

    /// Lists the subdirectories of a directory, sorted by name.
    pub(crate) async fn directories(&self, directory: &str) -> Result<Vec<String>> {
        let found = self.store.list_with_delimiter(Some(&self.at(directory))).await;
        let found = found.doing(|| format!("list {directory}"))?.common_prefixes;
        let mut names: Vec<_> =
            found.iter().filter_map(|path| path.parts().next_back().map(|part| part.as_ref().to_owned())).collect();
        names.sort();
        Ok(names)
    }

    /// Whether a directory that [`Self::directories`] returned is only a remnant: a bucket with versioning may list a
    /// prefix whose files are all deleted.
    pub(crate) async fn is_deleted_prefix(&self, directory: &str) -> Result<bool> {
        if self.local.is_some() {
            return Ok(false);
        }
        let first = self.store.list(Some(&self.at(directory))).try_next().await;
        Ok(first.doing(|| format!("list {directory}"))?.is_none())
    }

    /// Deletes a file. A missing file is not an error.
    pub(crate) async fn delete(&self, file: &str) -> Result<()> {
        match self.store.delete(&self.at(file)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error).doing(|| format!("delete {file}")),
        }
    }

    /// Deletes files concurrently, roughly in their order.
    pub(crate) async fn delete_all(&self, files: Vec<File>) -> Result<()> {
        let deletes = stream::iter(files).map(|file| async move { self.delete(&file.name).await });
        deletes.buffered(CONCURRENT_DELETES).try_collect().await
    }
}

/// Converts the error of a write to a directory.
fn write_error(location: &Path, error: io::Error) -> object_store::Error {
    if error.kind() == ErrorKind::AlreadyExists {
        object_store::Error::AlreadyExists { path: location.to_string(), source: error.into() }
    } else {
        object_store::Error::Generic { store: "LocalFileSystem", source: error.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_recognised_and_reported_in_the_words_of_the_system() {
        let failed = |cause: io::Error| BackupError::Store {
            doing: "write a".to_owned(),
            error: write_error(&Path::from("a"), cause),
        };
        // ENOSPC has this number on Linux and macOS.
        let full = failed(io::Error::from_raw_os_error(28));
        assert_eq!(full.to_string(), "write a: No space left on device (os error 28)");
        assert!(full.is_disk_full() && failed(ErrorKind::QuotaExceeded.into()).is_disk_full());
        assert!(!failed(ErrorKind::PermissionDenied.into()).is_disk_full());
    }

    #[tokio::test]
    async fn a_directory_is_created_on_the_first_write_and_its_files_are_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let directory = dir.path().join("new folder/a#b");
        let name = directory.to_str().unwrap();
        assert!(Target::open(name, false).unwrap_err().to_string().contains("No such file") && !directory.exists());
        let target = Target::open(name, true).unwrap();
        assert_eq!((target.files("x").await.unwrap(), target.directories("x").await.unwrap()), (vec![], vec![]));
        assert!(target.read_if_there("x/1/a").await.unwrap().is_none());
        target.write("x/2/b", "two".into()).await.unwrap();
        assert!(target.write_new("x/1/a", "one".into()).await.unwrap());
        assert!(!target.write_new("x/1/a", "other".into()).await.unwrap());
        assert_eq!(target.read_if_there("x/1/a").await.unwrap().as_deref(), Some(b"one".as_slice()));
        assert_eq!(target.read_tail("x/1/a", 2).await.unwrap().as_deref(), Some(b"ne".as_slice()));
        assert_eq!(target.read_tail("x/1/a", 20).await.unwrap().as_deref(), Some(b"one".as_slice()));
        let file = |name: &str| File { name: name.to_owned(), bytes: 3 };
        assert_eq!(target.files("x").await.unwrap(), [file("x/1/a"), file("x/2/b")]);
        assert_eq!(target.directories("x").await.unwrap(), ["1", "2"]);
        assert_eq!(std::fs::read(directory.join("x/2/b")).unwrap(), b"two");
        target.delete("x/2/b").await.unwrap();
        target.delete("x/2/b").await.unwrap();
        assert_eq!(target.files("x").await.unwrap(), [file("x/1/a")]);
    }

    #[tokio::test(start_paused = true)]
    async fn many_files_are_deleted_concurrently() {
        use object_store::memory::InMemory;
        use object_store::throttle::{ThrottleConfig, ThrottledStore};

        let latency = std::time::Duration::from_secs(1);
        let config = ThrottleConfig { wait_delete_per_call: latency, ..ThrottleConfig::default() };
        let store = Arc::new(ThrottledStore::new(InMemory::new(), config));
        let target = Target { store, local: None, prefix: Path::default(), name: "slow".into() };
        for number in 0..160 {
            target.write(&format!("backups/1/{number}"), Bytes::new()).await.unwrap();
        }
        let start = tokio::time::Instant::now();
        crate::listing::delete(&target, "1").await.unwrap();
        assert!(start.elapsed() < 20 * latency, "{:?}", start.elapsed());
        assert_eq!(target.files("backups").await.unwrap(), []);
    }

    #[tokio::test]
    async fn a_repeated_conditional_write_recognises_its_own_file() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::open(dir.path().to_str().unwrap(), true).unwrap();
        assert!(target.write_new("manifest", "own".into()).await.unwrap());
        assert!(target.write_new("manifest", "own".into()).await.unwrap());
        assert!(!target.write_new("manifest", "other".into()).await.unwrap());
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "no temporary file is left");
    }

    #[tokio::test]
    async fn new_files_and_directories_are_private_and_existing_directories_keep_their_mode() {
        use std::os::unix::fs::PermissionsExt as _;

        let dir = tempfile::tempdir().unwrap();
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        let target = Target::open(dir.path().join("a/b").to_str().unwrap(), true).unwrap();
        target.write("c/d/replaced", "1".into()).await.unwrap();
        target.write("c/d/replaced", "2".into()).await.unwrap();
        target.below("e").write_new("new", "3".into()).await.unwrap();
        let mode = |path: &str| dir.path().join(path).metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!(["a", "a/b", "a/b/c", "a/b/c/d", "a/b/e"].map(mode), [0o700; 5]);
        assert_eq!(["a/b/c/d/replaced", "a/b/e/new", ""].map(mode), [0o600, 0o600, 0o755]);
    }

    #[tokio::test]
    async fn a_footer_of_any_length_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::open(dir.path().to_str().unwrap(), true).unwrap();
        for length in [0, 10, 100_000] {
            let (file, end) = crate::part::PartWriter::new().finish(vec![7; length].into());
            target.write("part", file.clone()).await.unwrap();
            assert_eq!(target.read_footer("part").await.unwrap(), Some(end));
            target.write("part", file.slice(..file.len() - 1)).await.unwrap();
            assert_eq!(target.read_footer("part").await.unwrap(), None);
        }
        assert_eq!(target.read_footer("none").await.unwrap(), None);
    }

    #[test]
    fn errors_do_not_quote_the_credentials_of_a_url() {
        let urls = [
            "s3://id:hunter@b",
            "s3://id:\"hunter@b",
            "s3://id:a/b//hunter@b",
            "\ts3://id:hunter@b",
            "ftp://id:hunter@b",
        ];
        for url in urls {
            for result in [Target::check_address(url), Target::check(url), Target::open(url, false).map(drop)] {
                let error = result.unwrap_err().to_string();
                assert!(!error.contains("hunter"), "{error}");
            }
        }
    }

    #[test]
    fn an_invalid_target_is_refused_with_the_cause() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let faults = [
            ("", "empty"),
            ("s3://", "names no bucket"),
            ("gs://x/y", "gs:/ is not known"),
            ("s3:/x/y", "s3:/ is not known"),
            (file.path().to_str().unwrap(), "is a file"),
        ];
        for (text, fault) in faults {
            let error = Target::open(text, true).unwrap_err().to_string();
            assert!(error.contains(fault), "{text}: {error}");
        }
    }
}
