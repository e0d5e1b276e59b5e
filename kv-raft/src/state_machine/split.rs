//! Applies a shard split, and dispatches the other entries that change a shard's range. A split moves no data: both
//! shards continue from the same rows.
//!
//! The child starts like a Raft group that has applied its first entry, with the parent's members, sessions, timestamps
//! and old versions. It has its own log from the start, but its state is only in memory until the next flush. After a
//! crash, the parent replays the split entry, and then the child replays its log.
//!
//! Invariants: both shards change in one atomic write; the outcome depends only on applied entries, so all replicas
//! split or none does; a shard with unresolved cross-shard transactions is not split.
//!
//! Not here: proposing the split (`replica::split`); starting the child (kv-node, `cluster::host`).

use std::sync::Arc;
use std::time::Duration;

use kv_proto::ids::{ReplicaId, ShardId};
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;

use super::apply::Core;
use crate::admin_command::{AdminCommand, Split};
use crate::clock::millis;
use crate::data_engine::{Batch, DataError, InheritedChanges, LocalReplicaState, MergedChanges, Progress, Table, keys};
use crate::failpoint;
use crate::types::{BIRTH, LogId, SplitEntry, SplitOrigin, StoredMembership};

impl Core {
    /// Applies an admin command that changes the range or retention. An outdated command has no effect. Blocking.
    pub(super) fn change_range(
        &mut self,
        log_id: LogId,
        stamp: Timestamp,
        admin: &AdminCommand,
    ) -> Result<(), DataError> {
        let engine = self.engine().clone();
        let replica_state = Arc::clone(self.replica_state());
        let store = Arc::clone(engine.store());
        store.check_healthy()?;
        let is_split = matches!(admin, AdminCommand::Split(_) | AdminCommand::SplitWithJournal(_));
        let roster = is_split.then(|| engine.roster().lock());
        let writer = replica_state.writer();
        if writer.destroyed {
            return Err(DataError::NotHeld(replica_state.shard));
        }
        // Drain earlier changes first, so that this entry's changes form one write.
        replica_state.write_out(&store)?;
        let before = replica_state.progress();
        assert!(Some(log_id) > before.applied, "entries are applied in log order");
        self.sessions_mut().advance(stamp);
        let session_clock = self.sessions_mut().clock();
        let mut progress = Progress { applied: Some(log_id), session_clock, ..Progress::clone(&before) };
        let mut batch = Batch::default();
        let mut child = None;
        let mut taken = None;
        match admin {
            AdminCommand::Split(split) | AdminCommand::SplitWithJournal(split) => {
                if let Some((left, right)) = self.halves(&before, split) {
                    progress.range_epoch += 1;
                    let inherits_journal = matches!(admin, AdminCommand::SplitWithJournal(_));
                    child = self.child(&progress, split, inherits_journal, &right, &mut batch)?;
                    progress.areas = progress.areas.part(&left);
                    progress.range = left;
                    progress.last_split = Some(SplitEntry { log_id, child: ShardId(split.child) });
                }
            }
            AdminCommand::Fence { range_epoch } => {
                progress.range_epoch += u64::from(*range_epoch == before.range_epoch)
            }
            AdminCommand::Freeze { range_epoch } => self.freeze(&mut progress, *range_epoch),
            AdminCommand::Thaw { range_epoch, start } => self.thaw(&mut progress, *range_epoch, start),
            AdminCommand::Absorb(piece)
            | AdminCommand::AbsorbWithJournal(piece, _)
            | AdminCommand::AbsorbWithHolders(piece, ..)
            | AdminCommand::AbsorbWithChanges(piece, ..) => {
                self.absorb(&mut progress, piece, admin, stamp, &mut batch)?;
                let keys = KeyRange::new(piece.start.clone(), piece.end.clone());
                let is_taken = progress.range_epoch > before.range_epoch;
                taken = keys.filter(|_| is_taken).map(|keys| MergedChanges::new(keys, piece, admin.piece_changes()));
            }
            AdminCommand::Retain { epoch, .. } if *epoch <= replica_state.retention_epoch() => {}
            AdminCommand::Retain { before_ms, retention_ms, epoch } => {
                progress.safepoint = progress.next_safepoint(Duration::from_millis(*before_ms), &progress.pins);
                replica_state.set_retention(*retention_ms, *epoch);
            }
            AdminCommand::Check { .. } | AdminCommand::Verdict { .. } => {}
        }
        progress.drop_obsolete_journals();
        replica_state.put_rows(&store, &progress, &mut batch);
        self.put_sessions(&progress, &mut batch);
        replica_state.raise_floor(progress.safepoint);
        failpoint!("split.write");
        // Keep concurrent reads, and reads of the old range, from filling the row cache.
        let writing = store.rows().begin_write(&replica_state.gate);
        store.write(batch)?;
        if let Some(mut child) = child {
            child.change_buffer = Arc::new(replica_state.change_buffer.part(&child.progress()));
            engine.adopt(child);
        }
        replica_state.publish_new_contents(Arc::new(progress));
        replica_state.change_buffer.ranged(store.change_buffer_budget(), &replica_state.progress(), taken);
        replica_state.expiries.came(Timestamp(0));
        replica_state.leased.forget();
        drop((writing, writer, roster));
        failpoint!("split.written");
        engine.note_ranges();
        Ok(())
    }

    /// Returns the ranges of the parent and the child, or `None` if the split does not apply.
    fn halves(&self, before: &Progress, split: &Split) -> Option<(KeyRange, KeyRange)> {
        if before.revisions.is_some() {
            return None;
        }
        let is_settled = before.membership.membership().get_joint_config().len() == 1;
        let is_due = before.range_epoch == split.range_epoch && is_settled && self.is_at_rest(before);
        let range = &before.range;
        let key = split.key.as_slice();
        let is_inside = range.contains(key) && range.start() != key;
        let left = KeyRange::new(range.start().clone(), split.key.clone()).filter(|_| is_due && is_inside)?;
        Some((left, KeyRange::new(split.key.clone(), range.end().clone())?))
    }

    /// Creates the child replica and adds its rows to `batch`. Returns `None` if this node is not a member, or has or
    /// had that replica.
    fn child(
        &mut self,
        parent: &Progress,
        split: &Split,
        inherits_journal: bool,
        range: &KeyRange,
        batch: &mut Batch,
    ) -> Result<Option<LocalReplicaState>, DataError> {
        let engine = self.engine().clone();
        let replica_state = Arc::clone(self.replica_state());
        let shard = ShardId(split.child);
        let replica = replica_state.replica;
        let membership = parent.membership.membership();
        let is_gone = engine.was_destroyed(shard, replica)?;
        if membership.get_node(&replica.0).is_none() || is_gone || engine.replica_state(shard).is_ok() {
            return Ok(None);
        }
        #[cfg(feature = "sim")]
        crate::simulated::saw(shard, crate::simulated::Event::Born(replica, membership));
        let split_origin = SplitOrigin {
            parent: replica_state.shard,
            range_epoch: parent.range_epoch,
            leader: ReplicaId(split.leader),
        };
        let (inherited, joined_at) = if inherits_journal {
            (parent.inherited.followed_by(&parent.journal, parent.last_commit, parent.safepoint), parent.joined_at)
        } else {
            // The child inherits no change history.
            (InheritedChanges::default(), parent.last_commit)
        };
        let mut progress = Progress {
            areas: parent.areas.part(range),
            journal: engine.allot_journal()?,
            inherited,
            joined_at,
            range: range.clone(),
            split_origin: Some(split_origin),
            last_split: None,
            applied: Some(BIRTH),
            membership: Arc::new(StoredMembership::new(Some(BIRTH), membership.clone())),
            ..Progress::clone(parent)
        };
        progress.drop_obsolete_journals();
        let store = engine.store();
        for (client, row) in self.sessions_mut().rows() {
            store.put(batch, Table::Meta, keys::meta_session(progress.journal.id(), client), row);
        }
        let child =
            LocalReplicaState::new(shard, replica, replica_state.retention(), progress).born(&replica_state.durable());
        child.set_retention(millis(replica_state.retention()), replica_state.retention_epoch());
        child.put_rows(engine.store(), &child.progress(), batch);
        if let Some(checked) = *replica_state.watch_quarantine().borrow() {
            child.put_quarantine(engine.store(), checked, batch);
            child.quarantine(checked);
        }
        Ok(Some(child))
    }
}
