//! Where backups lie: a folder, or a bucket of an S3-compatible store with a prefix.
//!
//! Invariants: a file is there whole or not at all, and once it was written it stays, also if the power fails.
//!
//! Not here: how S3 is spoken to (s3).

use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{GetOptions, GetRange, ObjectStore, ObjectStoreExt as _, PutMode};

use crate::error::{BackupError, Doing as _, Result};
use crate::part::{End, end_bytes, read_end};
use crate::s3;

/// What the ends of most files take.
const END_BYTES: u64 = 16 << 10;

/// See the module. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Target {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    /// As people write it.
    name: Arc<str>,
}

/// A file of a target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct File {
    /// From the target's prefix on.
    pub(crate) name: String,
    pub(crate) bytes: u64,
}

impl Target {
    /// A folder, or `s3://bucket/prefix`. To write to, a folder is made.
    ///
    /// # Errors
    /// If it is none, or is not there.
    pub fn open(text: &str, is_written: bool) -> Result<Self> {
        let name = Arc::from(text);
        if let Some(rest) = text.strip_prefix("s3://") {
            let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
            if bucket.is_empty() {
                return Err(BackupError::Target(format!("{text} names no bucket: s3://BUCKET/PREFIX")));
            }
            let prefix = Path::parse(prefix.trim_matches('/'));
            let prefix = prefix.map_err(|error| BackupError::Target(format!("{text}: {error}")))?;
            return Ok(Self { store: s3::open(bucket)?, prefix, name });
        }
        let scheme = text.split_once(":/").map(|(scheme, _)| scheme).filter(|_| !text.starts_with("file://"));
        if let Some(scheme) = scheme.filter(|scheme| scheme.bytes().all(|byte| byte.is_ascii_alphanumeric())) {
            return Err(BackupError::Target(format!("{scheme}:/ is not known: a folder, or s3://BUCKET/PREFIX")));
        }
        let folder = std::path::Path::new(text.strip_prefix("file://").unwrap_or(text));
        if folder.as_os_str().is_empty() {
            return Err(BackupError::Target("an empty target: a folder, or s3://BUCKET/PREFIX".to_owned()));
        }
        if folder.exists() && !folder.is_dir() {
            return Err(BackupError::Target(format!("{text} is a file, not a folder")));
        }
        let made = if is_written { std::fs::create_dir_all(folder) } else { std::fs::metadata(folder).map(drop) };
        made.map_err(|error| BackupError::Target(format!("folder {text}: {error}")))?;
        let store = LocalFileSystem::new_with_prefix(folder).doing(|| format!("open {text}"))?.with_fsync(true);
        // Folders that are left empty would look like backups.
        let store = store.with_automatic_cleanup(true);
        Ok(Self { store: Arc::new(store), prefix: Path::default(), name })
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

    /// Writes a file, in place of one of that name.
    pub(crate) async fn write(&self, file: &str, bytes: Bytes) -> Result<()> {
        self.store.put(&self.at(file), bytes.into()).await.doing(|| format!("write {file}")).map(drop)
    }

    /// Writes a file unless there is one of that name; whether it did.
    pub(crate) async fn write_new(&self, file: &str, bytes: Bytes) -> Result<bool> {
        let path = self.at(file);
        match self.store.put_opts(&path, bytes.clone().into(), PutMode::Create.into()).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            // Some stores know no conditions: two who write at the same time are rare.
            Err(object_store::Error::NotImplemented { .. } | object_store::Error::NotSupported { .. }) => {
                let is_there = self.read_if_there(file).await?.is_some();
                if !is_there {
                    self.write(file, bytes).await?;
                }
                Ok(!is_there)
            }
            Err(error) => Err(error).doing(|| format!("write {file}")),
        }
    }

    /// All of a file; None if there is none.
    pub(crate) async fn read_if_there(&self, file: &str) -> Result<Option<Bytes>> {
        self.get(file, GetOptions::default()).await
    }

    /// The last bytes of a file; None if there is none.
    async fn read_tail(&self, file: &str, bytes: u64) -> Result<Option<Bytes>> {
        self.get(file, GetOptions { range: Some(GetRange::Suffix(bytes)), ..GetOptions::default() }).await
    }

    /// What a file holds, as its end says; None if there is no file, or it is cut short or was changed.
    pub(crate) async fn read_end(&self, file: &str) -> Result<Option<End>> {
        let mut wanted = END_BYTES;
        loop {
            let Some(tail) = self.read_tail(file, wanted).await? else { return Ok(None) };
            match end_bytes(&tail) {
                // A position of many shards takes more.
                Some(bytes) if bytes > wanted && tail.len() as u64 == wanted => wanted = bytes,
                Some(_) | None => return Ok(read_end(&tail)),
            }
        }
    }

    async fn get(&self, file: &str, options: GetOptions) -> Result<Option<Bytes>> {
        let read = async { self.store.get_opts(&self.at(file), options).await?.bytes().await };
        match read.await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(error).doing(|| format!("read {file}")),
        }
    }

    /// All files below a folder, by name.
    pub(crate) async fn files(&self, folder: &str) -> Result<Vec<File>> {
        let found: Vec<_> =
            self.store.list(Some(&self.at(folder))).try_collect().await.doing(|| format!("list {folder}"))?;
        let own = |meta: object_store::ObjectMeta| {
            let parts = meta.location.prefix_match(&self.prefix)?;
            let name = parts.map(|part| part.as_ref().to_owned()).collect::<Vec<_>>().join("/");
            Some(File { name, bytes: meta.size })
        };
        let mut files: Vec<_> = found.into_iter().filter_map(own).collect();
        files.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(files)
    }

    /// Names of the folders in a folder, in their order.
    pub(crate) async fn folders(&self, folder: &str) -> Result<Vec<String>> {
        let found = self.store.list_with_delimiter(Some(&self.at(folder))).await;
        let found = found.doing(|| format!("list {folder}"))?.common_prefixes;
        let mut names: Vec<_> =
            found.iter().filter_map(|path| path.parts().next_back().map(|part| part.as_ref().to_owned())).collect();
        names.sort();
        Ok(names)
    }

    /// Deletes a file; one that is gone already is no fault.
    pub(crate) async fn delete(&self, file: &str) -> Result<()> {
        match self.store.delete(&self.at(file)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error).doing(|| format!("delete {file}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_folder_is_made_when_it_is_written_to_and_holds_what_was_written() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("new folder/a#b");
        let name = folder.to_str().unwrap();
        assert!(Target::open(name, false).unwrap_err().to_string().contains("No such file") && !folder.exists());
        let target = Target::open(name, true).unwrap();
        assert_eq!((target.files("x").await.unwrap(), target.folders("x").await.unwrap()), (vec![], vec![]));
        assert!(target.read_if_there("x/1/a").await.unwrap().is_none());
        target.write("x/2/b", "two".into()).await.unwrap();
        assert!(target.write_new("x/1/a", "one".into()).await.unwrap());
        assert!(!target.write_new("x/1/a", "other".into()).await.unwrap());
        assert_eq!(target.read_if_there("x/1/a").await.unwrap().as_deref(), Some(b"one".as_slice()));
        assert_eq!(target.read_tail("x/1/a", 2).await.unwrap().as_deref(), Some(b"ne".as_slice()));
        assert_eq!(target.read_tail("x/1/a", 20).await.unwrap().as_deref(), Some(b"one".as_slice()));
        let file = |name: &str| File { name: name.to_owned(), bytes: 3 };
        assert_eq!(target.files("x").await.unwrap(), [file("x/1/a"), file("x/2/b")]);
        assert_eq!(target.folders("x").await.unwrap(), ["1", "2"]);
        assert_eq!(std::fs::read(folder.join("x/2/b")).unwrap(), b"two");
        target.delete("x/2/b").await.unwrap();
        target.delete("x/2/b").await.unwrap();
        assert_eq!(target.files("x").await.unwrap(), [file("x/1/a")]);
    }

    #[tokio::test]
    async fn an_end_is_read_however_long_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::open(dir.path().to_str().unwrap(), true).unwrap();
        for length in [0, 10, 100_000] {
            let (file, end) = crate::part::PartWriter::new().finish(vec![7; length].into());
            target.write("part", file.clone()).await.unwrap();
            assert_eq!(target.read_end("part").await.unwrap(), Some(end));
            target.write("part", file.slice(..file.len() - 1)).await.unwrap();
            assert_eq!(target.read_end("part").await.unwrap(), None);
        }
        assert_eq!(target.read_end("none").await.unwrap(), None);
    }

    #[test]
    fn what_is_no_target_is_refused_by_cause() {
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
