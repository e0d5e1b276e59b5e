//! The thresholds above which a group of requests deserves advice.
//!
//! Not here: which requests form a group (kv-node, `observe::activity::observation`).

use kv_proto::pb::admin::v1::{GetQueryStatsResponse, KeyspaceTraffic, QueryGroup, QueryKind};

const SCAN_EXAMINED_MIN: u64 = 10_000;
const SCAN_EXAMINED_PER_RETURNED_MIN: u64 = 100;
/// Polling an empty range examines about one key per page and returns none, which is cheap.
const SCAN_EXAMINED_PER_PAGE_MIN: u64 = 8;
const LARGE_VALUES_MIN: u64 = 10;
const CONFLICTS_MIN: u64 = 50;
/// Rarer conflicts are the normal price of optimistic concurrency control.
const WRITES_PER_CONFLICT_MAX: u64 = 10;
const CROSS_SHARD_BATCHES_MIN: u64 = 100;
const HOT_REQUESTS_PER_SECOND_MIN: u64 = 500;
/// Well above the 8 % that the hottest of 100,000 keys gets in YCSB's zipfian distribution.
const HOT_SHARE_MIN: f64 = 0.2;
/// In a keyspace of many shards, a key is also hot with the traffic of this many average shards.
const HOT_SHARDS_MIN: f64 = 4.0;

/// A kind of advice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Scans examine many keys and return few.
    WastefulScan,
    /// Requests read or write very large values.
    LargeValue,
    /// Conditional writes of one key keep failing.
    Conflicts,
    /// Batches use two-phase commit, but could do without.
    CrossShardBatch,
    /// One key gets a large share of the requests.
    HotKey,
}

impl Rule {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::WastefulScan => "wasteful-scan",
            Self::LargeValue => "large-value",
            Self::Conflicts => "conflicts",
            Self::CrossShardBatch => "cross-shard-batch",
            Self::HotKey => "hot-key",
        }
    }
}

/// A group of requests, and the rule that applies to it.
#[derive(Clone, Copy, Debug)]
pub struct Finding<'s> {
    pub(super) rule: Rule,
    pub(super) group: &'s QueryGroup,
    pub(super) traffic: &'s KeyspaceTraffic,
}

impl Finding<'_> {
    /// Returns the group's share of its keyspace's requests.
    pub(super) fn share(&self) -> f64 {
        self.group.requests as f64 / self.traffic.requests.max(self.group.requests).max(1) as f64
    }

    /// Returns the group's requests per second while it was active.
    pub(super) fn rate(&self) -> u64 {
        self.group.requests / u64::from(self.group.active_seconds.max(1))
    }

    fn is_significant(&self, stats: &GetQueryStatsResponse) -> bool {
        let Self { rule, group, traffic } = *self;
        match rule {
            Rule::WastefulScan => {
                group.cost >= SCAN_EXAMINED_MIN
                    && group.cost / SCAN_EXAMINED_PER_RETURNED_MIN >= group.returned
                    && group.cost / SCAN_EXAMINED_PER_PAGE_MIN >= group.requests
            }
            Rule::LargeValue => group.requests >= LARGE_VALUES_MIN,
            Rule::Conflicts => is_contended(group, stats),
            // Hash tags have no effect in a range keyspace.
            Rule::CrossShardBatch => {
                group.requests >= CROSS_SHARD_BATCHES_MIN && (traffic.hashed || group.kind() == QueryKind::BulkBatch)
            }
            // Retries make a contended key hot, and the advice on conflicts covers that.
            Rule::HotKey => {
                self.rate() >= HOT_REQUESTS_PER_SECOND_MIN
                    && self.share() >= HOT_SHARE_MIN.min(HOT_SHARDS_MIN / f64::from(traffic.shards))
                    && !is_contended(group, stats)
            }
        }
    }
}

/// Returns whether the key of a group has frequent conflicts.
fn is_contended(group: &QueryGroup, stats: &GetQueryStatsResponse) -> bool {
    let of_key = |kind: QueryKind| {
        stats
            .groups
            .iter()
            .find(|other| other.kind() == kind && other.id == group.id && other.keyspace == group.keyspace)
    };
    let conflicts = of_key(QueryKind::Conflict).map_or(0, |conflicts| conflicts.requests);
    let writes = of_key(QueryKind::Key).map_or(0, |samples| samples.writes);
    conflicts >= CONFLICTS_MIN.max(writes / WRITES_PER_CONFLICT_MAX)
}

/// Returns the groups that deserve advice, in their given order.
pub(super) fn findings(stats: &GetQueryStatsResponse) -> Vec<Finding<'_>> {
    let candidates = stats.groups.iter().filter_map(|group| {
        let rule = match group.kind() {
            QueryKind::Scan => Rule::WastefulScan,
            QueryKind::LargeValue => Rule::LargeValue,
            QueryKind::Conflict => Rule::Conflicts,
            QueryKind::BulkBatch | QueryKind::RelatedBatch => Rule::CrossShardBatch,
            QueryKind::Key => Rule::HotKey,
            QueryKind::Unspecified => return None,
        };
        let traffic = stats.keyspaces.iter().find(|traffic| traffic.keyspace == group.keyspace)?;
        Some(Finding { rule, group, traffic })
    });
    candidates.filter(|finding| finding.is_significant(stats)).collect()
}
