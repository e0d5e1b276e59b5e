//! The history format: the invocation and completion of every request of every client process, stored as JSON Lines.
//!
//! The first line is `{"history": {"version": 1, ...}}`. Each further line is one of `operation`, `transaction`,
//! `feed`, `turn`, `leased`, `cache`, `replica` and `fault`. Lines may come in any order, because their times order the
//! events.
//!
//! Invariants:
//! - times are nanoseconds of one monotonic clock with an arbitrary origin. Two events with the same time count as
//!   concurrent, so a coarse clock can hide a violation but never causes a false one;
//! - a process has at most one operation in flight;
//! - writes and compare-and-sets never write the same value to a key twice, which makes checking fast.
//!
//! Not here: the checkers (one module per property).

use std::io::{self, BufRead, Write};

use serde::{Deserialize, Serialize};

/// The format's version; a reader refuses any other.
pub const VERSION: u32 = 1;

/// Everything that was recorded during one run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// The origin of the history.
    pub header: Header,
    /// The operations of all processes.
    pub operations: Vec<Operation>,
    /// The transactions. No other request writes their keys.
    pub transactions: Vec<Transaction>,
    /// The events that each watcher received.
    pub feeds: Vec<Feed>,
    /// The acquisitions of exclusive locks.
    pub turns: Vec<LockAcquisition>,
    /// The lifetimes of keys attached to leases.
    pub leases: Vec<LeasedKey>,
    /// The snapshots of client-side caches.
    pub caches: Vec<Cache>,
    /// Content checksums of replicas.
    pub replicas: Vec<Replica>,
    /// The injected faults, which help to diagnose a violation.
    pub faults: Vec<Fault>,
}

/// The origin of a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// [`VERSION`].
    pub version: u32,
    /// The system under test, such as "cluster" or "simulation".
    pub source: String,
    /// The random seed of the run.
    pub seed: u64,
}

impl Default for Header {
    fn default() -> Self {
        Self { version: VERSION, source: String::new(), seed: 0 }
    }
}

/// One request and its outcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// The client process that sent the request.
    pub process: u64,
    /// The shard that holds the request's keys, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard: Option<u64>,
    /// When the request was sent.
    pub invoke: u64,
    /// When the response arrived; `None` if it never did.
    pub complete: Option<u64>,
    /// The request.
    pub call: Call,
    /// The response or error.
    pub outcome: Outcome,
}

/// The reads, writes and outcome of one attempt of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    /// The client process that ran the transaction.
    pub process: u64,
    /// When its first read or its commit was sent.
    pub invoke: u64,
    /// When the last response arrived; `None` if it never did.
    pub complete: Option<u64>,
    /// The read set. `None` stands for a key that did not exist.
    pub reads: Vec<(String, Option<Versioned>)>,
    /// The write set. Each value is unique for its key.
    pub writes: Vec<(String, String)>,
    /// Written, not applied, or unknown. A read-only transaction counts as written if its reads were all valid at one
    /// point in time.
    pub outcome: Outcome,
}

/// The events that one watcher received, from its first watch to its last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Feed {
    /// The watcher's process.
    pub process: u64,
    /// The watched keys.
    pub of: WatchTarget,
    /// The events, in order of arrival.
    pub news: Vec<WatchEvent>,
}

/// The keys that a watch covers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WatchTarget {
    /// A single key.
    Key(String),
    /// All keys with this prefix.
    Prefix(String),
}

/// An event that a watcher receives. Resuming a watch from the position of an earlier watch records no event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WatchEvent {
    /// A new watch has started, and covers every later write.
    Began {
        /// When the watcher learned that the watch had started.
        at: u64,
    },
    /// The changes of one commit.
    Commit {
        /// One change for each key.
        changes: Vec<Change>,
    },
    /// The watch position was compacted, so the changes after the last commit are no longer available.
    Collected,
    /// The watch ended for another reason.
    Failed {
        /// The error message.
        reason: String,
    },
}

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The key.
    pub key: String,
    /// The new value; `None` for a deletion.
    pub value: Option<String>,
    /// Commit timestamp.
    pub version: u64,
}

/// One acquisition of an exclusive lock, and the writes that it guarded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockAcquisition {
    /// The process that acquired the lock.
    pub process: u64,
    /// The lock's name.
    pub lock: String,
    /// When the lock was requested.
    pub invoke: u64,
    /// When the process learned that it held the lock.
    pub held: u64,
    /// The fencing token.
    pub token: u64,
    /// The keys and values of all guarded writes. Their outcomes are in [`History::operations`].
    pub writes: Vec<(String, String)>,
}

/// The lifetime of a key that was attached to a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeasedKey {
    /// The process that renewed the lease.
    pub process: u64,
    /// The key.
    pub key: String,
    /// The lease's TTL, in nanoseconds.
    pub ttl: u64,
    /// When the last successful renewal was sent.
    pub renewed: u64,
    /// When the key was observed to be gone; `None` if it still existed long after the renewals had stopped.
    pub gone: Option<u64>,
}

/// The observed contents of a client-side cache.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cache {
    /// The process that read the cache.
    pub process: u64,
    /// The prefix of the cached keys.
    pub prefix: String,
    /// Successive snapshots of the cache. The last one was taken after all writers had stopped.
    pub looks: Vec<Vec<Entry>>,
    /// The result of a scan at the time of the last snapshot.
    pub scanned: Vec<Entry>,
}

/// A request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Call {
    /// Reads one key.
    Read {
        /// The key.
        key: String,
        /// The consistency level.
        mode: Mode,
    },
    /// Reads several keys of one shard from one snapshot.
    ReadMany {
        /// The keys.
        keys: Vec<String>,
        /// The consistency level.
        mode: Mode,
    },
    /// Reads all keys with a prefix from all shards, through every page.
    Scan {
        /// The key prefix.
        prefix: String,
        /// The consistency level of each page.
        mode: Mode,
    },
    /// Writes a value that no other request writes to this key.
    Write {
        /// The key.
        key: String,
        /// Unique for the key.
        value: String,
    },
    /// Deletes a key.
    Delete {
        /// The key.
        key: String,
    },
    /// Writes a value if the key has the expected value.
    CompareAndSet {
        /// The key.
        key: String,
        /// The expected value; `None` if the key must not exist.
        expect: Option<String>,
        /// The new value, unique for the key.
        set: String,
    },
    /// Adds one to a counter that was read as `from`, by a compare-and-set. An absent counter is 0.
    Increment {
        /// The counter.
        key: String,
        /// The value that the client read before.
        from: u64,
    },
    /// Writes several keys atomically. Each value is unique for its key.
    WriteMany {
        /// Keys and values.
        entries: Vec<(String, String)>,
    },
}

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Reflects every write that was acknowledged before the read started.
    Linearizable,
    /// Linearizable, but served under the leader's lease.
    Lease,
    /// Bounded staleness.
    Stale {
        /// The bound in milliseconds; 0 means unbounded.
        max_ms: u64,
    },
    /// The state at a commit timestamp.
    Snapshot {
        /// The timestamp.
        at: u64,
    },
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The write is acknowledged.
    Written {
        /// Its commit timestamp.
        version: u64,
    },
    /// The condition did not hold; nothing changed.
    Refused {
        /// The key's state when the condition was evaluated.
        current: Option<Versioned>,
    },
    /// The response to a read of one key.
    Found {
        /// None: the key does not exist.
        entry: Option<Versioned>,
    },
    /// The response to a multi-key read or a scan.
    Listed {
        /// The keys that exist, in the order of the response.
        entries: Vec<Entry>,
    },
    /// The request failed, was not applied and never will be.
    NotApplied {
        /// The error message.
        reason: String,
    },
    /// The request failed, but may have been applied or may be applied later.
    Unknown {
        /// The error message.
        reason: String,
    },
}

/// A value and the commit timestamp of its write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versioned {
    /// The value.
    pub value: String,
    /// The commit timestamp; 0 if it is unknown.
    pub version: u64,
}

/// A key with its value and version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The key.
    pub key: String,
    /// The value.
    pub value: String,
    /// The commit timestamp; 0 if it is unknown.
    pub version: u64,
}

/// The content checksum of one replica, computed when it applied a checksum command from the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// When the checksum was requested.
    pub at: u64,
    /// The replica's node.
    pub node: u64,
    /// The replica's shard.
    pub shard: u64,
    /// The applied index at which the checksum was computed.
    pub index: u64,
    /// The checksum of the data, the sessions and all other replicated state.
    pub checksum: String,
}

/// A fault that was injected into the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// When the fault was injected.
    pub at: u64,
    /// The fault, in the notation of the schedule.
    pub what: String,
}

/// Whether a request took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApplyStatus {
    /// The request took effect before it completed.
    Applied,
    /// The request may have taken effect, or may do so later.
    Unknown,
    /// The request did not take effect and never will.
    NotApplied,
}

/// The state of one key according to a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation<'h> {
    /// The key.
    pub key: &'h str,
    /// The value and its version (0 if unknown); `None` if the key did not exist.
    pub entry: Option<(&'h str, u64)>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Line {
    History(Header),
    Operation(Operation),
    Transaction(Transaction),
    Feed(Feed),
    Turn(LockAcquisition),
    Leased(LeasedKey),
    Cache(Cache),
    Replica(Replica),
    Fault(Fault),
}

impl WatchTarget {
    /// Whether the watch covers this key.
    #[must_use]
    pub fn covers(&self, key: &str) -> bool {
        match self {
            Self::Key(own) => own == key,
            Self::Prefix(prefix) => key.starts_with(prefix),
        }
    }
}

impl Feed {
    /// All changes, in order of arrival.
    pub fn changes(&self) -> impl Iterator<Item = &Change> {
        self.news
            .iter()
            .flat_map(|news| if let WatchEvent::Commit { changes } = news { changes.as_slice() } else { &[] })
    }
}

impl Call {
    /// A linearizable read of one key.
    #[must_use]
    pub fn read(key: &str) -> Self {
        Self::Read { key: key.to_owned(), mode: Mode::Linearizable }
    }

    /// The key of a single-key request.
    #[must_use]
    pub fn key(&self) -> Option<&str> {
        match self {
            Self::Read { key, .. }
            | Self::Write { key, .. }
            | Self::Delete { key }
            | Self::CompareAndSet { key, .. }
            | Self::Increment { key, .. } => Some(key),
            Self::ReadMany { .. } | Self::Scan { .. } | Self::WriteMany { .. } => None,
        }
    }

    /// The keys of a multi-key read.
    fn keys(&self) -> impl Iterator<Item = &str> {
        let keys = if let Self::ReadMany { keys, .. } = self { keys.as_slice() } else { &[] };
        keys.iter().map(String::as_str)
    }

    /// Whether the request can change data.
    #[must_use]
    pub fn is_write(&self) -> bool {
        match self {
            Self::Read { .. } | Self::ReadMany { .. } | Self::Scan { .. } => false,
            Self::Write { .. }
            | Self::Delete { .. }
            | Self::CompareAndSet { .. }
            | Self::Increment { .. }
            | Self::WriteMany { .. } => true,
        }
    }
}

impl Mode {
    /// The permitted staleness in nanoseconds, measured from the start of the read. `None` if it is unbounded, or if
    /// the read specifies its own timestamp.
    #[must_use]
    pub fn max_staleness_nanos(self) -> Option<u64> {
        match self {
            Self::Linearizable | Self::Lease => Some(0),
            Self::Stale { max_ms: 0 } | Self::Snapshot { .. } => None,
            Self::Stale { max_ms } => Some(max_ms.saturating_mul(1_000_000)),
        }
    }
}

impl Outcome {
    /// Whether the request took effect. A refused conditional write took effect as a read.
    #[must_use]
    pub fn apply_status(&self) -> ApplyStatus {
        match self {
            Self::Written { .. } | Self::Refused { .. } | Self::Found { .. } | Self::Listed { .. } => {
                ApplyStatus::Applied
            }
            Self::NotApplied { .. } => ApplyStatus::NotApplied,
            Self::Unknown { .. } => ApplyStatus::Unknown,
        }
    }

    /// The value that a read of a counter returned, or 0 if the counter does not exist yet. `None` if the read failed,
    /// or if the value is not a number, which the checker reports later.
    #[must_use]
    pub fn count(&self) -> Option<u64> {
        match self {
            Self::Found { entry: None } => Some(0),
            Self::Found { entry: Some(entry) } => entry.value.parse().ok(),
            Self::Written { .. }
            | Self::Refused { .. }
            | Self::Listed { .. }
            | Self::NotApplied { .. }
            | Self::Unknown { .. } => None,
        }
    }

    /// The highest version in the response; 0 if it contains none.
    #[must_use]
    pub fn latest(&self) -> u64 {
        match self {
            Self::Written { version } => *version,
            Self::Refused { current: entry } | Self::Found { entry } => entry.as_ref().map_or(0, |entry| entry.version),
            Self::Listed { entries } => entries.iter().map(|entry| entry.version).max().unwrap_or(0),
            Self::NotApplied { .. } | Self::Unknown { .. } => 0,
        }
    }

    /// The commit timestamp of an acknowledged write.
    #[must_use]
    pub fn written(&self) -> Option<u64> {
        match self {
            Self::Written { version } => Some(*version),
            Self::Refused { .. }
            | Self::Found { .. }
            | Self::Listed { .. }
            | Self::NotApplied { .. }
            | Self::Unknown { .. } => None,
        }
    }
}

impl Operation {
    /// The completion time; `u64::MAX` if no response arrived or the outcome is unknown.
    #[must_use]
    pub fn completed_at(&self) -> u64 {
        match self.outcome.apply_status() {
            ApplyStatus::Unknown => u64::MAX,
            ApplyStatus::Applied | ApplyStatus::NotApplied => self.complete.unwrap_or(u64::MAX),
        }
    }

    /// The state of each requested key according to the response. For a scan, only the keys that it returned.
    #[must_use]
    pub fn seen(&self) -> Vec<Observation<'_>> {
        match &self.outcome {
            Outcome::Found { entry } | Outcome::Refused { current: entry } => {
                let entry = entry.as_ref().map(|entry| (entry.value.as_str(), entry.version));
                self.call.key().map(|key| Observation { key, entry }).into_iter().collect()
            }
            Outcome::Listed { entries } => {
                let present = entries.iter().map(|entry| Observation {
                    key: entry.key.as_str(),
                    entry: Some((entry.value.as_str(), entry.version)),
                });
                let missing = self.call.keys().filter(|key| !entries.iter().any(|entry| entry.key == *key));
                present.chain(missing.map(|key| Observation { key, entry: None })).collect()
            }
            Outcome::Written { .. } | Outcome::NotApplied { .. } | Outcome::Unknown { .. } => vec![],
        }
    }
}

impl History {
    /// Writes the history as JSON Lines.
    ///
    /// # Errors
    /// If the writer fails.
    pub fn write(&self, mut to: impl Write) -> io::Result<()> {
        let mut line = |line: &Line| {
            serde_json::to_writer(&mut to, line)?;
            to.write_all(b"\n")
        };
        line(&Line::History(self.header.clone()))?;
        self.operations.iter().try_for_each(|operation| line(&Line::Operation(operation.clone())))?;
        self.transactions.iter().try_for_each(|transaction| line(&Line::Transaction(transaction.clone())))?;
        self.feeds.iter().try_for_each(|feed| line(&Line::Feed(feed.clone())))?;
        self.turns.iter().try_for_each(|turn| line(&Line::Turn(turn.clone())))?;
        self.leases.iter().try_for_each(|leased| line(&Line::Leased(leased.clone())))?;
        self.caches.iter().try_for_each(|cache| line(&Line::Cache(cache.clone())))?;
        self.replicas.iter().try_for_each(|replica| line(&Line::Replica(replica.clone())))?;
        self.faults.iter().try_for_each(|fault| line(&Line::Fault(fault.clone())))
    }

    /// Reads a history from JSON Lines.
    ///
    /// # Errors
    /// If a line is malformed, the header is missing, or the format version differs.
    pub fn read(from: impl BufRead) -> io::Result<Self> {
        let mut history = Self::default();
        let mut has_header = false;
        for line in from.lines() {
            match serde_json::from_str(&line?)? {
                Line::History(header) if header.version == VERSION => {
                    history.header = header;
                    has_header = true;
                }
                Line::History(header) => {
                    return Err(io::Error::other(format!("history of version {}, not {VERSION}", header.version)));
                }
                Line::Operation(operation) => history.operations.push(operation),
                Line::Transaction(transaction) => history.transactions.push(transaction),
                Line::Feed(feed) => history.feeds.push(feed),
                Line::Turn(turn) => history.turns.push(turn),
                Line::Leased(leased) => history.leases.push(leased),
                Line::Cache(cache) => history.caches.push(cache),
                Line::Replica(replica) => history.replicas.push(replica),
                Line::Fault(fault) => history.faults.push(fault),
            }
        }
        if has_header { Ok(history) } else { Err(io::Error::other("the history has no header")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history() -> History {
        let operation = Operation {
            process: 3,
            shard: Some(2),
            invoke: 5,
            complete: None,
            call: Call::CompareAndSet { key: "k".into(), expect: None, set: "v".into() },
            outcome: Outcome::Unknown { reason: "no answer".into() },
        };
        let replica = Replica { at: 9, node: 1, shard: 2, index: 7, checksum: "abc".into() };
        let fault = Fault { at: 1, what: "kill 2".into() };
        let header = Header { source: "test".into(), seed: 4, ..Header::default() };
        let transaction = Transaction {
            process: 1,
            invoke: 2,
            complete: Some(3),
            reads: vec![("a".into(), None)],
            writes: vec![("b".into(), "1".into())],
            outcome: Outcome::Written { version: 4 },
        };
        let change = Change { key: "b".into(), value: None, version: 4 };
        let news =
            vec![WatchEvent::Began { at: 1 }, WatchEvent::Commit { changes: vec![change] }, WatchEvent::Collected];
        let feed = Feed { process: 5, of: WatchTarget::Prefix("b".into()), news };
        let writes = vec![("c".into(), "1".into())];
        let turn = LockAcquisition { process: 6, lock: "l".into(), invoke: 1, held: 2, token: 3, writes };
        let (operations, transactions) = (vec![operation], vec![transaction]);
        let entry = Entry { key: "d".into(), value: "1".into(), version: 2 };
        let cache = Cache { process: 7, prefix: "d".into(), looks: vec![vec![entry.clone()]], scanned: vec![entry] };
        let leases = vec![LeasedKey { process: 8, key: "e".into(), ttl: 3, renewed: 1, gone: Some(5) }];
        let (feeds, turns, caches) = (vec![feed], vec![turn], vec![cache]);
        let (replicas, faults) = (vec![replica], vec![fault]);
        History { header, operations, transactions, feeds, turns, leases, caches, replicas, faults }
    }

    #[test]
    fn a_history_survives_a_round_trip() {
        let mut bytes = vec![];
        history().write(&mut bytes).unwrap();
        assert_eq!(History::read(bytes.as_slice()).unwrap(), history());
    }

    #[test]
    fn the_serialized_lines_match_the_documented_format() {
        let mut bytes = vec![];
        history().write(&mut bytes).unwrap();
        let text = String::from_utf8(bytes).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], r#"{"history":{"version":1,"source":"test","seed":4}}"#);
        assert_eq!(
            lines[1],
            r#"{"operation":{"process":3,"shard":2,"invoke":5,"complete":null,"call":{"compare_and_set":{"key":"k","expect":null,"set":"v"}},"outcome":{"unknown":{"reason":"no answer"}}}}"#
        );
    }

    #[test]
    fn another_version_and_a_missing_header_are_refused() {
        let other = r#"{"history":{"version":2,"source":"","seed":0}}"#;
        assert!(History::read(other.as_bytes()).is_err());
        assert!(History::read(b"".as_slice()).is_err());
        assert!(History::read(b"{}".as_slice()).is_err());
    }
}
