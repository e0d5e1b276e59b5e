//! Keeps the replies of slow log entries for a few seconds, so that a retry is answered without another entry.
//!
//! A client abandons an attempt after a timeout. If a commit takes longer than that, every retry would be logged again
//! and abandoned in its turn. The retry instead waits in the proposal queue behind its original, and gets its reply.
//!
//! Invariants: only final replies are kept, and only for the write with the same shard, client and sequence number; a
//! missing reply costs only a log entry, because the session table deduplicates too; memory is bounded per node.
//!
//! Not here: exactly-once semantics (`state_machine::session`).

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_proto::ids::ShardId;
use parking_lot::Mutex;

use crate::command::{Command, EncodedCommand, Operation, Reply};
use crate::transaction::TransactionId;

/// An entry is slow if a command in it has waited this long. No reasonable attempt timeout is shorter.
pub(super) const SLOW_ENTRY: Duration = Duration::from_millis(250);

/// How long a reply is kept: longer than a client pauses between attempts.
const KEEP_FOR: Duration = Duration::from_secs(10);

/// The memory limit of all kept replies, and the memory of one besides its values.
const BYTES_MAX: usize = 4 << 20;
const REPLY_OVERHEAD_BYTES: usize = 256;

type Write = (ShardId, TransactionId);

/// The replies of a node's recent slow entries.
#[derive(Default)]
pub(super) struct SlowReplies {
    /// Whether any reply is kept. Without slow entries, a write checks only this.
    has_any: AtomicBool,
    kept: Mutex<Kept>,
}

#[derive(Default)]
struct Kept {
    replies: HashMap<Write, KeptReply>,
    /// The keys of `replies` with their expiry times, oldest first.
    expiries: VecDeque<(Instant, Write)>,
    bytes: usize,
}

struct KeptReply {
    reply: Reply,
    /// A refusal describes its command's conditions, so it answers only a retry with these conditions and operations.
    refused: Option<Bytes>,
    bytes: usize,
}

impl SlowReplies {
    /// Keeps the final replies of an entry's commands.
    pub(super) fn keep(&self, shard: ShardId, commands: &[EncodedCommand], replies: &[Reply], now: Instant) {
        let mut kept = self.kept.lock();
        for (command, reply) in commands.iter().zip(replies) {
            let Some(write) = command.session().map(|tag| (shard, tag.transaction())) else { continue };
            if kept.replies.contains_key(&write) {
                continue;
            }
            let Some(reply) = KeptReply::of(command, reply) else { continue };
            kept.bytes += reply.bytes;
            kept.replies.insert(write, reply);
            kept.expiries.push_back((now + KEEP_FOR, write));
            kept.evict(now);
        }
        self.has_any.store(!kept.replies.is_empty(), Ordering::Release);
    }

    /// Returns the reply that an earlier attempt of this command got.
    pub(super) fn find(&self, shard: ShardId, command: &EncodedCommand, now: Instant) -> Option<Reply> {
        if !self.has_any.load(Ordering::Acquire) {
            return None;
        }
        let write = (shard, command.session()?.transaction());
        let mut kept = self.kept.lock();
        kept.evict(now);
        if kept.replies.is_empty() {
            // Also free the tables.
            *kept = Kept::default();
            self.has_any.store(false, Ordering::Release);
        }
        let found = kept.replies.get(&write)?;
        let is_retry = match &found.refused {
            Some(refused) => refused == command.without_session(),
            None => Command::decode(command.as_bytes()).is_ok_and(|command| command.step().is_none()),
        };
        is_retry.then(|| found.reply.clone())
    }
}

impl Kept {
    fn evict(&mut self, now: Instant) {
        while let Some((expiry, write)) = self.expiries.front().copied()
            && (expiry <= now || self.bytes > BYTES_MAX)
        {
            self.expiries.pop_front();
            self.bytes -= self.replies.remove(&write).map_or(0, |reply| reply.bytes);
        }
    }
}

impl KeptReply {
    /// Returns `None` unless the reply is final. The steps of a transaction share a sequence number, and the leader
    /// repeats a refused increment.
    fn of(encoded: &EncodedCommand, reply: &Reply) -> Option<Self> {
        let command = Command::decode(encoded.as_bytes()).ok().filter(|command| command.step().is_none())?;
        let is_increment = matches!(command.operations.first(), Some(Operation::SetCounter { .. }));
        let (refused, value) = match reply {
            Reply::Written { .. } | Reply::Otherwise { .. } => (None, None),
            Reply::Counted { value, .. } => (None, Some(value)),
            Reply::Refused { current, .. } if !is_increment => {
                let refused = encoded.as_bytes().slice_ref(encoded.without_session());
                (Some(refused), current.as_ref().map(|current| &current.value))
            }
            Reply::Refused { .. }
            | Reply::SessionStale
            | Reply::SessionsFull
            | Reply::Locked
            | Reply::Prepared(_)
            | Reply::Aborted
            | Reply::ClockAhead { .. }
            | Reply::Moved
            | Reply::NotOwner { .. } => return None,
        };
        let bytes = REPLY_OVERHEAD_BYTES + refused.iter().chain(value).map(Bytes::len).sum::<usize>();
        (bytes <= BYTES_MAX).then(|| Self { reply: reply.clone(), refused, bytes })
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::ids::{ClientId, Sequence};
    use kv_proto::timestamp::Timestamp;

    use super::*;
    use crate::command::SessionTag;
    use crate::transaction::Step;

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
        replies.keep(SHARD, &[command(1000, 1, PUT), command(1001, 1, PUT)], &[WRITTEN, REFUSED], now);
        assert_eq!(replies.find(SHARD, &command(1000, 999, PUT), now), Some(WRITTEN));
        assert_eq!(replies.find(SHARD, &command(1001, 999, PUT), now), Some(REFUSED));
        assert_eq!(replies.find(SHARD, &command(1001, 1, Operation::Delete { key: b"k" }), now), None);
        assert_eq!(replies.find(SHARD, &command(1000, 1, Operation::Step(Step::Inquire)), now), None);
        assert_eq!(replies.find(SHARD, &command(1002, 1, PUT), now), None);
        assert_eq!(replies.find(ShardId(8), &command(1000, 1, PUT), now), None);
        assert_eq!(replies.find(SHARD, &command(1000, 1, PUT), now + KEEP_FOR), None);
        assert!(!replies.has_any.load(Ordering::Acquire));
    }

    #[test]
    fn replies_that_a_retry_could_change_are_not_kept() {
        let increment = Operation::SetCounter { key: b"k", value: Some(b"1"), expiry: None };
        for (operation, reply) in [(PUT, Reply::Locked), (increment, REFUSED), (Operation::Step(Step::Forget), WRITTEN)]
        {
            let (replies, now) = (SlowReplies::default(), Instant::now());
            replies.keep(SHARD, &[command(1, 1, operation)], &[reply], now);
            assert!(!replies.has_any.load(Ordering::Acquire), "{operation:?}");
        }
    }

    #[test]
    fn the_oldest_replies_are_evicted_at_the_memory_limit() {
        let (replies, now) = (SlowReplies::default(), Instant::now());
        let fitting = u64::try_from(BYTES_MAX / REPLY_OVERHEAD_BYTES).unwrap();
        (0..=fitting).for_each(|sequence| replies.keep(SHARD, &[command(sequence, 0, PUT)], &[WRITTEN], now));
        let found = [0, 1, fitting].map(|sequence| replies.find(SHARD, &command(sequence, 0, PUT), now).is_some());
        assert_eq!(found, [false, true, true]);
    }
}
