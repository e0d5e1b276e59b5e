//! Chooses the queue of a request, and with it the earlier commands that the request must wait for.
//!
//! A job goes to the shard of its first key, with these exceptions:
//!
//! | job | queue |
//! |---|---|
//! | of a pipeline that keeps switching between shards | cross-shard |
//! | with a later key in a shard without a leader | cross-shard |
//! | reads several shards, on a node that has all replicas | cross-shard |
//! | WATCH of a few keys in several shards | one for each shard (`watch`) |
//! | writes several shards, and names a key on which rounds have conflicted | that key's shard |
//!
//! Not here: the order among the jobs of a connection (`pipeline`).

use std::collections::BTreeSet;
use std::iter::once;

use bytes::Bytes;
use kv_proto::slot::{SLOTS, Slot};
use kv_values::spec::Effect;

use super::Connection;
use super::watch::DIVIDED_KEYS_MAX;
use crate::commands::{self, Command, Handler};
use crate::node::ShardQueueId;
use crate::pipeline::Dependency;

/// How much of a new pipeline is parsed in advance, to see whether it is scattered.
const LOOKAHEAD_COMMANDS: usize = 12;
const LOOKAHEAD_BYTES: usize = 16 << 10;

impl Connection {
    /// Before the first job of a pipeline, examines the commands that have arrived with it.
    pub(super) fn look_ahead(&mut self, command: &Command, words: &[Bytes]) {
        if !self.pipeline.is_new() || !self.wire.has_input() || !self.may_scatter(command, words) {
            return;
        }
        let first = self.queue_id(command.spec.keys.first(words));
        if first.shard.id().is_none_or(|shard| self.session.shared.node.slots_of(shard) == (0..SLOTS)) {
            return;
        }
        let mut pipeline = std::mem::take(&mut self.pipeline);
        let following = self.wire.peek(LOOKAHEAD_BYTES).take(LOOKAHEAD_COMMANDS).map_while(|words| {
            let command = commands::find(&words).ok().filter(|command| self.may_scatter(command, &words))?;
            Some(self.queue_id(Some(command.spec.keys.first(&words)?)))
        });
        pipeline.expect(first, following);
        self.pipeline = pipeline;
    }

    fn may_scatter(&self, command: &Command, words: &[Bytes]) -> bool {
        matches!(command.run, Handler::Job) && command.spec.effect != Effect::Script && self.is_plain(command, words)
    }

    pub(super) fn dependency(&self, command: &Command, words: &[Bytes]) -> Dependency {
        match command.run {
            // The versions from a pending WATCH must arrive before they are used or cleared.
            Handler::Exec | Handler::Discard | Handler::Unwatch if self.watches > 0 => Dependency::Alone,
            Handler::Quick(_) | Handler::Multi | Handler::Discard | Handler::Unwatch => Dependency::Free,
            Handler::Exec if self.transaction.is_plain() => {
                let only_reads =
                    self.transaction.run_by(command).all(|(queued, _)| queued.spec.effect == Effect::Reads);
                let keys = self.transaction.run_by(command).flat_map(|(queued, words)| queued.spec.keys.iter(words));
                let queue_id = self.spanning_queue(keys.chain(self.transaction.watched_keys()), only_reads);
                let queue_id = queue_id.unwrap_or_else(|| self.queue_id(self.transaction.first_key()));
                self.pipeline.dependency(queue_id, only_reads)
            }
            Handler::Watch if self.is_divided_watch(command, words) => Dependency::Alone,
            Handler::Job | Handler::Watch if self.is_plain(command, words) => {
                let only_reads = command.spec.effect == Effect::Reads;
                if words.len() > 2
                    && let Some(queue_id) = self.spanning_queue(command.spec.keys.iter(words), only_reads)
                {
                    return self.pipeline.dependency(queue_id, only_reads);
                }
                if let Some(queue_id) = self.group_queue(command, words) {
                    return Dependency::Job(queue_id);
                }
                // A script reads one key at a time, which is fast only on the leader of its keys.
                let is_scattered = self.pipeline.is_scattered() && command.spec.effect != Effect::Script;
                let across = is_scattered.then(|| self.session.shared.node.cross_shard_queue(self.settings.database));
                let queue_id = across.flatten().unwrap_or_else(|| self.queue_id(command.spec.keys.first(words)));
                self.pipeline.dependency(queue_id, only_reads)
            }
            Handler::Publish => Dependency::Message,
            Handler::Job
            | Handler::Watch
            | Handler::Exec
            | Handler::Now(_)
            | Handler::Later(_)
            | Handler::Reset
            | Handler::Quit => Dependency::Alone,
        }
    }

    fn is_divided_watch(&self, command: &Command, words: &[Bytes]) -> bool {
        let keys = command.args(words).rest();
        (2..=DIVIDED_KEYS_MAX).contains(&keys.len()) && {
            let mut shards = keys.iter().map(|key| self.queue_id(Some(key)).shard);
            shards.next().is_some_and(|first| shards.any(|other| other != first))
        }
    }

    /// Returns the queue for a job with keys in several shards, unless that is the queue of its first key.
    fn spanning_queue<'k>(&self, keys: impl Iterator<Item = &'k Bytes>, only_reads: bool) -> Option<ShardQueueId> {
        let (node, database) = (&self.session.shared.node, self.settings.database);
        let mut keys = keys.peekable();
        let first = keys.next()?;
        keys.peek()?;
        let first = Slot::of(first);
        let own_slots = node.slots_of(node.queue_id(database, first).shard.id()?);
        if own_slots == (0..SLOTS) {
            return None;
        }
        let slots: Vec<_> = once(first).chain(keys.map(|key| Slot::of(key))).collect();
        let mut foreign = slots.iter().filter(|slot| !own_slots.contains(&slot.get())).peekable();
        foreign.peek()?;
        if only_reads && node.reads_all_shards(database) {
            return node.cross_shard_queue(database);
        }
        let others: BTreeSet<_> = foreign.filter_map(|slot| node.queue_id(database, *slot).shard.id()).collect();
        if others.into_iter().any(|shard| node.is_leaderless(shard)) {
            // In the queue of its first key, the job would hold up the commands that need only that shard.
            return node.cross_shard_queue(database);
        }
        (!only_reads).then(|| node.contended_queue(database, &mut slots.into_iter())).flatten()
    }

    /// Returns whether the command is a single job in a shard queue, with no special handling.
    fn is_plain(&self, command: &Command, words: &[Bytes]) -> bool {
        let effect = command.spec.effect;
        !effect.blocks()
            && effect != Effect::Scans
            && commands::special_handler(&self.session, command, words).is_none()
    }

    fn queue_id(&self, key: Option<&Bytes>) -> ShardQueueId {
        let before = self.pipeline.queue_id().filter(|_| key.is_none());
        before.unwrap_or_else(|| self.session.shared.queue_id(self.settings.database, key))
    }
}
