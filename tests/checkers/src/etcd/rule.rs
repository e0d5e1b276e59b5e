//! The rules of the etcd checker, which name its violations, and its report.

use crate::violation::Violation;

/// Revisions count by one, and the watch of all keys reaches every revision that a client saw.
pub const CONSECUTIVE_REVISIONS: &str = "etcd::consecutive_revisions";
/// A response equals the model's at the revision in its header.
pub const RESPONSES: &str = "etcd::responses";
/// Unless it is serializable, a request sees every revision that any response or event showed before it was sent.
pub const REAL_TIME: &str = "etcd::real_time";
/// A revision is refused as compacted only after a compaction, and always after an acknowledged one.
pub const COMPACTION: &str = "etcd::compaction";
/// Each revision is the whole effect of exactly one write or of a lease's end, and no write has two revisions.
pub const ONE_CAUSE: &str = "etcd::one_cause";
/// A write that definitely failed has no revision.
pub const FAILED_WRITES: &str = "etcd::failed_writes";
/// One revision deletes all keys of a lease that ends, and the lease has no key afterwards.
pub const LEASE_KEYS: &str = "etcd::lease_keys";
/// A lease lasts for its TTL unless it is revoked.
pub const LEASE_TTL: &str = "etcd::lease_ttl";
/// A watch is created first, and then receives revisions in ascending order from its start, each once.
pub const WATCH_ORDER: &str = "etcd::watch_order";
/// A watch receives exactly the events of the history that it selects.
pub const WATCH_EVENTS: &str = "etcd::watch_events";
/// One response holds all selected events of a revision.
pub const WHOLE_REVISIONS: &str = "etcd::whole_revisions";
/// An event has the replaced version if the watch asked for it, unless a compaction has hidden that version.
pub const PREVIOUS_VALUES: &str = "etcd::previous_values";
/// A progress notification neither overtakes an event nor goes back.
pub const PROGRESS: &str = "etcd::progress";
/// A watch is cancelled only by a compaction beyond its position.
pub const CANCELLATION: &str = "etcd::cancellation";

/// The violations of a history, and how much of it was checked.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// At most one for each operation, revision and watch under each rule.
    pub violations: Vec<Violation>,
    /// The responses and refusals.
    pub responses: usize,
    /// The requests that were refused as compacted.
    pub compacted_requests: usize,
    /// The revisions after the first.
    pub revisions: usize,
    /// The revisions of writes with an unknown outcome.
    pub unacknowledged_revisions: usize,
    /// The revisions that ended a lease which no client revoked.
    pub expiries: usize,
    /// The events of all watches.
    pub events: usize,
    /// The progress notifications of all watches.
    pub progress_notifications: usize,
    /// The watches that were cancelled as compacted.
    pub compacted_watches: usize,
}

/// Fails with a violation of `rule` unless the condition holds.
pub(super) fn require(holds: bool, rule: &'static str, message: impl FnOnce() -> String) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation::new(rule, message())) }
}
