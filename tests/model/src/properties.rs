//! The guarantees that every state must keep, and the milestones that show that a search was not vacuous.
//!
//! A client's session *lives* until any shard evicts it. After that, a retry may be applied again as a whole, or be
//! reported as not applied (docs/adr/0115).

use kv_proto::ids::ShardId;
use kv_proto::timestamp::Timestamp;
use kv_raft::transaction::UnresolvedTransaction;

use crate::cluster::{Cluster, Durable, History, Stage};
use crate::config::{Batch, encode};
use crate::tasks::Answer;

/// The rounds of recovery that may be needed to remove all records. A round may leave work for the primary's leader.
const RECOVERY_ROUNDS_MAX: usize = 2;

/// A property of every state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guarantee {
    /// Once no part of a batch is prepared, all its keys were written equally often, and at the same timestamps.
    Atomicity,
    /// A batch is applied at most once while its session lives.
    AtMostOnce,
    /// A batch that is reported as applied is applied, at that timestamp. A refusal names a key that was written. A
    /// refused or yielded batch is not applied while its session lives. A batch is applied at most once for each request
    /// that was not reported as not applied.
    TrueAnswers,
    /// Once no part is prepared, the keys equal the result of a serial order in which all conditions hold.
    Serializability,
    /// Recovery alone removes all locks and records, even if all tasks and messages are lost.
    LocksAreReleased,
}

/// A property of some state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Milestone {
    /// A batch is reported as applied, and all its records are gone.
    Commit,
    /// A batch is reported as yielded.
    Abort,
    /// A batch is reported as refused by a condition.
    Refusal,
    /// A shard has evicted a session while another still has a prepared part of its applied batch.
    Forgetting,
    /// After an eviction, a shard has prepared a part although it has a key that the batch has written.
    RepeatedPart,
    /// A whole batch was applied twice.
    RepeatedBatch,
    /// Two attempts of one batch are prepared at the same time.
    OverlappingAttempts,
    /// Two different batches are prepared at the same time.
    Rivals,
    /// The split or merge is complete while a part is prepared.
    ChangeBesideLocks,
}

impl Guarantee {
    pub(crate) const ALL: [Self; 5] =
        [Self::Atomicity, Self::AtMostOnce, Self::TrueAnswers, Self::Serializability, Self::LocksAreReleased];
}

impl Milestone {
    pub(crate) const ALL: [Self; 9] = [
        Self::Commit,
        Self::Abort,
        Self::Refusal,
        Self::Forgetting,
        Self::RepeatedPart,
        Self::RepeatedBatch,
        Self::OverlappingAttempts,
        Self::Rivals,
        Self::ChangeBesideLocks,
    ];
}

/// The facts of one state that the properties need.
pub(crate) struct Observation<'c> {
    cluster: &'c Cluster,
    durable: Durable,
    history: &'c History,
    prepared: Vec<(ShardId, UnresolvedTransaction)>,
    has_records: bool,
    is_recoverable: bool,
}

impl<'c> Observation<'c> {
    pub(crate) fn new(cluster: &'c mut Cluster, durable: Durable) -> Self {
        let recovered = (0..RECOVERY_ROUNDS_MAX).fold(durable, |durable, _| cluster.recover_all(durable));
        let is_recoverable = recovered.shards().all(|(_, shard)| cluster.shards.records(shard).is_empty());
        let mut prepared = Vec::new();
        for (id, shard) in durable.shards() {
            prepared.extend(cluster.shards.records(shard).iter().map(|record| (id, record.clone())));
        }
        let has_records = !prepared.is_empty();
        prepared.retain(|(_, record)| record.committed.is_none());
        let history = cluster.histories.get(durable.history);
        Self { cluster, durable, history, prepared, has_records, is_recoverable }
    }

    pub(crate) fn keeps(&self, guarantee: Guarantee) -> bool {
        let mut batches = self.cluster.batches.iter();
        match guarantee {
            Guarantee::Atomicity => batches.all(|batch| self.is_prepared(batch) || self.is_whole(batch)),
            Guarantee::AtMostOnce => batches.all(|batch| self.times_applied(batch) <= 1 || self.is_forgotten(batch)),
            Guarantee::TrueAnswers => batches.all(|batch| self.has_true_answers(batch)),
            Guarantee::Serializability => {
                // The history does not order the repetitions of a batch.
                let is_open = !self.prepared.is_empty() || batches.clone().any(|batch| self.times_applied(batch) > 1);
                let applied: Vec<&Batch> = batches.filter(|batch| self.times_applied(batch) > 0).collect();
                is_open || self.has_serial_order(&[], &applied)
            }
            Guarantee::LocksAreReleased => self.is_recoverable,
        }
    }

    pub(crate) fn reaches(&self, milestone: Milestone) -> bool {
        let mut batches = self.cluster.batches.iter();
        let mut answers = self.history.answers.iter().flatten();
        let records = || self.prepared.iter().map(|(_, record)| record);
        let mut pairs = records().flat_map(|one| records().map(move |other| (one, other)));
        match milestone {
            Milestone::Commit => !self.has_records && answers.any(|answer| matches!(answer, Answer::Applied(_))),
            Milestone::Abort => answers.any(|answer| *answer == Answer::Yielded),
            Milestone::Refusal => answers.any(|answer| matches!(answer, Answer::Refused(_))),
            Milestone::Forgetting => batches
                .any(|batch| self.is_forgotten(batch) && self.is_prepared(batch) && self.times_applied(batch) > 0),
            Milestone::RepeatedPart => self.prepared.iter().any(|(shard, record)| {
                let mut own = self.history.writes.iter().filter(|write| write.client == record.id.client);
                self.history.forgotten.contains(&record.id.client)
                    && own.any(|write| self.find(&write.key).is_some_and(|(holder, _)| holder == *shard))
            }),
            Milestone::RepeatedBatch => batches.any(|batch| self.times_applied(batch) > 1 && self.is_whole(batch)),
            Milestone::OverlappingAttempts => {
                pairs.any(|(one, other)| one.id == other.id && one.attempt != other.attempt)
            }
            Milestone::Rivals => pairs.any(|(one, other)| one.id != other.id),
            Milestone::ChangeBesideLocks => self.durable.stage == Stage::Changed && !self.prepared.is_empty(),
        }
    }

    fn has_true_answers(&self, batch: &Batch) -> bool {
        let requests = self.cluster.config.requests.iter().zip(&self.history.answers);
        let answers = requests.filter(|((own, _), _)| own == batch).filter_map(|(_, answer)| answer.as_ref());
        let times_applied = self.times_applied(batch);
        let may_be_denied = times_applied == 0 || self.is_forgotten(batch);
        let is_true = |answer: &Answer| match answer {
            Answer::Applied(at) => {
                self.is_prepared(batch) || batch.puts.iter().all(|key| self.versions(batch, key).contains(at))
            }
            Answer::Refused(key) => {
                let named = batch.if_absent.iter().find(|named| named.as_bytes() == &key[..]);
                may_be_denied && named.is_some_and(|key| self.find(&encode(key)).is_some())
            }
            Answer::Yielded => may_be_denied,
            Answer::NotApplied | Answer::Unknown => true,
        };
        let effective = answers.clone().filter(|answer| matches!(answer, Answer::Applied(_) | Answer::Unknown));
        times_applied <= effective.count() && answers.into_iter().all(is_true)
    }

    /// Returns whether the batches of `rest` can follow those of `done` in an order that explains the keys.
    fn has_serial_order(&self, done: &[&Batch], rest: &[&Batch]) -> bool {
        let last_writer = |key: &&str| done.iter().rfind(|batch| batch.puts.iter().any(|put| put == key));
        if rest.is_empty() {
            let mut keys = self.cluster.batches.iter().flat_map(|batch| batch.puts);
            return keys.all(|key| {
                self.find(&encode(key)).map(|(_, client)| client) == last_writer(key).map(|batch| batch.client)
            });
        }
        rest.iter().any(|next| {
            let others: Vec<&Batch> = rest.iter().copied().filter(|other| other != next).collect();
            next.if_absent.iter().all(|key| last_writer(key).is_none())
                && self.has_serial_order(&[done, &[*next]].concat(), &others)
        })
    }

    /// Returns the shard that has a key, and the client that wrote it. A merge's target precedes its source.
    fn find(&self, encoded: &[u8]) -> Option<(ShardId, u8)> {
        let value = |shard| self.cluster.shards.states.get(shard).get(encoded)?.first().copied();
        self.durable.shards().find_map(|(id, shard)| Some((id, value(shard)?)))
    }

    /// Returns the timestamps at which a batch has written a key.
    fn versions(&self, batch: &Batch, key: &str) -> Vec<Timestamp> {
        let key = encode(key);
        let own = self.history.writes.iter().filter(|write| write.client == batch.client_id() && write.key == key);
        own.map(|write| write.at).collect()
    }

    fn times_applied(&self, batch: &Batch) -> usize {
        batch.puts.iter().map(|key| self.versions(batch, key).len()).max().unwrap_or(0)
    }

    fn is_whole(&self, batch: &Batch) -> bool {
        batch.puts.iter().map(|key| self.versions(batch, key)).is_sorted_by(|one, next| one == next)
    }

    fn is_prepared(&self, batch: &Batch) -> bool {
        self.prepared.iter().any(|(_, record)| record.id.client == batch.client_id())
    }

    fn is_forgotten(&self, batch: &Batch) -> bool {
        self.history.forgotten.contains(&batch.client_id())
    }
}
