//! The `Scan` request: reads one page of a key range, and returns a cursor for the next page.
//!
//! A count reads the same pages as a listing, without values, and returns their lengths.

mod user_keys;
pub mod cursor;
pub mod page;
pub mod ranges;

use std::time::Duration;

use bytes::Bytes;
use kv_node_state::errors::range_changed;
use kv_node_state::router::no_shard;
use kv_node_state::timeouts::GrpcTimeout;
use kv_node_state::work::ReadKind;
use kv_proto::errors::ServiceError;
use kv_proto::key_range::KeyRange;
use kv_proto::keys::Layout;
use kv_proto::levels::{FIRST, RANGE_CALLS};
use kv_proto::limits::{KEY_BYTES_MAX, PAGE_BYTES_MAX, PAGE_ENTRIES_MAX, PATTERN_BYTES_MAX, VALUE_BYTES_MAX};
use kv_proto::pb::v1::{ReadOptions, ScanRequest, ScanResponse, ScanStreamRequest};
use kv_proto::redis_rows::{Sort, holds_redis_rows};
use kv_proto::timestamp::Timestamp;
use kv_raft::data_engine::{DataError, ReadKeys};
use tokio::time::Instant;

use self::user_keys::UserKeyFilter;
use super::{
    AccessCheck, AccessError, ExpiryVisitor, KeyScope, Keys, Kind, KindResponse, RouteInput, Routed, Verb, entry_bytes,
};
use crate::requests::local::Call;
use crate::requests::scan::ranges::Bounds;
use crate::requests::validate::{self, Violations};

/// The longest time for which a page is read, however distant its deadline. Other reads may wait for the thread.
const PAGE_TIME_MAX: Duration = Duration::from_secs(1);

/// A smaller page reads so few blocks that it needs those of the previous page in the cache, above all the index.
const BULK_PAGE_ENTRIES_MIN: usize = 2000;

impl Kind for ScanRequest {
    fn check(&self, violations: &mut Violations) {
        check(self, "", violations);
    }

    fn bytes(&self) -> usize {
        [&self.start, &self.end, &self.prefix, &self.cursor].into_iter().chain(&self.route_key).map(Bytes::len).sum()
    }

    /// Routes to the shard that owns the cursor's position, or the scan's start if there is no cursor.
    fn route<'s>(&self, input: &RouteInput<'s, '_>) -> Routed<'s> {
        if self.reverse && input.space.layout == Layout::Hash {
            let why = "needs a range keyspace, because a hash keyspace does not store its keys in order";
            return Err(ServiceError::invalid("reverse", why));
        }
        let bounds = Bounds::new(input.space.id, input.space.layout, self);
        let from = bounds.resume(&self.cursor)?;
        let shard = match input.routing.shard_by_id(input.header)? {
            Some(shard) => {
                self.route_key.as_ref().map_or(Ok(shard), |key| input.routing.shard_of(input.header, key))?
            }
            None if self.reverse => {
                let shard = input.routing.view.shard_below(&from);
                let shard = shard.ok_or_else(no_shard)?;
                input.routing.shard_of(input.header, shard.range.start())?
            }
            None => input.routing.shard_of(input.header, &from)?,
        };
        Ok((shard, Keys::Scan { bounds, from }))
    }

    fn check_access(&self, touch: AccessCheck<'_>) -> Result<(), AccessError> {
        let (start, end) = ranges::user_keys(self);
        touch(Verb::Read, KeyRange::new(start, end).map_or(KeyScope::Some, KeyScope::Range))
    }

    fn audit_keys(&self) -> Vec<&[u8]> {
        Vec::new()
    }

    fn for_each_expiry(&mut self, _visit: ExpiryVisitor<'_>) {}

    fn options(&self) -> Option<&ReadOptions> {
        self.read.as_ref()
    }

    /// Older nodes also ignore a pattern, which clients apply, `page_bytes`, which is a hint, and `user_keys_only`, which
    /// their response does not confirm.
    fn level(&self) -> u32 {
        if self.reverse || self.count_only { RANGE_CALLS } else { FIRST }
    }
}

impl KindResponse for ScanResponse {
    fn bytes(&self) -> usize {
        self.entries.iter().map(entry_bytes).sum()
    }
}

/// Returns the maximum number of keys that one page lists or counts.
#[must_use]
pub fn entries_max(scan: &ScanRequest) -> usize {
    if scan.count_only { PAGE_ENTRIES_MAX } else { usize::try_from(scan.page_size).unwrap_or(1) }
}

/// Returns the size at which a page ends.
fn bytes_max(scan: &ScanRequest, is_etcd: bool) -> usize {
    // The last entry of a page may exceed this size, and an etcd keyspace has longer values.
    let most = PAGE_BYTES_MAX - if is_etcd { kv_proto::etcd::VALUE_BYTES_MAX - VALUE_BYTES_MAX } else { 0 };
    let asked = scan.page_bytes.filter(|bytes| *bytes > 0).and_then(|bytes| usize::try_from(bytes).ok());
    asked.map_or(most, |bytes| bytes.min(most))
}

/// Returns whether a page belongs to a single pass over a snapshot, as in a fast backup or an export.
fn is_bulk_page(scan: &ScanRequest, at: Option<Timestamp>) -> bool {
    validate::header_of(&scan.header).maintenance && at.is_some() && entries_max(scan) >= BULK_PAGE_ENTRIES_MIN
}

/// Returns whether a scan lists the garbage or owner rows of a Redis database, for which it reads a block of every slot.
fn is_sweep(scan: &ScanRequest) -> bool {
    scan.keys_only && [Sort::Garbage, Sort::Owner].into_iter().any(|sort| sort.matches(&scan.start))
}

/// Validates a streaming scan and returns the timeout for each page.
pub fn check_stream(
    request: &ScanStreamRequest,
    cluster_id: &str,
    grpc: GrpcTimeout,
) -> Result<Duration, ServiceError> {
    let mut violations = Violations::default();
    match &request.scan {
        Some(scan) => check(scan, "scan.", &mut violations),
        None => violations.add("scan", "is required"),
    }
    let header = request.scan.as_ref().map_or(&None, |scan| &scan.header);
    violations.finish(validate::header_of(header), cluster_id, grpc)
}

/// Validates a scan. `path` prefixes the field names in violations.
pub(super) fn check(scan: &ScanRequest, path: &str, violations: &mut Violations) {
    for (field, bound) in [("start", &scan.start), ("end", &scan.end), ("prefix", &scan.prefix)] {
        if bound.len() > KEY_BYTES_MAX {
            violations.at_most(&format!("{path}{field}"), bound.len(), KEY_BYTES_MAX);
        }
    }
    if scan.pattern.len() > PATTERN_BYTES_MAX {
        violations.at_most(&format!("{path}pattern"), scan.pattern.len(), PATTERN_BYTES_MAX);
    }
    let bounded = !scan.start.is_empty() || !scan.end.is_empty();
    if bounded && !scan.prefix.is_empty() {
        violations.add(format!("{path}prefix"), "cannot be combined with start or end");
    }
    if !scan.end.is_empty() && scan.end <= scan.start {
        violations.add(format!("{path}end"), "must come after start");
    }
    let most = i32::try_from(PAGE_ENTRIES_MAX).unwrap_or(i32::MAX);
    if !(1..=most).contains(&scan.page_size) {
        violations.add(format!("{path}page_size"), format!("is {}; between 1 and {most}", scan.page_size));
    }
    violations.read(scan.read.as_ref());
}

pub(super) async fn read(
    scan: &ScanRequest,
    bounds: &Bounds,
    from: &Bytes,
    call: &Call<'_>,
) -> Result<ScanResponse, ServiceError> {
    call.check_level(scan.level())?;
    let (mut page, at) = read_page(scan, bounds, from, call).await?;
    if call.has_expired(at, page.expires).await? {
        page = read_page(scan, bounds, from, call).await?.0;
    }
    for (index, until) in &page.leases {
        if let Some(entry) = page.entries.get_mut(*index) {
            entry.ttl_ms = Some(call.replica.lease_left(*until));
        }
    }
    let shard = call.shard;
    let covered = Some(Box::new(bounds.covered(from, page.next.as_ref(), &shard.range)));
    // A scan that names a shard ends there. Any other scan continues in the next shard.
    let one_shard = validate::header_of(&scan.header).shard_id != 0;
    let next = match page.next {
        Some(next) => Some(next),
        None if one_shard => None,
        None if scan.reverse => Some(shard.range.start().clone()).filter(|start| !bounds.ends_before(start)),
        None if shard.range.end().is_empty() => None,
        None => Some(shard.range.end().clone())
            .filter(|end| !bounds.ends_before(end) && call.routing().holds_more(&call.space, end)),
    };
    let response = ScanResponse {
        examined: page.examined,
        covered,
        user_keys_only: scan.user_keys_only,
        ..page::response(page.entries, next, bounds, call.header())
    };
    Ok(if scan.count_only { page::counted(response) } else { response })
}

fn user_key_filter(call: &Call<'_>) -> Result<UserKeyFilter, ServiceError> {
    let holds_redis_rows = call.catalog.keyspace_by_id(call.space.id).is_some_and(holds_redis_rows);
    Ok(UserKeyFilter { space: call.space, holds_redis_rows, cipher: call.shared.cipher_for(&call.space)? })
}

async fn read_page(
    scan: &ScanRequest,
    bounds: &Bounds,
    from: &Bytes,
    call: &Call<'_>,
) -> Result<(page::Page, Option<Timestamp>), ServiceError> {
    let rest = bounds.ranges_from(from, &call.shard.range).map(|(_, rest)| rest);
    let among = rest.as_ref().map_or(ReadKeys::Keys(&[]), ReadKeys::Range);
    let owner = validate::header_of(&scan.header).reserve;
    if let Some(rest) = rest.as_ref().filter(|_| owner != 0) {
        call.contention.reservations.hold_range(rest, owner);
    }
    let filter = scan.user_keys_only.then(|| user_key_filter(call)).transpose()?;
    let mut priority = None;
    loop {
        let (view, at) = call.view(scan.read.as_ref(), among).await?;
        if !view.range().covers(&call.shard.range) {
            // The shard has shrunk, so the cursor would skip the rest of its former range.
            return Err(range_changed());
        }
        // Leave most of the time for the response: a page that arrives too late would be retried forever.
        let now = Instant::now();
        let page_time = (call.deadline.saturating_duration_since(now) / 3).min(PAGE_TIME_MAX);
        let job = page::Job {
            bounds: bounds.clone(),
            from: from.clone(),
            within: call.shard.range.clone(),
            layout: call.space.layout,
            entries_max: entries_max(scan),
            bytes_max: bytes_max(scan, call.space.is_etcd),
            keys_only: scan.keys_only || scan.count_only,
            at,
            deadline: (now + page_time).into_std(),
        };
        let clock = call.shared.clock.clone();
        let view = if is_bulk_page(scan, at) || is_sweep(scan) { view.without_caching() } else { view };
        let (view, _cancel_on_drop) = view.cancellable();
        let bytes_max = job.bytes_max + call.value_bytes_max();
        let filter = filter.clone();
        let read = move || match filter {
            Some(filter) => filter.run(&job, &view, &clock),
            None => job.run(&view, &clock),
        };
        match call.blocking(ReadKind::Scan, bytes_max, read).await? {
            Err(DataError::Locked(transactions)) => call.released(&transactions, &mut priority).await?,
            page => return Ok((page.map_err(|error| call.failed(error, at))?, at)),
        }
    }
}
