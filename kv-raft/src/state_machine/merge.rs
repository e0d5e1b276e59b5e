//! Applies a shard merge. The target shard takes over the keys of the next shard (the source) piece by piece, until the
//! source is empty.
//!
//! The source is frozen while a piece is copied through the target's Raft log, so all target replicas get the same data
//! wherever they run. Only the entry that absorbs a piece transfers ownership. If that entry has no effect, the source
//! resumes with all its keys.
//!
//! Invariants: at most one shard serves a key; the target inherits the source's client sessions and commits after the
//! source's last commit before the freeze, which no watcher of the source passes; pinned snapshots stay readable.
//!
//! Not here: proposing these entries (`replica::merge`); reading a piece (`data_engine::piece`).

use kv_proto::ids::ClientId;
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;

use super::apply::Core;
use crate::admin_command::{AdminCommand, MergePiece, PieceChanges, PieceJournal};
use crate::command::Lifetime;
use crate::data_engine::rows::{VersionHeader, read_version, version};
use crate::data_engine::session_clock::SessionTime;
use crate::data_engine::{Batch, DataError, IdlePeriods, PinnedSnapshots, Progress, RowKind, Table, keys};

/// The most pieces whose carried journal entries stay readable. Each costs journal readers an iterator, and the applied
/// row a timestamp.
pub(super) const CARRIED_PIECES_MAX: usize = 512;

impl Core {
    /// Returns whether the range may change: the shard is not frozen and has no unresolved transactions.
    pub(super) fn is_at_rest(&self, progress: &Progress) -> bool {
        !progress.frozen && self.transactions().is_empty()
    }

    pub(super) fn freeze(&self, progress: &mut Progress, range_epoch: u64) {
        if progress.range_epoch == range_epoch && self.is_at_rest(progress) {
            (progress.frozen, progress.range_epoch) = (true, range_epoch + 1);
            progress.frozen_at = Some(progress.last_commit);
        }
    }

    pub(super) fn thaw(&self, progress: &mut Progress, range_epoch: u64, start: &[u8]) {
        let left = KeyRange::new(start.to_vec(), progress.range.end().clone());
        let is_due = progress.range_epoch == range_epoch && progress.frozen && start >= &progress.range.start()[..];
        if let Some(left) = left.filter(|_| is_due) {
            (progress.frozen, progress.range_epoch) = (false, range_epoch + 1);
            progress.frozen_at = None;
            progress.areas = progress.areas.part(&left);
            progress.range = left;
        }
    }

    /// Absorbs a piece if it is the next one and the pinned snapshots of both shards stay readable.
    pub(super) fn absorb(
        &mut self,
        progress: &mut Progress,
        piece: &MergePiece,
        admin: &AdminCommand,
        stamp: Timestamp,
        batch: &mut Batch,
    ) -> Result<(), DataError> {
        let range = &progress.range;
        let keys = KeyRange::new(piece.start.clone(), piece.end.clone());
        let wider = KeyRange::new(range.start().clone(), piece.end.clone());
        let is_next =
            progress.range_epoch == piece.range_epoch && *range.end() == piece.start && !piece.start.is_empty();
        let (Some(keys), Some(wider)) = (keys, wider.filter(|_| is_next && !progress.frozen)) else { return Ok(()) };
        let last_commit = progress.last_commit.max(Timestamp(piece.last_commit));
        let safepoint = progress.safepoint.max(Timestamp(piece.safepoint));
        // An idle shard's last commit is old, and by that time its pins would never expire.
        let now = last_commit.max(stamp);
        let pins = progress.pins.with(&PinnedSnapshots::of_piece(&piece.pins, admin.pin_holders()), now);
        if pins.first(now).is_some_and(|pin| pin < safepoint) {
            return Ok(());
        }
        let retention = self.replica_state().retention();
        let store = self.engine().store();
        let (extent, _) = self.engine().allot()?;
        for (key, row) in &piece.latest {
            let latest = RowKind::Latest.under(extent.id().0, key);
            let (stamp, value) = read_version(row)?;
            if let Lifetime::Lease { until, owner } = stamp.ends {
                // Translate the lease's remaining time to this shard's session clock.
                let until = progress.session_clock.now().0.saturating_add(until.saturating_sub(piece.session_time));
                let ends = Lifetime::Lease { until, owner };
                store.put_new_latest(batch, &latest, &version(VersionHeader { ends, ..stamp }, value))?;
            } else {
                store.put_new_latest(batch, &latest, row)?;
            }
            if let Some(expires) = stamp.ends.marked() {
                store.put(batch, Table::Meta, keys::meta_expiry(extent.id(), expires, key), []);
            }
        }
        for (key, row) in &piece.history {
            store.put(batch, Table::History, RowKind::History.under(extent.id().0, key), row);
        }
        progress.areas = progress.areas.followed_by(&keys, &extent);
        for (client, row) in &piece.sessions {
            self.sessions_mut().absorb(ClientId(*client), row, SessionTime(piece.session_time))?;
        }
        progress.range = wider;
        progress.range_epoch += 1;
        (progress.last_commit, progress.safepoint, progress.pins) = (last_commit, safepoint, pins);
        match admin.piece_journal() {
            Some(journal) => self.absorb_journal(progress, journal, batch),
            None => progress.joined_at = last_commit,
        }
        // Carried journal entries count as a change, because they are collected by the timestamp that stores them.
        let unchanged_after = admin.piece_changes().and_then(PieceChanges::unchanged_after).map(Timestamp);
        let unchanged_after = unchanged_after.filter(|_| progress.last_commit == last_commit);
        progress.last_change = progress.last_change.max(unchanged_after.unwrap_or(progress.last_commit));
        // Only the time in which both shards were idle is an idle period of the merged one.
        progress.idle_periods = IdlePeriods::default();
        progress.idle_periods.record(progress.last_change, progress.last_commit, retention);
        Ok(())
    }

    /// Stores the carried entries under a new timestamp: earlier parts of the journal may be shared with a shard that
    /// was split off.
    fn absorb_journal(&self, progress: &mut Progress, journal: &PieceJournal, batch: &mut Batch) {
        progress.joined_at = progress.joined_at.max(Timestamp(journal.complete_after));
        if journal.entries.is_empty() {
            return;
        }
        let merge = progress.last_commit.next();
        let store = self.engine().store();
        for (position, row) in &journal.entries {
            store.put(
                batch,
                Table::Changes,
                keys::carried_change(progress.journal.id(), merge, Timestamp(*position)),
                row,
            );
        }
        let (dropped, kept) = progress.merges.split_at(progress.merges.len().saturating_sub(CARRIED_PIECES_MAX - 1));
        progress.joined_at = dropped.iter().copied().fold(progress.joined_at, Timestamp::max);
        let readable = kept.iter().copied().filter(|earlier| *earlier > progress.safepoint);
        progress.merges = readable.chain([merge]).collect();
        progress.last_commit = merge;
    }

    /// Puts the sessions that were changed since the last entry into a batch.
    pub(super) fn put_sessions(&mut self, progress: &Progress, batch: &mut Batch) {
        let changed = self.sessions_mut().take_changed();
        let store = self.engine().store();
        for (client, row) in changed {
            let key = keys::meta_session(progress.journal.id(), client);
            match row {
                Some(row) => store.put(batch, Table::Meta, key, row),
                None => store.delete(batch, Table::Meta, key),
            }
        }
    }
}
