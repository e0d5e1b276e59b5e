//! Keeps the replies of slow log entries and of large commands, so that a retry is not logged again.
//!
//! A client abandons an attempt after a timeout. If a commit takes longer than that, every retry would be logged again
//! and abandoned in its turn. The retry instead waits in the proposal queue behind its original, and gets its reply. A
//! prepared transaction may have ended since, so a repeated prepare becomes an inquiry, which has no payload.
//!
//! Invariants: only final replies are kept, and only for the write with the same shard, client and sequence number; a
//! missing reply costs only a log entry, because the session table deduplicates too; memory is bounded per node.
//!
//! Not here: exactly-once semantics (`state_machine::session`).

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_proto::ids::ShardId;
use kv_proto::timestamp::Timestamp;
use parking_lot::Mutex;

use crate::command::{Class, Command, EncodedCommand, Operation, Reply};
use crate::transaction::{Step, TransactionId};

/// An entry is slow if a command in it has waited this long. No reasonable attempt timeout is shorter.
const SLOW_ENTRY: Duration = Duration::from_millis(250);

/// A command of this size may have used up its attempt on the way to the node, however quick its commit.
const LARGE_COMMAND_BYTES: usize = 64 << 10;

/// How long a reply is kept: longer than the longest attempt, which the retry may need to arrive.
const KEEP_FOR: Duration = Duration::from_secs(40);

/// The memory limit of all kept replies, and the memory of one besides its values.
const BYTES_MAX: usize = 4 << 20;
const REPLY_OVERHEAD_BYTES: usize = 256;

type Write = (ShardId, TransactionId);

/// What replaces a retry.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Retry {
    /// The reply of its original.
    Reply(Reply),
    /// A smaller command with the same result.
    Instead(EncodedCommand),
}

/// The replies of a node's recent slow entries.
pub(super) struct SlowReplies {
    /// A lower bound on the size of the retries that have a kept reply. Most writes check only this.
    retry_bytes_min: AtomicUsize,
    kept: Mutex<Kept>,
}

impl Default for SlowReplies {
    fn default() -> Self {
        Self { retry_bytes_min: usize::MAX.into(), kept: Mutex::default() }
    }
}

#[derive(Default)]
struct Kept {
    replies: HashMap<Write, KeptReply>,
    /// The keys of `replies` with their expiry times, oldest first.
    expiries: VecDeque<(Instant, Write)>,
    bytes: usize,
}

enum KeptReply {
    Applied(Reply),
    /// A refusal describes its command's conditions, so it answers only a retry with these conditions and operations.
    Refused {
        reply: Reply,
        command: Bytes,
    },
    /// A large part of a transaction has prepared. A retry may be divided differently, so its digest must match.
    Prepared {
        digest: u64,
    },
}

impl SlowReplies {
    /// Keeps the final replies of an entry whose first command was queued at `since`, if it may be retried.
    pub(super) fn keep(
        &self,
        shard: ShardId,
        commands: &[EncodedCommand],
        replies: &[Reply],
        since: Instant,
        now: Instant,
    ) {
        let is_slow = now.saturating_duration_since(since) >= SLOW_ENTRY;
        let bytes_min = if is_slow { 0 } else { LARGE_COMMAND_BYTES };
        for (command, reply) in
            commands.iter().zip(replies).filter(|(command, _)| command.expanded_bytes() >= bytes_min)
        {
            let Some(write) = command.session().map(|tag| (shard, tag.transaction())) else { continue };
            let Some(reply) = KeptReply::of(command, reply, is_slow).filter(|reply| reply.bytes() <= BYTES_MAX) else {
                continue;
            };
            let mut kept = self.kept.lock();
            if kept.replies.contains_key(&write) {
                continue;
            }
            kept.bytes += reply.bytes();
            kept.replies.insert(write, reply);
            kept.expiries.push_back((now + KEEP_FOR, write));
            kept.evict(now);
            // A retry differs only in a few numbers, and in which of its puts are patches.
            self.retry_bytes_min.fetch_min(command.expanded_bytes() / 2, Ordering::Release);
        }
    }

    /// Returns what replaces a command, if an earlier attempt of it got a reply.
    pub(super) fn find(&self, shard: ShardId, command: &EncodedCommand, now: Instant) -> Option<Retry> {
        if command.expanded_bytes() < self.retry_bytes_min.load(Ordering::Acquire) {
            return None;
        }
        let session = command.session()?;
        let mut kept = self.kept.lock();
        kept.evict(now);
        if kept.replies.is_empty() {
            // Also free the tables.
            *kept = Kept::default();
            self.retry_bytes_min.store(usize::MAX, Ordering::Release);
        }
        match kept.replies.get(&(shard, session.transaction()))? {
            KeptReply::Applied(reply) => (!command.class().is_step()).then(|| Retry::Reply(reply.clone())),
            KeptReply::Refused { reply, command: refused } => {
                (refused == command.without_session()).then(|| Retry::Reply(reply.clone()))
            }
            &KeptReply::Prepared { digest } => {
                drop(kept);
                let prepare = Command::decode(command.as_bytes()).ok()?;
                let operations = vec![Operation::step(prepare.attempt(), Step::Inquire)];
                let inquiry = Command { session: Some(session), conditions: Vec::new(), operations };
                (prepare_digest(prepare)? == digest).then(|| Retry::Instead(EncodedCommand::new(&inquiry)))
            }
        }
    }
}

/// Returns a digest of the attempt, participants, conditions and writes of a prepare, or `None` for any other command.
fn prepare_digest(mut command: Command<'_>) -> Option<u64> {
    static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    let (Operation::Step(step) | Operation::StepOf(_, step)) = command.operations.first_mut()? else { return None };
    let Step::Prepare { began, latest, .. } = step else {
        return None;
    };
    (*began, *latest, command.session) = (Timestamp(0), Timestamp(0), None);
    command.conditions.iter_mut().for_each(|condition| *condition = condition.as_requested());
    Some(HASHER.hash_one(EncodedCommand::new(&command).as_bytes()))
}

impl Kept {
    fn evict(&mut self, now: Instant) {
        while let Some((expiry, write)) = self.expiries.front().copied()
            && (expiry <= now || self.bytes > BYTES_MAX)
        {
            self.expiries.pop_front();
            self.bytes -= self.replies.remove(&write).map_or(0, |reply| reply.bytes());
        }
    }
}

impl KeptReply {
    /// Returns `None` unless the reply is final. The steps of a transaction share a sequence number, and the leader
    /// repeats a refused increment. A digest is worth its cost only after a slow entry.
    fn of(encoded: &EncodedCommand, reply: &Reply, is_slow: bool) -> Option<Self> {
        if encoded.class().is_step() {
            let is_kept = matches!(reply, Reply::Prepared(_) | Reply::PreparedAdds(..))
                && is_slow
                && encoded.bytes() >= LARGE_COMMAND_BYTES;
            let prepare = is_kept.then(|| Command::decode(encoded.as_bytes()).ok())??;
            return prepare_digest(prepare).map(|digest| Self::Prepared { digest });
        }
        match reply {
            Reply::Written { .. } | Reply::Otherwise { .. } | Reply::Counted { .. } | Reply::Added { .. } => {
                Some(Self::Applied(reply.clone()))
            }
            Reply::Refused { .. } if encoded.class() != Class::Counter => {
                let command = encoded.as_bytes().slice_ref(encoded.without_session());
                Some(Self::Refused { reply: reply.clone(), command })
            }
            Reply::Refused { .. }
            | Reply::SessionStale
            | Reply::SessionsFull
            | Reply::Locked
            | Reply::PatchOutdated
            | Reply::Prepared(_)
            | Reply::PreparedAdds(..)
            | Reply::AddRefused
            | Reply::Outdated
            | Reply::Aborted
            | Reply::ClockAhead { .. }
            | Reply::Moved
            | Reply::Etcd { .. }
            | Reply::LeaseUnconfirmed
            | Reply::LeaseEnded(_)
            | Reply::NotOwner { .. } => None,
        }
    }

    fn bytes(&self) -> usize {
        REPLY_OVERHEAD_BYTES
            + match self {
                Self::Applied(Reply::Counted { value, .. }) => value.len(),
                Self::Applied(Reply::Added { sums, .. }) => sums.0.len(),
                Self::Refused { reply: Reply::Refused { current, .. }, command } => {
                    command.len() + current.as_ref().map_or(0, |current| current.value.len())
                }
                Self::Applied(_) | Self::Refused { .. } | Self::Prepared { .. } => 0,
            }
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::ids::{ClientId, Sequence};

    use super::*;
    use crate::command::SessionTag;
    use crate::transaction::Prepared;

    const SHARD: ShardId = ShardId(7);
    const PUT: Operation<'_> = Operation::Put { key: b"k", value: b"v" };
    const WRITTEN: Reply = Reply::Written { commit: Timestamp(5), deleted: 0 };
    const REFUSED: Reply = Reply::Refused { condition: 0, current: None };

    fn command(sequence: u64, lowest_unfinished: u64, operation: Operation<'_>) -> EncodedCommand {
        let (sequence, lowest_unfinished) = (Sequence(sequence), Sequence(lowest_unfinished));
        let session = Some(SessionTag { client: ClientId(1), sequence, lowest_unfinished });
        EncodedCommand::new(&Command { session, conditions: Vec::new(), operations: vec![operation] })
    }

    #[test]
    fn a_retry_gets_the_reply_of_the_same_write_until_it_expires() {
        let (replies, now) = (SlowReplies::default(), Instant::now());
        replies.keep(
            SHARD,
            &[command(1000, 1, PUT), command(1001, 1, PUT)],
            &[WRITTEN, REFUSED],
            now - SLOW_ENTRY,
            now,
        );
        assert_eq!(replies.find(SHARD, &command(1000, 999, PUT), now), Some(Retry::Reply(WRITTEN)));
        assert_eq!(replies.find(SHARD, &command(1001, 999, PUT), now), Some(Retry::Reply(REFUSED)));
        assert_eq!(replies.find(SHARD, &command(1001, 1, Operation::Delete { key: b"k" }), now), None);
        assert_eq!(replies.find(SHARD, &command(1000, 1, Operation::Step(Step::Inquire)), now), None);
        assert_eq!(replies.find(SHARD, &command(1002, 1, PUT), now), None);
        assert_eq!(replies.find(ShardId(8), &command(1000, 1, PUT), now), None);
        assert_eq!(replies.find(SHARD, &command(1000, 1, PUT), now + KEEP_FOR), None);
        assert_eq!(replies.retry_bytes_min.load(Ordering::Acquire), usize::MAX);
    }

    #[test]
    fn replies_that_a_retry_could_change_are_not_kept() {
        let increment = Operation::SetCounter { key: b"k", value: Some(b"1"), expiry: None };
        for (operation, reply) in [(PUT, Reply::Locked), (increment, REFUSED), (Operation::Step(Step::Forget), WRITTEN)]
        {
            let (replies, now) = (SlowReplies::default(), Instant::now());
            replies.keep(SHARD, &[command(1, 1, operation)], &[reply], now - SLOW_ENTRY, now);
            assert_eq!(replies.retry_bytes_min.load(Ordering::Acquire), usize::MAX, "{operation:?}");
        }
    }

    #[test]
    fn a_quick_entry_keeps_only_the_replies_of_large_commands() {
        let (replies, now, value) = (SlowReplies::default(), Instant::now(), vec![0; LARGE_COMMAND_BYTES]);
        let commands = [command(1, 1, PUT), command(2, 1, Operation::Put { key: b"k", value: &value })];
        replies.keep(SHARD, &commands, &[WRITTEN, WRITTEN], now, now);
        assert_eq!(commands.map(|command| replies.find(SHARD, &command, now)), [None, Some(Retry::Reply(WRITTEN))]);
    }

    #[test]
    fn a_repeated_prepare_becomes_an_inquiry_only_if_it_is_the_same() {
        let (replies, now, value) = (SlowReplies::default(), Instant::now(), vec![0; LARGE_COMMAND_BYTES]);
        let inquiry = command(1, 1, Operation::Step(Step::Inquire));
        let prepare = |participants, key, at| {
            let step = Step::Prepare { participants, began: Timestamp(at), latest: Timestamp(at) };
            let operations = vec![Operation::Step(step), Operation::Put { key, value: &value }];
            EncodedCommand::new(&Command { session: inquiry.session(), conditions: Vec::new(), operations })
        };
        let prepared = Prepared { commit: Timestamp(5), otherwise: false, deleted: 0, deleted_otherwise: 0 };
        replies.keep(SHARD, &[prepare(b"12", b"k", 1)], &[Reply::Prepared(prepared)], now - SLOW_ENTRY, now);
        assert_eq!(replies.find(SHARD, &prepare(b"13", b"k", 2), now), None);
        assert_eq!(replies.find(SHARD, &prepare(b"12", b"other", 2), now), None);
        assert_eq!(replies.find(SHARD, &prepare(b"12", b"k", 2), now), Some(Retry::Instead(inquiry.clone())));
    }

    #[test]
    fn the_oldest_replies_are_evicted_at_the_memory_limit() {
        let (replies, now) = (SlowReplies::default(), Instant::now());
        let fitting = u64::try_from(BYTES_MAX / REPLY_OVERHEAD_BYTES).unwrap();
        (0..=fitting)
            .for_each(|sequence| replies.keep(SHARD, &[command(sequence, 0, PUT)], &[WRITTEN], now - SLOW_ENTRY, now));
        let found = [0, 1, fitting].map(|sequence| replies.find(SHARD, &command(sequence, 0, PUT), now).is_some());
        assert_eq!(found, [false, true, true]);
    }
}
