//! Checks Leader Completeness: if an entry is committed in a given term, then it is in the logs of the leaders of all
//! later terms.
//!
//! openraft orders leaders by term and replica, so a term may have several. A leader whose vote reaches its slow disk
//! late need not have the entries that its successors committed, even if those entries come from earlier terms.

use kv_proto::ids::ShardId;

use super::Verdict;
use super::committed_on_quorum::CommittedOnQuorum;
use super::disks::Disk;

/// Checks the log of a new leader. Its vote is on disk by now, and so is every entry that it had before.
pub(super) fn check(shard: ShardId, disk: &Disk, commits: &CommittedOnQuorum) -> Verdict {
    let lacks = commits.owed(shard, disk).find(|log_id| !disk.has(*log_id));
    lacks.map_or(Ok(()), |lacks| Err(format!("a new leader lacks {lacks}, which is committed")))
}
