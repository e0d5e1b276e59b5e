//! One process of the mixed load, which repeats the operations of its role.
//!
//! Not here: the names of keys (client_group); sending a call (`clients::caller`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kv_checkers::history::{Call, Mode, Outcome};
use kv_workloads::recorder::Recorder;
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::{MissedTickBehavior, interval};

use super::client_group::{BATCH_GROUP_KEYS, COUNTERS, ClientGroup, CommittedBatch, REGISTERS, TAGS};
use crate::clients::caller::Caller;

/// A scan returns about a hundred entries, which the history keeps, so scans are this many times less frequent.
const SCAN_INTERVAL_FACTOR: u32 = 10;

/// The kind of operations that a process issues.
#[derive(Clone, Copy, Debug)]
pub(super) enum Role {
    Registers,
    Deletes,
    Counters,
    Set,
    Batches,
    BatchReads,
    Scans,
}

pub(super) const ROLES: [Role; 8] = [
    Role::Registers,
    Role::Counters,
    Role::Set,
    Role::Batches,
    Role::Registers,
    Role::BatchReads,
    Role::Deletes,
    Role::Scans,
];

pub(super) struct Process {
    pub(super) number: u64,
    pub(super) role: Role,
    pub(super) hashed: Caller,
    pub(super) ordered: Caller,
    pub(super) random: StdRng,
    pub(super) group: Arc<ClientGroup>,
    pub(super) recorder: Arc<Recorder>,
    pub(super) routes: Vec<Arc<kv_client::Routes>>,
    /// The register that this process saw last, and its value.
    pub(super) seen: Option<(String, Option<String>)>,
}

impl Process {
    pub(super) async fn run(mut self, pace: Duration, stop: Arc<AtomicBool>) {
        let mut pace = interval(if matches!(self.role, Role::Scans) { pace * SCAN_INTERVAL_FACTOR } else { pace });
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while !stop.load(Ordering::Relaxed) {
            pace.tick().await;
            match self.role {
                Role::Registers => self.register().await,
                Role::Deletes => self.delete().await,
                Role::Counters => self.count().await,
                Role::Set => self.add().await,
                Role::Batches => self.batch().await,
                Role::BatchReads => self.read_batch_group().await,
                Role::Scans => self.scan().await,
            }
        }
    }

    fn mode(&mut self) -> Mode {
        match self.random.random_range(0..10) {
            0..=5 => Mode::Linearizable,
            6 | 7 => Mode::Lease,
            8 => Mode::Stale { max_ms: 500 },
            _ => Mode::Stale { max_ms: 0 },
        }
    }

    async fn register(&mut self) {
        let key = self.group.register(self.random.random_range(0..REGISTERS));
        let call = match self.random.random_range(0..100) {
            0..45 => Call::Read { key: key.clone(), mode: self.mode() },
            45..70 => Call::Write { key: key.clone(), value: self.group.value() },
            _ => {
                let expect = self.seen.take().filter(|(seen, _)| *seen == key).and_then(|(_, value)| value);
                Call::CompareAndSet { key: key.clone(), expect, set: self.group.value() }
            }
        };
        let outcome = self.hashed(call.clone()).await;
        let held = match (outcome, call) {
            (Outcome::Found { entry } | Outcome::Refused { current: entry }, _) => entry.map(|entry| entry.value),
            (Outcome::Written { .. }, Call::Write { value, .. } | Call::CompareAndSet { set: value, .. }) => {
                Some(value)
            }
            (_, _) => return,
        };
        self.seen = Some((key, held));
    }

    async fn delete(&mut self) {
        let key = self.group.deleted();
        let call = match self.random.random_range(0..4) {
            0 => Call::Delete { key },
            1 => Call::Write { key, value: self.group.value() },
            _ => Call::read(&key),
        };
        self.hashed(call).await;
    }

    async fn count(&mut self) {
        let key = self.group.counter(self.random.random_range(0..COUNTERS));
        if let Some(from) = self.hashed(Call::read(&key)).await.count() {
            self.hashed(Call::Increment { key, from }).await;
        }
    }

    /// Adds an element to the current set.
    async fn add(&mut self) {
        let (_, tag) = self.tag();
        let (key, value) = (self.group.element(tag), self.group.value());
        let call = Call::Write { key: key.clone(), value };
        if key.starts_with(tag) {
            self.ordered(call).await
        } else {
            self.hashed(call).await
        };
    }

    fn tag(&mut self) -> (usize, &'static str) {
        let tag_index = self.random.random_range(0..TAGS.len());
        (tag_index, TAGS.get(tag_index).copied().unwrap_or_default())
    }

    async fn batch(&mut self) {
        let (tag_index, tag) = self.tag();
        let round = self.group.round();
        let first = self.random.random_range(0..BATCH_GROUP_KEYS);
        let count = self.random.random_range(2..=BATCH_GROUP_KEYS);
        let entry = |key| (self.group.member(tag, round, key), self.group.value());
        let entries = (first..first + count).map(entry).collect();
        if let Outcome::Written { version } = self.ordered(Call::WriteMany { entries }).await {
            self.group.remember(CommittedBatch { tag_index, round, version });
        }
    }

    /// Reads a batch group, either now or at the timestamp of a recent batch.
    async fn read_batch_group(&mut self) {
        let (tag_index, tag) = self.tag();
        let known = self.group.recent_batches(tag_index);
        let batch = known.get(self.random.random_range(0..known.len().max(1)));
        let members = |round| (0..BATCH_GROUP_KEYS).map(|key| self.group.member(tag, round, key)).collect();
        let call = match (self.random.random_range(0..6), batch) {
            (0, Some(CommittedBatch { round, version: at, .. })) => {
                Call::Scan { prefix: self.group.batch_group(tag, *round), mode: Mode::Snapshot { at: *at } }
            }
            (1, Some(CommittedBatch { round, version: at, .. })) => {
                Call::Read { key: self.group.member(tag, *round, 0), mode: Mode::Snapshot { at: *at } }
            }
            (2 | 3, Some(CommittedBatch { round, version: at, .. })) => {
                Call::ReadMany { keys: members(*round), mode: Mode::Snapshot { at: *at } }
            }
            (_, _) => Call::ReadMany { keys: members(self.group.round()), mode: self.mode() },
        };
        self.ordered(call).await;
    }

    /// Scans the current or the previous set.
    async fn scan(&mut self) {
        let before = self.random.random_range(0..2);
        let mode = if self.random.random_bool(0.8) { Mode::Linearizable } else { Mode::Stale { max_ms: 0 } };
        if self.random.random_bool(0.1) {
            self.hashed(Call::Scan { prefix: self.group.set(before, None), mode }).await;
        } else {
            let (_, tag) = self.tag();
            self.ordered(Call::Scan { prefix: self.group.set(before, Some(tag)), mode }).await;
        }
    }

    async fn hashed(&self, call: Call) -> Outcome {
        self.call(&self.hashed, 0, call).await
    }

    async fn ordered(&self, call: Call) -> Outcome {
        self.call(&self.ordered, 1, call).await
    }

    async fn call(&self, caller: &Caller, keyspace: usize, call: Call) -> Outcome {
        let shard = first_key(&call).and_then(|key| {
            let route = self.routes.get(keyspace)?.shard_of(key.as_bytes())?;
            Some(route.shard().0)
        });
        self.recorder.record_in_shard(self.number, shard, &call, caller.call(&call)).await
    }
}

/// Returns a key whose shard serves the whole call.
fn first_key(call: &Call) -> Option<&str> {
    match call {
        Call::ReadMany { keys, .. } => keys.first().map(String::as_str),
        Call::WriteMany { entries } => entries.first().map(|(key, _)| key.as_str()),
        // The pages of a scan come from several shards.
        Call::Scan { .. } => None,
        Call::Read { .. }
        | Call::Write { .. }
        | Call::Delete { .. }
        | Call::CompareAndSet { .. }
        | Call::Increment { .. } => call.key(),
    }
}
