//! Applies the commands of one chunk to its overlay, and collects their rows.
//!
//! Invariants: a command commits at its leader's timestamp or just after the previous commit, whichever is later, so
//! log order is commit order.
//!
//! Not here: other entries, and publishing the chunk (`apply`); evaluating a command (`decide`).

use bytes::Bytes;
use kv_proto::timestamp::Timestamp;
use typed_arena::Arena;

use super::decide::{Decision, View as _, decide};
use super::edits::{CommandLocation, put};
use super::etcd::EtcdWriter;
use super::history::HistoryWriter;
use super::overlay::Overlay;
use super::range_deletion::RangeDeletion;
use super::{bounds, patches, steps};
use crate::command::{Command, Operation, Reply};
use crate::data_engine::{ChunkValues, ChunkWrites, Copies, DataError, LocalReplicaState, Progress, rows};
use crate::transaction::{Step, is_staged};
use crate::types::LogId;

/// The decoded commands of a log entry.
pub(super) struct EntryCommands<'a> {
    pub(super) stamp: Timestamp,
    pub(super) commands: Vec<Command<'a>>,
    /// The rewrite limit of a bounded batch.
    pub(super) rewrite_mib_max: Option<u32>,
}

/// An entry's place in its chunk.
#[derive(Clone, Copy)]
pub(super) struct EntryPlace {
    pub(super) log_id: LogId,
    /// Whether a proposer waits for the replies.
    pub(super) is_awaited: bool,
    pub(super) is_last: bool,
}

/// What the commands of a chunk have done so far.
#[derive(Default)]
pub(super) struct Effects<'a> {
    pub(super) changed: ChunkWrites,
    pub(super) copies: Copies,
    pub(super) written_bytes: usize,
    /// For the change buffer: the position of each command that changed keys, and the end index of its rows.
    pub(super) followed: Option<Vec<(Timestamp, usize)>>,
    /// Whether a command has committed a part of a staged transaction.
    pub(super) commits_staged: bool,
    /// The keys that applied commands delete, even if they were absent: that is all that a Redis round logs for a key
    /// that it has created and deleted.
    pub(super) deleted_keys: Vec<&'a [u8]>,
}

impl<'a> Effects<'a> {
    fn note_deletions(&mut self, command: &Command<'a>, reply: &Reply) {
        if matches!(reply, Reply::Written { .. }) {
            let deleted =
                |operation: &Operation<'a>| if let Operation::Delete { key } = *operation { Some(key) } else { None };
            self.deleted_keys.extend(command.operations.iter().filter_map(deleted));
        }
    }
}

/// The state of a chunk while it is applied.
pub(super) struct Applier<'a, 's> {
    pub(super) replica_state: &'s LocalReplicaState,
    /// Holds the prepared commands, deleted keys and patched values that edits borrow from.
    pub(super) arena: &'a Arena<Bytes>,
    /// Whether any command must read before it writes.
    pub(super) reads: bool,
    pub(super) overlay: Overlay<'a, 's>,
    pub(super) values: ChunkValues<'a>,
    pub(super) history: HistoryWriter<'s>,
    pub(super) etcd: Option<EtcdWriter<'a>>,
    pub(super) progress: Progress,
    pub(super) effects: Effects<'a>,
}

impl<'a> Applier<'a, '_> {
    /// Applies an entry's commands, and returns their replies. A bounded batch may skip its last commands.
    pub(super) fn apply_entry(
        &mut self,
        entry: &EntryCommands<'a>,
        place: EntryPlace,
    ) -> Result<Vec<Reply>, DataError> {
        let mut replies = Vec::with_capacity(entry.commands.len());
        let mut value_bytes = 0;
        self.overlay.sessions_mut().advance(entry.stamp);
        if let Some(etcd) = &mut self.etcd {
            etcd.begin_entry(place.log_id.leader_id.term, place.is_awaited);
        }
        for (command, command_index) in entry.commands.iter().zip(0..) {
            if command.has_moved(&self.progress.range, self.progress.frozen) {
                replies.push(Reply::Moved);
                continue;
            }
            let commit = entry.stamp.max(self.progress.last_commit.next());
            self.overlay.begin(self.progress.last_commit, commit);
            if let Some(limit) = entry.rewrite_mib_max
                && bounds::ends_before(&self.overlay, commit, command, value_bytes, limit)?
            {
                break;
            }
            let is_last = place.is_last && replies.len() + 1 == entry.commands.len();
            let (reply, held_bytes) = self.apply_command(command, commit, place.log_id, command_index, is_last)?;
            self.effects.written_bytes += held_bytes;
            value_bytes += held_bytes + reply.returned_bytes();
            replies.push(if place.is_awaited { reply } else { without_value(reply) });
        }
        Ok(replies)
    }

    /// Returns the reply, and the size of a write that needs as much memory and time as the command.
    fn apply_command(
        &mut self,
        command: &Command<'a>,
        commit: Timestamp,
        log_id: LogId,
        command_index: u32,
        is_last: bool,
    ) -> Result<(Reply, usize), DataError> {
        let deletion = RangeDeletion::of(command, &mut self.overlay, &self.progress.range, commit, self.arena)?;
        let command = deletion.as_ref().map_or(command, RangeDeletion::command);
        let patched_bytes = command.patched_bytes();
        self.effects.copies.add_patched(patched_bytes);
        let resolved = match &mut self.etcd {
            Some(etcd) => etcd.translate(command, &mut self.overlay, commit)?,
            None if patched_bytes > 0 => patches::resolve(&self.overlay, command, self.arena)?,
            None => None,
        };
        let command = resolved.as_ref().unwrap_or(command);
        let (Decision { mut reply, mut edits }, written) = self.evaluate(command, commit)?;
        let Self { overlay, progress, effects: Effects { changed, copies, followed, .. }, .. } = self;
        if let Some(etcd) = &mut self.etcd {
            edits = etcd.number(overlay, edits, written, changed)?;
        }
        if overlay.keeps_history() {
            self.history.keep(overlay, &edits, written, changed, copies, |key, value_bytes| {
                if let Some(etcd) = &mut self.etcd {
                    etcd.count_replaced(key, value_bytes);
                }
            })?;
        }
        if let Some(etcd) = &self.etcd {
            progress.revisions = Some(etcd.revisions());
        }
        if is_last {
            overlay.end_reads();
        }
        let commit = commit.max(written);
        let location = CommandLocation {
            areas: &progress.areas,
            journal: progress.journal.id(),
            commit,
            safepoint: progress.safepoint,
            index: log_id.index,
            command_index,
            revisions: progress.revisions.as_ref(),
        };
        let before = changed.latest.len();
        let put_bytes = put(changed, &mut self.values, &location, written, edits, overlay)?;
        // The values of a refused command's patches stay in memory too.
        let mut held_bytes = put_bytes.max(patched_bytes);
        held_bytes += deletion.as_ref().map_or(0, RangeDeletion::cost_bytes);
        if let Some(etcd) = &mut self.etcd {
            held_bytes += etcd.cost_bytes();
            reply = etcd.finish(overlay, reply, changed.latest.get(before..).unwrap_or_default(), commit);
        }
        if self.reads {
            copies.add(bounds::rewrites(command), put_bytes);
        }
        let has_changed = changed.latest.len() > before;
        if let Some(deletion) = deletion.as_ref().filter(|_| has_changed) {
            changed.deleted_ranges.extend(deletion.tombstones(&progress.areas));
        }
        if let Some(ends) = followed.as_mut().filter(|_| has_changed) {
            ends.push((commit, changed.latest.len()));
        }
        let retention = self.replica_state.retention();
        progress.idle_periods.record(progress.last_change, commit, retention);
        if has_changed {
            progress.last_change = commit;
        }
        progress.last_commit = commit;
        progress.safepoint = progress.next_safepoint(retention, overlay.pins_mut());
        Ok((reply, held_bytes))
    }

    /// Returns a command's decision and the timestamp of its writes. A transaction's writes use its own commit
    /// timestamp, which may be earlier than the command's.
    fn evaluate(&mut self, command: &Command<'a>, commit: Timestamp) -> Result<(Decision<'a>, Timestamp), DataError> {
        let Some(finish) = self.overlay.transactions().finished_by(command) else {
            let decision = decide(&self.overlay, commit, command)?;
            self.effects.note_deletions(command, &decision.reply);
            return Ok((decision, commit));
        };
        let at = finish.commit;
        let part = Command::decode(self.arena.alloc(finish.part.clone()))
            .map_err(|_| rows::damaged("prepared transaction"))?;
        if let Some(Step::Prepare { participants, .. }) = part.step() {
            self.effects.commits_staged |= at.is_some() && is_staged(participants);
        }
        let decision = steps::finish(&self.overlay, &finish, &part)?;
        self.effects.note_deletions(&part, &decision.reply);
        Ok((decision, at.map_or(commit, |commit| commit.at)))
    }
}

fn without_value(reply: Reply) -> Reply {
    if let Reply::Refused { condition, .. } = reply { Reply::Refused { condition, current: None } } else { reply }
}
