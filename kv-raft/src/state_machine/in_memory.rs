//! A shard as a plain value that can be compared and hashed, for the model check of the commit protocol (kv-model). It
//! evaluates commands with the state machine's own functions, and keeps sessions and transaction records as their rows.
//!
//! Unlike a replica, it commits a command at exactly the given timestamp, so that a repeated command can leave it
//! unchanged. Its session clock shows that timestamp too, as on a busy shard. It supports only plain puts.
//!
//! Not here: applying log entries to the data engine (`commands`, `split`, `merge`).

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::convert::Infallible;

use bytes::Bytes;
use kv_proto::ids::{ClientId, ShardId};
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;

use super::decide::{Decision, Edit, Version, View, decide};
use super::session::Sessions;
use super::steps;
use super::transactions::Transactions;
use crate::command::{Command, Lifetime, Reply};
use crate::data_engine::rows::{VersionHeader, damaged};
use crate::data_engine::session_clock::{SessionClock, SessionTime};
use crate::data_engine::{DataError, RowValue, TransactionRecord};
use crate::transaction::{TransactionId, UnresolvedTransaction};

/// The replicated state of one shard.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct InMemoryShard {
    id: ShardId,
    range: KeyRange,
    is_frozen: bool,
    keys: BTreeMap<Bytes, (Timestamp, Bytes)>,
    sessions: BTreeMap<ClientId, Vec<u8>>,
    records: BTreeMap<TransactionId, Vec<u8>>,
}

/// The result of a command.
#[derive(Debug)]
pub struct Applied {
    /// The state machine's reply.
    pub reply: Reply,
    /// The keys that the command wrote, each with the timestamp of its new version.
    pub written: Vec<(Bytes, Timestamp)>,
}

/// A shard with its rows decoded.
struct Loaded<'s> {
    shard: &'s InMemoryShard,
    sessions: Sessions,
    transactions: Transactions,
}

impl InMemoryShard {
    /// Creates an empty shard.
    #[must_use]
    pub fn new(id: ShardId, range: KeyRange) -> Self {
        Self { id, range, is_frozen: false, keys: BTreeMap::new(), sessions: BTreeMap::new(), records: BTreeMap::new() }
    }

    /// Returns the value of an encoded key.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&Bytes> {
        self.keys.get(key).map(|(_, value)| value)
    }

    /// Returns the transactions of which the shard has a record.
    pub fn unresolved(&self) -> Result<Vec<UnresolvedTransaction>, DataError> {
        self.records.iter().map(|(id, row)| Ok(TransactionRecord::decode(row)?.locked(*id)?.transaction)).collect()
    }

    /// Applies a command that commits at `now`.
    pub fn apply(&mut self, now: Timestamp, command: &Command<'_>) -> Result<Applied, DataError> {
        let mut written = Vec::new();
        if command.has_moved(&self.range, self.is_frozen) {
            return Ok(Applied { reply: Reply::Moved, written });
        }
        let view = self.load(now)?;
        let finish = view.transactions.finished_by(command);
        let Ok(Decision { reply, edits }) = match &finish {
            Some(finish) => {
                let part = Command::decode(&finish.part).map_err(|_| damaged("prepared transaction"))?;
                steps::finish(&view, finish, &part)
            }
            None => decide(&view, now, command),
        };
        let at = finish.as_ref().and_then(|finish| finish.commit).map_or(now, |commit| commit.at);
        let mut sessions = view.sessions;
        for edit in edits {
            if let Edit::Put { key, value: RowValue::New(value), ends: Lifetime::Never, .. } = edit {
                self.keys.insert(Bytes::copy_from_slice(key), (at, Bytes::copy_from_slice(value)));
                written.push((Bytes::copy_from_slice(key), at));
            } else if let Edit::Settle { tag, outcome } = edit {
                sessions.settle(&tag, outcome);
            } else if let Edit::SetTransaction { id, txn_record } = edit {
                match txn_record {
                    Some(record) => self.records.insert(id, record.encode()),
                    None => self.records.remove(&id),
                };
            } else {
                return Err(DataError::Failed(format!("a shard in memory does not support {edit:?}")));
            }
        }
        self.sessions = sessions.rows().collect();
        Ok(Applied { reply, written })
    }

    /// Forgets a client's session if it is old enough at `now` to be evicted. Returns whether it was.
    pub fn evict(&mut self, now: Timestamp, client: ClientId) -> Result<bool, DataError> {
        Ok(self.load(now)?.sessions.evict(client) && self.sessions.remove(&client).is_some())
    }

    /// Moves the keys from `key` on to a new shard, which inherits all sessions. Returns `None` unless the shard is at
    /// rest.
    pub fn split(&mut self, key: &Bytes, child: ShardId) -> Option<Self> {
        let left = KeyRange::new(self.range.start().clone(), key.clone()).filter(|_| self.is_at_rest())?;
        let right = KeyRange::new(key.clone(), self.range.end().clone())?;
        self.range = left;
        Some(Self { keys: self.keys.split_off(key), sessions: self.sessions.clone(), ..Self::new(child, right) })
    }

    /// Freezes the source of a merge. Returns false unless the shard is at rest.
    pub fn freeze(&mut self) -> bool {
        let is_at_rest = self.is_at_rest();
        self.is_frozen |= is_at_rest;
        is_at_rest
    }

    /// Takes over the keys and sessions of the next shard, as they were when `source` was copied.
    pub fn absorb(&mut self, now: Timestamp, source: &Self) -> Result<(), DataError> {
        let mut sessions = self.load(now)?.sessions;
        for (client, row) in &source.sessions {
            sessions.absorb(*client, row, SessionTime(now.millis()))?;
        }
        self.sessions = sessions.rows().collect();
        self.keys.extend(source.keys.clone());
        self.range = KeyRange::new(self.range.start().clone(), source.range.end().clone())
            .ok_or_else(|| DataError::Failed(format!("shard {} does not follow shard {}", source.id, self.id)))?;
        Ok(())
    }

    fn is_at_rest(&self) -> bool {
        !self.is_frozen && self.records.is_empty()
    }

    fn load(&self, now: Timestamp) -> Result<Loaded<'_>, DataError> {
        let mut sessions = Sessions::new(SessionClock::new(now.millis(), now.millis()));
        self.sessions.iter().try_for_each(|(client, row)| sessions.load(*client, row))?;
        let mut transactions = Transactions::default();
        self.records.iter().try_for_each(|(id, row)| transactions.load(*id, row))?;
        transactions.release()?;
        Ok(Loaded { shard: self, sessions, transactions })
    }
}

fn header(commit: Timestamp) -> VersionHeader {
    VersionHeader::new(commit, Lifetime::Never)
}

impl View for Loaded<'_> {
    type Error = Infallible;

    fn stamp(&self, key: &[u8]) -> Result<Option<VersionHeader>, Infallible> {
        Ok(self.shard.keys.get(key).map(|(commit, _)| header(*commit)))
    }

    fn version(&self, key: &[u8]) -> Result<Option<Version<'_>>, Infallible> {
        let version = self.shard.keys.get(key);
        Ok(version.map(|(commit, value)| Version { stamp: header(*commit), value: Cow::Borrowed(value) }))
    }

    fn walk(&self, range: &KeyRange, ends: &mut dyn FnMut(&[u8], VersionHeader) -> bool) -> Result<(), Infallible> {
        let _ended = self.shard.keys.iter().any(|(key, (commit, _))| range.contains(key) && ends(key, header(*commit)));
        Ok(())
    }

    fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    fn transactions(&self) -> &Transactions {
        &self.transactions
    }

    fn shard(&self) -> ShardId {
        self.shard.id
    }

    /// The model does not keep it, so a condition that depends on it fails.
    fn last_commit(&self) -> Timestamp {
        Timestamp(u64::MAX)
    }

    fn keeps_history(&self) -> bool {
        false
    }
}
