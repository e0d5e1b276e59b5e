//! `starts.json`: the history of process starts on this data directory, and the latest known start of each peer. Peers
//! use it to detect a node that was restored from an old disk snapshot and has forgotten votes or writes.
//!
//! It is separate from `identity.json`, in which earlier builds refuse unknown fields.
//!
//! An operator removes the file to restore a whole cluster from copies of its disks, so its absence marks the node as
//! restored.
//!
//! Invariants: a start is durable before any peer learns of it; the file is replaced atomically; the mark is written with
//! the first start, and outlasts crashes.
//!
//! Not here: rejecting a node whose history lacks a known start (`kv_raft::transport`).

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kv_proto::ids::NodeId;
use kv_proto::pb::raft::v1::Start;
use kv_raft::transport::{GIVEN_UP, KnownStarts, StartStore};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{IdentityError, read_if_there, write_atomically};
use crate::data_path::DataPath;
use crate::log;

const FORMAT: u32 = 1;

/// Length of the history. A peer that missed more starts than this cannot verify the node, and trusts it.
const STARTS_KEPT: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StartHistory {
    format: u32,
    /// The starts on this directory, oldest first.
    starts: Vec<StartRecord>,
    /// Each peer's latest known start and log position.
    peers: BTreeMap<u64, StartRecord>,
    /// See [`RestoreMark`]. Builds up to 0.1.1 drop this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_restored: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StartRecord {
    number: u64,
    incarnation: u64,
    position: u64,
}

impl From<Start> for StartRecord {
    fn from(Start { number, incarnation, position }: Start) -> Self {
        Self { number, incarnation, position }
    }
}

impl From<StartRecord> for Start {
    fn from(StartRecord { number, incarnation, position }: StartRecord) -> Self {
        Self { number, incarnation, position }
    }
}

/// Durably records a new start at the log's current durable position. `has_run` says that the directory should have a
/// history.
pub fn begin(
    path: DataPath,
    position: Arc<AtomicU64>,
    has_run: bool,
) -> Result<(KnownStarts, RestoreMark), IdentityError> {
    let StartHistory { mut starts, peers, is_restored, .. } = read(&path)?;
    // A forced recovery creates the file without starts.
    let is_restored = is_restored || (has_run && starts.is_empty());
    let number = starts.last().map_or(0, |last| last.number) + 1;
    let start =
        StartRecord { number, incarnation: rand::random::<u64>().max(1), position: position.load(Ordering::Relaxed) };
    let kept = starts.len().min(STARTS_KEPT - 1);
    let listed: Vec<StartRecord> = starts.split_off(starts.len() - kept).into_iter().chain([start]).collect();
    let mut reported = listed.iter().copied().map(Start::from).collect();
    let known = peers.iter().map(|(node, line)| (NodeId(*node), (*line).into())).collect();
    let content = StartHistory { format: FORMAT, starts: listed, peers, is_restored };
    if let Err(error) = write(&path, &content) {
        let IdentityError::Io { source, .. } = &error else { return Err(error) };
        if !matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) {
            return Err(error);
        }
        // Report no history, like a build that keeps none. Otherwise a later process, whose history lacks this start,
        // would appear to run on an outdated copy.
        log::warn!(%error, "cannot record this start");
        reported = Vec::new();
    }
    let file = StartsFile {
        path,
        has_failed: Arc::default(),
        requested: AtomicU64::new(0),
        written: Arc::new(Mutex::new(LastWrite { sequence: 0, content })),
    };
    let mark = RestoreMark {
        is_set: AtomicBool::new(is_restored),
        path: file.path.clone(),
        written: Arc::clone(&file.written),
    };
    Ok((KnownStarts { starts: reported, position, known, memory: Some(Arc::new(file)) }, mark))
}

/// Durably excludes `nodes` from rejoining with their old data, and lifts an earlier exclusion of `kept`. The node must
/// be stopped.
pub fn give_up(path: &DataPath, nodes: &[NodeId], kept: &[NodeId]) -> Result<(), IdentityError> {
    let mut content = read(path)?;
    let was_given_up = |node: u64, line: StartRecord| kept.contains(&NodeId(node)) && Start::from(line) == GIVEN_UP;
    content.peers.retain(|node, line| !was_given_up(*node, *line));
    content.peers.extend(nodes.iter().map(|node| (node.0, GIVEN_UP.into())));
    write(path, &content)
}

fn read(path: &DataPath) -> Result<StartHistory, IdentityError> {
    let Some(bytes) = read_if_there(path)? else {
        return Ok(StartHistory { format: FORMAT, starts: Vec::new(), peers: BTreeMap::new(), is_restored: false });
    };
    let unreadable = |why| IdentityError::Unreadable { path: path.name().to_owned(), why };
    let content: StartHistory = serde_json::from_slice(&bytes).map_err(|error| unreadable(error.to_string()))?;
    if content.format != FORMAT {
        return Err(unreadable(format!("format {} is not known, only {FORMAT}", content.format)));
    }
    Ok(content)
}

fn write(path: &DataPath, content: &StartHistory) -> Result<(), IdentityError> {
    write_atomically(path, &serde_json::to_vec(content).expect("numbers become JSON"))
}

/// Whether the data directory was restored from a copy, and the node has yet to learn that the positions of the undone
/// history have ended.
#[derive(Debug)]
pub struct RestoreMark {
    is_set: AtomicBool,
    path: DataPath,
    written: Arc<Mutex<LastWrite>>,
}

impl RestoreMark {
    /// Returns whether the node is marked.
    #[must_use]
    #[inline]
    pub fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Acquire)
    }

    /// Clears the mark. If the file cannot be written, the next process may be marked again.
    pub async fn clear(&self) {
        let path = self.path.clone();
        let last = Arc::clone(&self.written);
        let written = kv_raft::blocking::spawn_blocking(move || {
            let mut last = last.lock();
            last.content.is_restored = false;
            write(&path, &last.content)
        });
        if let Ok(Err(error)) = written.await {
            log::warn!(%error, "cannot record that the restore is complete; a restart may end all watches again");
        }
        self.is_set.store(false, Ordering::Release);
    }
}

/// The last content that was written, or that failed to be written.
#[derive(Debug)]
struct LastWrite {
    /// Orders the updates of the peers' starts.
    sequence: u64,
    content: StartHistory,
}

/// Stores the starts of peers in `starts.json`.
#[derive(Debug)]
struct StartsFile {
    path: DataPath,
    has_failed: Arc<AtomicBool>,
    requested: AtomicU64,
    /// Locked during a write, which may outlive the task that requested it.
    written: Arc<Mutex<LastWrite>>,
}

impl StartStore for StartsFile {
    fn keep(&self, known: BTreeMap<NodeId, Start>) -> BoxFuture<'static, bool> {
        let peers = known.into_iter().map(|(node, start)| (node.0, start.into())).collect();
        let path = self.path.clone();
        let has_failed = Arc::clone(&self.has_failed);
        let sequence = self.requested.fetch_add(1, Ordering::Relaxed) + 1;
        let last = Arc::clone(&self.written);
        let written = kv_raft::blocking::spawn_blocking(move || {
            let mut last = last.lock();
            if last.sequence > sequence {
                return true;
            }
            last.sequence = sequence;
            last.content.peers = peers;
            let written = write(&path, &last.content);
            let failed_before = has_failed.swap(written.is_err(), Ordering::Relaxed);
            if let Err(error) = &written
                && !failed_before
            {
                log::warn!(%error, "cannot save the start history of peers; retrying");
            }
            written.is_ok()
        });
        async move { written.await.unwrap_or(false) }.boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(path: &DataPath, position: u64) -> KnownStarts {
        begin(path.clone(), Arc::new(AtomicU64::new(position)), false).unwrap().0
    }

    #[tokio::test]
    async fn starts_are_listed_in_order_and_the_starts_of_peers_are_read_back() {
        let folder = tempfile::tempdir().unwrap();
        let path = DataPath::from(folder.path()).join("starts.json");
        let first = start(&path, 1);
        assert_eq!((first.starts.len(), first.known.len()), (1, 0));
        let known = BTreeMap::from([(NodeId(2), Start { number: 7, incarnation: 70, position: 700 })]);
        first.memory.unwrap().keep(known.clone()).await;
        give_up(&path, &[NodeId(3), NodeId(4)], &[]).unwrap();
        give_up(&path, &[], &[NodeId(2), NodeId(4)]).unwrap();
        let second = start(&path, 5);
        assert_eq!(second.known, known.into_iter().chain([(NodeId(3), GIVEN_UP)]).collect());
        let [before, now] = second.starts.as_slice() else { unreachable!("{:?}", second.starts) };
        assert_eq!((before, now.number, now.position), (&first.starts[0], 2, 5));
        assert_ne!(before.incarnation, now.incarnation);
        for _ in 0..2 * STARTS_KEPT {
            start(&path, 5);
        }
        let last = start(&path, 5);
        assert_eq!((last.starts.len(), last.starts[STARTS_KEPT - 1].number), (STARTS_KEPT, 2 * STARTS_KEPT as u64 + 3));
    }

    #[tokio::test]
    async fn a_missing_history_marks_the_node_until_the_mark_is_cleared() {
        let directory = tempfile::tempdir().unwrap();
        let path = DataPath::from(directory.path()).join("starts.json");
        let restart = || begin(path.clone(), Arc::default(), true).unwrap();
        give_up(&path, &[NodeId(3)], &[]).unwrap();
        restart().0.memory.unwrap().keep(BTreeMap::new()).await;
        let (starts, mark) = restart();
        assert!(mark.is_set());
        mark.clear().await;
        starts.memory.unwrap().keep(BTreeMap::new()).await;
        assert!(!mark.is_set() && !restart().1.is_set());
    }

    #[test]
    fn a_node_starts_on_a_full_disk_without_reporting_the_unrecorded_start() {
        let directory = tempfile::tempdir().unwrap();
        let path = DataPath::from(directory.path()).join("starts.json");
        let first = start(&path, 1);
        give_up(&path, &[NodeId(3)], &[]).unwrap();
        let temporary = directory.path().join("starts.tmp");
        std::os::unix::fs::symlink("/dev/full", &temporary).unwrap();

        let unrecorded = start(&path, 2);
        assert!(unrecorded.starts.is_empty(), "peers would reject the next process, whose history lacks this start");
        assert_eq!(unrecorded.known, BTreeMap::from([(NodeId(3), GIVEN_UP)]));

        std::fs::remove_file(&temporary).unwrap();
        let next = start(&path, 3);
        assert_eq!((next.starts.len(), next.starts[0]), (2, first.starts[0]));
    }

    #[test]
    fn a_write_error_other_than_a_full_disk_prevents_the_start() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join("starts.tmp")).unwrap();
        let path = DataPath::from(directory.path()).join("starts.json");
        let error = begin(path, Arc::default(), false).unwrap_err().to_string();
        assert!(error.contains("starts.tmp"), "{error}");
    }

    #[test]
    fn a_damaged_file_is_refused_by_name_and_left_alone() {
        let folder = tempfile::tempdir().unwrap();
        let path = DataPath::from(folder.path()).join("starts.json");
        for damage in ["", "{", "{\"format\":2,\"starts\":[],\"peers\":{}}"] {
            std::fs::write(&path, damage).unwrap();
            let error = begin(path.clone(), Arc::default(), false).unwrap_err().to_string();
            assert!(error.contains("starts.json"), "{error}");
            assert_eq!(std::fs::read_to_string(&path).unwrap(), damage);
        }
    }
}
