//! The node's data directory: its layout, its lock, and the identity that ties it to one node of one cluster.
//!
//! `identity.json` holds the format version, a random instance id generated with the directory and, once known, the
//! cluster id and node id. `LOCK` is held while the process runs. `OWNER` in each storage engine's directory repeats
//! the instance id, to detect data copied from another node.
//!
//! Invariants:
//! - the identity file is replaced atomically, never edited in place;
//! - the instance id, cluster id and node id never change once written;
//! - an inconsistent directory is refused with the name of the offending file, and is left unchanged.
//!
//! Not here: obtaining the ids (`cluster::membership`), detecting an outdated copy of the directory (`starts`).

pub mod starts;

use std::io;
use std::path::PathBuf;

use kv_proto::ids::NodeId;
use serde::{Deserialize, Serialize};

use crate::atomic_file;
use crate::data_path::{DataFile, DataPath};

/// Format version of the data directory.
const FORMAT: u32 = 1;
/// The name of the identity file.
pub const IDENTITY: &str = "identity.json";
const LOCK: &str = "LOCK";
const OWNER: &str = "OWNER";

/// A node's progress towards cluster membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// The node is creating a cluster, and resumes that after a crash.
    Bootstrapping,
    /// The node is joining and has no node id yet.
    Joining,
    /// The node has its cluster id and node id.
    Member,
}

/// The content of `identity.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Identity {
    format: u32,
    /// The node's progress towards membership.
    pub stage: Stage,
    /// 16 random bytes, in hexadecimal digits.
    pub instance_id: String,
    /// Empty while joining.
    pub cluster_id: String,
    node_id: u64,
}

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// Another process has locked the directory.
    #[error("{path} is locked: another process uses this data directory")]
    InUse {
        /// The lock file.
        path: PathBuf,
    },
    /// Reading or writing failed.
    #[error("{path}: cannot {what}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The operation that failed, such as "read" or "write".
        what: &'static str,
        /// The operating system's error.
        source: io::Error,
    },
    /// Truncated, damaged, or written by a newer version.
    #[error("{path} is damaged, or was written by a newer build: {why}; nothing was changed")]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The parse or validation error.
        why: String,
    },
    /// Data without an identity.
    #[error(
        "{path} is missing although the directory holds {found}: not starting on data of an unknown node; \
         nothing was changed"
    )]
    Missing {
        /// The file that should be there.
        path: PathBuf,
        /// The data that was found.
        found: String,
    },
    /// The directory belongs to another cluster or node.
    #[error(
        "{path} says cluster {ours}, node {our_node}, but {theirs}: this directory belongs to another node or \
         cluster; nothing was changed"
    )]
    Foreign {
        /// The file.
        path: PathBuf,
        /// The cluster in the file.
        ours: String,
        /// The node in the file.
        our_node: NodeId,
        /// The conflicting identity, and where it was found.
        theirs: String,
    },
}

/// A data directory that this process has locked.
pub struct DataDirectory {
    path: DataPath,
    /// Locked until it is dropped.
    _lock: DataFile,
}

impl Identity {
    /// Creates the identity of a new data directory, with a random instance id.
    #[must_use]
    pub fn create(stage: Stage, cluster_id: String, node: NodeId) -> Self {
        Self { format: FORMAT, stage, instance_id: random_id(), cluster_id, node_id: node.0 }
    }

    /// Returns the node id; 0 while joining.
    #[must_use]
    #[inline]
    pub fn node(&self) -> NodeId {
        NodeId(self.node_id)
    }

    /// Returns the instance id in its 16-byte wire format.
    #[must_use]
    pub fn instance_bytes(&self) -> Vec<u8> {
        u128::from_str_radix(&self.instance_id, 16).unwrap_or_default().to_be_bytes().to_vec()
    }

    /// Returns this identity for a node that creates the given cluster.
    #[must_use]
    pub fn into_first(self, cluster_id: String, node: NodeId) -> Self {
        Self { stage: Stage::Bootstrapping, cluster_id, node_id: node.0, ..self }
    }

    /// Returns this identity with the ids that the cluster assigned.
    #[must_use]
    pub fn into_member(self, cluster_id: String, node: NodeId) -> Self {
        Self { stage: Stage::Member, cluster_id, node_id: node.0, ..self }
    }
}

/// Generates an instance id or cluster id: 128 random bits in hexadecimal.
#[must_use]
pub fn random_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}

impl DataDirectory {
    /// Creates the directory if necessary, and locks it.
    pub fn open(path: impl Into<DataPath>) -> Result<Self, IdentityError> {
        let path: DataPath = path.into();
        path.create_directory().map_err(fail(&path, "create"))?;
        let lock_path = path.join(LOCK);
        let lock = lock_path.open().map_err(fail(&lock_path, "open"))?;
        match lock.lock() {
            Ok(()) => Ok(Self { path, _lock: lock }),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                Err(IdentityError::InUse { path: lock_path.name().to_owned() })
            }
            Err(error) => Err(fail(&lock_path, "lock")(error)),
        }
    }

    /// Locks an existing data directory. Returns `None`, and creates nothing, if there is no identity file.
    pub fn open_existing(path: impl Into<DataPath>) -> Result<Option<Self>, IdentityError> {
        let path: DataPath = path.into();
        let identity = path.join(IDENTITY);
        if identity.exists().map_err(fail(&identity, "access"))? { Self::open(path).map(Some) } else { Ok(None) }
    }

    /// Returns the directory's path.
    #[must_use]
    pub fn path(&self) -> &DataPath {
        &self.path
    }

    /// Returns the directory of the Raft logs of all replicas.
    #[must_use]
    pub fn log_dir(&self) -> DataPath {
        self.path.join("log")
    }

    /// Returns the directory of the data engine.
    #[must_use]
    pub fn data_dir(&self) -> DataPath {
        self.path.join("data")
    }

    /// Returns the path of the cached catalog.
    #[must_use]
    pub fn catalog_file(&self) -> DataPath {
        self.path.join("catalog.bin")
    }

    /// Returns the path of the history of process starts.
    #[must_use]
    pub fn starts_file(&self) -> DataPath {
        self.path.join("starts.json")
    }

    /// The file with the IP addresses at which the other members have last answered.
    #[must_use]
    pub fn addresses_file(&self) -> DataPath {
        self.path.join("addresses.json")
    }

    /// Returns the path of the identity file.
    #[must_use]
    pub fn identity_file(&self) -> DataPath {
        self.path.join(IDENTITY)
    }

    /// Reads the identity; `None` in a new directory. Fails if the directory has data but no identity.
    pub fn read_identity(&self) -> Result<Option<Identity>, IdentityError> {
        let path = self.identity_file();
        let Some(bytes) = read_if_there(&path)? else {
            return match self.leftover()? {
                Some(found) => Err(IdentityError::Missing { path: path.name().to_owned(), found }),
                None => Ok(None),
            };
        };
        let unreadable = |why: String| IdentityError::Unreadable { path: path.name().to_owned(), why };
        let identity: Identity = serde_json::from_slice(&bytes).map_err(|error| unreadable(error.to_string()))?;
        if identity.format != FORMAT {
            return Err(unreadable(format!("format {} is not known, only {FORMAT}", identity.format)));
        }
        if identity.instance_id.len() != 32 || u128::from_str_radix(&identity.instance_id, 16).is_err() {
            return Err(unreadable("instance_id is not 32 hexadecimal digits".to_owned()));
        }
        let has_ids = !identity.cluster_id.is_empty() && identity.node_id != 0;
        if has_ids == (identity.stage == Stage::Joining) {
            return Err(unreadable("cluster_id and node_id do not fit the stage".to_owned()));
        }
        Ok(Some(identity))
    }

    /// Replaces the identity durably.
    pub fn write_identity(&self, identity: &Identity) -> Result<(), IdentityError> {
        let text = serde_json::to_vec_pretty(identity).expect("strings and numbers become JSON");
        write_atomically(&self.identity_file(), &text)
    }

    /// Marks a new engine directory as this node's, or verifies the owner of an existing one. Call before opening the
    /// engine.
    pub fn claim(&self, engine: &DataPath, identity: &Identity) -> Result<(), IdentityError> {
        let path = engine.join(OWNER);
        let foreign = |theirs: String| IdentityError::Foreign {
            path: self.identity_file().name().to_owned(),
            ours: identity.cluster_id.clone(),
            our_node: identity.node(),
            theirs,
        };
        if let Some(owner) = read_if_there(&path)? {
            let ours = owner == identity.instance_id.as_bytes();
            let owner = String::from_utf8_lossy(&owner);
            return if ours { Ok(()) } else { Err(foreign(format!("{path} says instance {owner}"))) };
        }
        // Both engines are claimed before either is opened. A replica that lost its log or its data alone would go on
        // under its old id without the votes it cast and the writes it acknowledged.
        for part in [self.log_dir(), self.data_dir()] {
            if is_used(&part)? {
                let found = format!("data of an engine in {part}");
                return Err(IdentityError::Missing { path: path.name().to_owned(), found });
            }
        }
        engine.create_directory().map_err(fail(engine, "create"))?;
        write_atomically(&path, identity.instance_id.as_bytes())
    }

    fn leftover(&self) -> Result<Option<String>, IdentityError> {
        for part in [self.log_dir(), self.data_dir(), self.catalog_file()] {
            if part.exists().map_err(fail(&part, "access"))? {
                return Ok(Some(part.to_string()));
            }
        }
        Ok(None)
    }
}

/// Whether an engine was ever opened in this directory. A crash may have left it empty, or with only the temporary file
/// of `OWNER`.
fn is_used(engine: &DataPath) -> Result<bool, IdentityError> {
    Ok(engine.list().map_err(fail(engine, "read"))?.iter().any(|name| !name.starts_with(OWNER)))
}

/// Reads a file; `None` if it does not exist.
pub fn read_if_there(path: &DataPath) -> Result<Option<Vec<u8>>, IdentityError> {
    path.read().map_err(fail(path, "read"))
}

/// Calls [`DataPath::replace`], and converts the error.
pub fn write_atomically(path: &DataPath, bytes: &[u8]) -> Result<(), IdentityError> {
    path.replace(bytes, atomic_file::DEFAULT_MODE).map_err(|error| IdentityError::Io {
        path: error.path,
        what: error.operation,
        source: error.source,
    })
}

fn fail(path: &DataPath, what: &'static str) -> impl FnOnce(io::Error) -> IdentityError {
    let path = path.name().to_owned();
    move |source| IdentityError::Io { path, what, source }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_written_identity_is_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let folder = DataDirectory::open(dir.path()).unwrap();
        assert_eq!(folder.read_identity().unwrap(), None);
        let joining = Identity::create(Stage::Joining, String::new(), NodeId(0));
        folder.write_identity(&joining).unwrap();
        assert_eq!(folder.read_identity().unwrap(), Some(joining.clone()));
        let member = joining.into_member(random_id(), NodeId(3));
        folder.write_identity(&member).unwrap();
        assert_eq!(folder.read_identity().unwrap(), Some(member));
    }

    #[test]
    fn opening_a_missing_data_directory_creates_nothing() {
        let dir = tempfile::tempdir().unwrap();
        assert!(DataDirectory::open_existing(dir.path().join("typo")).unwrap().is_none());
        assert!(DataDirectory::open_existing(dir.path()).unwrap().is_none());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        let folder = DataDirectory::open(dir.path()).unwrap();
        folder.write_identity(&Identity::create(Stage::Joining, String::new(), NodeId(0))).unwrap();
        drop(folder);
        // A copy may have left the lock behind.
        fs::remove_file(dir.path().join(LOCK)).unwrap();
        assert!(DataDirectory::open_existing(dir.path()).unwrap().is_some());
    }

    #[test]
    fn a_directory_in_use_is_refused_with_the_name_of_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let _held = DataDirectory::open(dir.path()).unwrap();
        let error = DataDirectory::open(dir.path()).err().unwrap();
        assert!(matches!(&error, IdentityError::InUse { path } if path.ends_with(LOCK)), "{error}");
    }

    #[test]
    fn a_damaged_identity_is_refused_and_left_alone() {
        for damage in [
            "",
            "{",
            "{\"format\":1}",
            "{\"format\":1,\"stage\":\"member\",\"instance_id\":\"\",\"cluster_id\":\"\",\"node_id\":0}",
        ] {
            let dir = tempfile::tempdir().unwrap();
            let folder = DataDirectory::open(dir.path()).unwrap();
            fs::write(folder.identity_file(), damage).unwrap();
            let error = folder.read_identity().unwrap_err().to_string();
            assert!(error.contains(IDENTITY), "{error}");
            assert_eq!(fs::read_to_string(folder.identity_file()).unwrap(), damage);
        }
    }

    #[test]
    fn an_engine_of_another_node_is_refused_and_a_claim_may_be_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let folder = DataDirectory::open(dir.path()).unwrap();
        let [ours, theirs] = [1, 2].map(|node| Identity::create(Stage::Member, random_id(), NodeId(node)));
        let engine = folder.log_dir();
        folder.claim(&engine, &ours).unwrap();
        folder.claim(&engine, &ours).unwrap();
        let error = folder.claim(&engine, &theirs).unwrap_err().to_string();
        assert!(error.contains("log/OWNER"), "{error}");
        fs::remove_file(engine.join(OWNER)).unwrap();
        folder.claim(&engine, &ours).unwrap();
        fs::remove_file(engine.join(OWNER)).unwrap();
        fs::write(engine.join("000004.log"), "entries").unwrap();
        assert!(matches!(folder.claim(&engine, &ours), Err(IdentityError::Missing { .. })));
    }

    #[test]
    fn a_corrupt_truncated_or_missing_owner_file_is_refused_by_name_and_left_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let folder = DataDirectory::open(dir.path()).unwrap();
        let ours = Identity::create(Stage::Member, random_id(), NodeId(1));
        let engines = [folder.log_dir(), folder.data_dir()];
        engines.iter().for_each(|engine| folder.claim(engine, &ours).unwrap());
        engines.iter().for_each(|engine| fs::write(engine.join("CURRENT"), "manifest").unwrap());
        for engine in [folder.log_dir(), folder.data_dir()] {
            let owner = engine.join(OWNER);
            let whole = fs::read(&owner).unwrap();
            let flips = (0..whole.len() * 8).map(|bit| {
                let mut flipped = whole.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                flipped
            });
            let cuts = (0..whole.len()).map(|keep| whole[..keep].to_vec());
            for damaged in flips.chain(cuts) {
                fs::write(&owner, &damaged).unwrap();
                let error = folder.claim(&engine, &ours).unwrap_err().to_string();
                assert!(error.contains(&owner.to_string()), "{error}");
                assert_eq!(fs::read(&owner).unwrap(), damaged);
            }
            fs::remove_file(&owner).unwrap();
            let error = folder.claim(&engine, &ours).unwrap_err().to_string();
            assert!(error.contains(&owner.to_string()), "{error}");
            fs::write(&owner, &whole).unwrap();
        }
    }

    #[test]
    fn a_missing_engine_is_not_recreated_while_the_other_has_data() {
        let dir = tempfile::tempdir().unwrap();
        let folder = DataDirectory::open(dir.path()).unwrap();
        let ours = Identity::create(Stage::Member, random_id(), NodeId(1));
        let engines = [folder.log_dir(), folder.data_dir()];
        engines.iter().for_each(|engine| folder.claim(engine, &ours).unwrap());
        for (lost, left) in [(&engines[0], &engines[1]), (&engines[1], &engines[0])] {
            fs::write(left.join("CURRENT"), "manifest").unwrap();
            fs::remove_dir_all(lost).unwrap();
            assert!(matches!(folder.claim(lost, &ours), Err(IdentityError::Missing { .. })));
            fs::remove_file(left.join("CURRENT")).unwrap();
            folder.claim(lost, &ours).unwrap();
        }
    }

    #[test]
    fn data_without_an_identity_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let folder = DataDirectory::open(dir.path()).unwrap();
        fs::create_dir(folder.log_dir()).unwrap();
        assert!(matches!(folder.read_identity(), Err(IdentityError::Missing { .. })));
    }
}
