//! The files of the copies that a node keeps of other nodes' audit logs: one directory per node, with that node's
//! files byte for byte, and a manifest that says how recent they are. All methods block.
//!
//! Invariants: the manifest is written after the files that it covers; a directory without one is no copy yet.
//!
//! Not here: when, and to which nodes, a log is copied (`node::audit_handover`).

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom};

use kv_node_base::data_path::DataPath;
use kv_proto::pb::access::v1::AuditCopy;
use kv_proto::pb::raft::v1::AuditFile;
use parking_lot::Mutex;
use prost::Message as _;

use super::files::{FILES, Reader, files};
use super::trail::Trail;

const MANIFEST: &str = "manifest";
const MANIFEST_MODE: u32 = 0o600;

/// The most bytes of a file that one call transfers.
const CHUNK_BYTES: u64 = 1 << 20;

/// The audit logs in a data directory: the node's own, and its copies.
pub struct StoredLogs {
    root: DataPath,
    node: u64,
    /// An append outlives a cancelled transfer, and must not overlap with the next.
    appending: Mutex<()>,
}

impl StoredLogs {
    pub(super) fn new(root: DataPath, node: u64) -> Self {
        Self { root, node, appending: Mutex::default() }
    }

    fn copies_directory(&self) -> DataPath {
        self.root.join("audit-copies")
    }

    pub(super) fn directory(&self, node: u64) -> DataPath {
        if node == self.node { self.root.join("audit") } else { self.copies_directory().join(node.to_string()) }
    }

    /// Returns a reader for this node's log, or for its copy of another node's.
    #[must_use]
    pub fn reader(&self, node: u64) -> Reader {
        Reader(self.directory(node))
    }

    /// Returns the nodes whose logs this node has begun to copy.
    pub(crate) fn copied_nodes(&self) -> Vec<u64> {
        let names = self.copies_directory().list().unwrap_or_default();
        names.iter().filter_map(|name| name.parse().ok()).filter(|node| *node != self.node).collect()
    }

    /// Returns the manifest of the copy of a node's log, unless it is missing or unreadable.
    pub(crate) fn copy(&self, node: u64) -> Option<AuditCopy> {
        let manifest = self.directory(node).join(MANIFEST).read().ok()??;
        AuditCopy::decode(manifest.as_slice()).ok().filter(|copy| copy.node_id == node)
    }

    /// Returns the manifests of all copies.
    #[must_use]
    pub fn copies(&self) -> Vec<AuditCopy> {
        self.copied_nodes().into_iter().filter_map(|node| self.copy(node)).collect()
    }

    /// Lists the files of a log, by trail and then by age.
    pub(crate) fn list(&self, node: u64) -> io::Result<Vec<AuditFile>> {
        let describe = |((trail, first_line), path): ((Trail, u64), DataPath)| -> io::Result<AuditFile> {
            Ok(AuditFile { name: trail.file_name(first_line), bytes: fs::metadata(path.name())?.len() })
        };
        files(&self.directory(node))?.into_iter().map(describe).collect()
    }

    /// Reads a chunk of a file. Omits an unfinished last line, which the node would remove after a crash.
    pub(crate) fn read(&self, node: u64, name: &str, offset: u64) -> io::Result<Vec<u8>> {
        let mut file = File::open(self.file(node, name)?.name())?;
        file.seek(SeekFrom::Start(offset))?;
        let mut chunk = Vec::new();
        if (file.take(CHUNK_BYTES).read_to_end(&mut chunk)? as u64) < CHUNK_BYTES || chunk.contains(&b'\n') {
            chunk.truncate(chunk.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1));
        }
        Ok(chunk)
    }

    /// Prepares a copy for the `original` files: deletes those that were rotated away, and returns the others.
    /// Files that the original has lost in another way stay, because a removed node's directory may be deleted while it runs.
    pub(crate) fn prepare(&self, node: u64, original: &[AuditFile]) -> io::Result<Vec<AuditFile>> {
        self.directory(node).create_directory()?;
        let trail_of = |file: &AuditFile| Trail::of_file(&file.name).map(|(trail, _)| trail);
        let is_full = |trail| original.iter().filter(|file| trail_of(file) == trail).count() >= FILES;
        for file in self.list(node)? {
            if !original.iter().any(|kept| kept.name == file.name) && is_full(trail_of(&file)) {
                self.file(node, &file.name)?.remove()?;
            }
        }
        self.list(node)
    }

    /// Appends a chunk to a copied file, which must have `offset` bytes.
    pub(crate) fn append(&self, node: u64, name: &str, offset: u64, chunk: &[u8]) -> io::Result<()> {
        let _appending = self.appending.lock();
        let path = self.file(node, name)?;
        let mut file = path.open()?;
        if fs::metadata(path.name())?.len() != offset {
            return Err(io::Error::other(format!("{path} changed while it was copied")));
        }
        file.append(chunk)
    }

    /// Records that the files of a copy are as recent as its manifest says.
    pub(crate) fn commit(&self, copy: AuditCopy) -> io::Result<()> {
        let manifest = self.directory(copy.node_id).join(MANIFEST);
        manifest.replace(&copy.encode_to_vec(), MANIFEST_MODE).map_err(io::Error::other)
    }

    /// Deletes the copy of a node's log.
    pub(crate) fn discard(&self, node: u64) -> io::Result<()> {
        fs::remove_dir_all(self.copies_directory().join(node.to_string()).name())
    }

    /// Refuses any name but a trail's, because the name comes from another node.
    fn file(&self, node: u64, name: &str) -> io::Result<DataPath> {
        let invalid = || io::Error::new(ErrorKind::InvalidInput, format!("{name:?} is no file of an audit log"));
        Trail::of_file(name).map(|_| self.directory(node).join(name)).ok_or_else(invalid)
    }
}
