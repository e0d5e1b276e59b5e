//! The `Watch` RPC: validates, starts and stops the watches that one client multiplexes over a gRPC stream.
//!
//! Invariants: a failing watch does not affect the others; all watches end with the stream.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use kv_node_base::panics;
use kv_node_base::refusals::refused;
use kv_node_state::errors::overloaded;
use kv_node_state::router::Space;
use kv_proto::errors::{Explained, ServiceError};
use kv_proto::key_range::KeyRange;
use kv_proto::keys::{self, Layout};
use kv_proto::levels::{LEASES, RANGE_CALLS};
use kv_proto::limits::KEY_BYTES_MAX;
use kv_proto::pb::v1::start_watch::Keys;
use kv_proto::pb::v1::watch_request::Request;
use kv_proto::pb::v1::watch_response::Response;
use kv_proto::pb::v1::{StartWatch, UserRange, WatchPosition, WatchRequest, WatchResponse};
use kv_proto::positions::Positions;
use kv_proto::slot::{SLOTS, Slots};
use kv_proto::timestamp::Timestamp;
use kv_proto::watch_index::KeySelector;
use kv_raft::panic_failpoint;
use kv_raft::panics::{Scope, contain, contain_future};
use kv_raft::tasks::SpawnBoxed as _;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_util::sync::DropGuard;
use tonic::Status;

use super::credit::Credit;
use super::outbox::Outbox;
use super::part::ResumePoints;
use super::watcher::{self, WatchOptions, Watcher, span};
use super::{Feeds, marker};
use crate::requests::Origin;
use crate::requests::local::check_level;
use crate::requests::validate::{Violations, header_of};
use crate::serve::Requester;

/// Maximum number of watches on a client's stream. Only memory limits those that another node relays with credit.
const WATCHES_MAX: usize = 16_384;

const PARTIAL_POSITION: &str = "covers only some of the watched keys: send all parts of a position that a watch of the \
                                same keys has reached, or reset the consumer";

/// The active watches of a stream, by id. Removing an entry cancels its watch. The watches hold weak references, so they
/// also end if the stream's future is dropped.
type ActiveWatches = Arc<Mutex<HashMap<u64, ActiveWatch>>>;

struct ActiveWatch {
    credit: Option<Arc<Credit>>,
    _stop: DropGuard,
}

/// Copies a key that a watch keeps, because a slice would keep the whole request in memory.
fn detached(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(key)
}

fn selector_of(keys: Option<Keys>) -> KeySelector {
    match keys {
        None => KeySelector::Prefix(Bytes::new()),
        Some(Keys::Key(key)) => KeySelector::Key(detached(&key)),
        Some(Keys::Prefix(prefix)) => KeySelector::Prefix(detached(&prefix)),
        Some(Keys::Range(UserRange { start, end })) => KeySelector::Range(detached(&start), detached(&end)),
    }
}

fn check_selector(selector: &KeySelector, violations: &mut Violations) {
    let mut bound = |field: &str, bytes: &Bytes| {
        if bytes.len() > KEY_BYTES_MAX {
            violations.at_most(field, bytes.len(), KEY_BYTES_MAX);
        }
    };
    match selector {
        KeySelector::Key(key) => bound("start.key", key),
        KeySelector::Prefix(prefix) => bound("start.prefix", prefix),
        KeySelector::Range(start, end) => {
            bound("start.range.start", start);
            bound("start.range.end", end);
            if !end.is_empty() && end <= start {
                violations.add("start.range.end", "must come after start");
            }
        }
    }
    if matches!(selector, KeySelector::Key(key) if key.is_empty()) {
        violations.add("start.key", "is empty; name a prefix to watch many keys");
    }
}

/// Serves the watches of a stream until the client closes it, or `stop`.
pub async fn run(
    feeds: Arc<Feeds>,
    requester: Requester,
    requests: impl Stream<Item = Result<WatchRequest, Status>>,
    out: Arc<Outbox>,
) {
    let mut requests = std::pin::pin!(requests);
    let running = ActiveWatches::default();
    loop {
        let next = tokio::select! {
            next = requests.next() => next,
            () = out.closed() => None,
            () = feeds.stop.cancelled() => None,
        };
        let Some(Ok(WatchRequest { watch_id, request })) = next else { break };
        let begun = match request {
            Some(Request::Start(start)) => {
                contain(Scope::Request, || begin(&feeds, &requester, watch_id, start, &out, &running))
                    .unwrap_or_else(|panicked| Err(panics::error(panicked).into()))
            }
            Some(Request::Stop(_)) => {
                running.lock().remove(&watch_id);
                Ok(())
            }
            Some(Request::Credit(more)) => {
                // The watch may have ended meanwhile.
                running
                    .lock()
                    .get(&watch_id)
                    .and_then(|watch| watch.credit.as_ref())
                    .inspect(|credit| credit.add(more));
                Ok(())
            }
            None => Err(ServiceError::invalid("request", "is required").into()),
        };
        if let Err(error) = begun {
            feeds.stop.run_until_cancelled(out.send(ended(watch_id, &error), None)).await;
        }
    }
}

fn ended(watch_id: u64, error: &Explained) -> WatchResponse {
    WatchResponse { watch_id, response: Some(Response::Ended(error.to_failure())) }
}

fn begin(
    feeds: &Arc<Feeds>,
    requester: &Requester,
    id: u64,
    start: StartWatch,
    out: &Arc<Outbox>,
    running: &ActiveWatches,
) -> Result<(), Explained> {
    let shared = &feeds.shared;
    let StartWatch {
        header,
        keys,
        after,
        keys_only,
        slots,
        previous,
        without_puts,
        without_deletes,
        after_timestamp,
        credit_bytes,
    } = start;
    let committed_after = marker::committed_after(&after).unwrap_or(Timestamp(after_timestamp));
    let options = WatchOptions { keys_only, previous, puts: !without_puts, deletes: !without_deletes, committed_after };
    let mut header = header_of(&header).clone();
    let origin = requester.origin_of(&header, &shared.view.load());
    origin.clear_privileged_header(&mut header);
    let is_relayed = origin == Origin::Forwarded;
    let selector = selector_of(keys);
    let mut violations = Violations::default();
    check_selector(&selector, &mut violations);
    let known = slots.and_then(Slots::from_pb);
    if slots.is_some() && known.is_none() {
        violations.add("start.slots", format!("must be slots below {SLOTS}, in ascending order"));
    }
    if without_puts && without_deletes {
        violations.add("start.without_deletes", "cannot be combined with without_puts");
    }
    // A forwarding node names the key range in `after`, and sends no marker.
    let starts_at_timestamp = after_timestamp != 0 && !is_relayed;
    if starts_at_timestamp && !after.is_empty() {
        violations.add("start.after_timestamp", "cannot be combined with after: send only the position to resume");
    }
    // Before the view is loaded, which then has the new generation.
    shared.check_not_restored()?;
    let view = shared.view.load_full();
    let found = shared.routing(&view).space(&header).and_then(|space| {
        let missing = || ServiceError::KeyspaceNotFound { name: header.keyspace.clone() };
        Ok((space, view.keyspace_by_id(space.id).ok_or_else(missing)?))
    });
    // A forwarding node of the predecessor shows that its cluster still runs.
    if let Ok((_, keyspace)) = &found
        && !is_relayed
        && !after.is_empty()
    {
        marker::check_predecessor(&header.cluster_id, keyspace)?;
    }
    violations.finish_without_deadline(&header, shared.cluster_id())?;
    let (space, keyspace) = found?;
    let level = shared.host.context().level();
    if level < LEASES && (previous || without_puts || without_deletes || slots.is_some()) {
        // An older node would ignore these options in a forwarded watch.
        let why = format!(
            "such a watch needs feature level {LEASES}, and the cluster is at {level}: `kvctl upgrade finish` raises it"
        );
        return Err(refused(why).into());
    }
    if starts_at_timestamp {
        check_level(shared, &view, RANGE_CALLS)?;
        marker::check_unmarked(committed_after, keyspace)?;
    }
    if previous && !space.keeps_history {
        let why = "needs a keyspace that keeps old versions: `kvctl keyspace update NAME --retention 1h`";
        return Err(ServiceError::invalid("start.previous", why).into());
    }
    // A node that forwards a watch has checked the position itself.
    let after = if is_relayed { after } else { marker::accept(after, shared.cluster_id(), keyspace)? };
    let after = decode_position(after).ok_or_else(|| ServiceError::invalid("start.after", "holds an empty range"))?;
    let from = resume_points(&space, &selector, known, &after, is_relayed)?;
    // In a hash keyspace, the encoded ranges already select the slots.
    let slots = known.filter(|_| space.layout == Layout::Range);
    let credit = (is_relayed && credit_bytes > 0).then(|| Arc::new(Credit::new(credit_bytes as usize)));
    let watcher = Watcher {
        id,
        feeds: Arc::clone(feeds),
        caller: requester.caller.clone(),
        origin,
        address: requester.address,
        is_audited: AtomicBool::new(false),
        // A watch without keys has an empty position.
        needs_marker: AtomicBool::new(!is_relayed && !from.is_empty()),
        header,
        space,
        selector,
        slots,
        options,
        send_lock: Default::default(),
        replays: Semaphore::new(feeds.shared.disk_reads.work().threads()),
        out: if credit.is_some() { out.for_tenant(space.tenant) } else { Arc::clone(out) },
        credit,
    };
    watcher.check()?;
    Ok(spawn(watcher, from, running)?)
}

/// Returns the ranges to watch with their positions. A client's position must cover all watched keys, or the changes of
/// the others would never be delivered. A node that relays a watch names only the keys of one shard.
fn resume_points(
    space: &Space,
    selector: &KeySelector,
    slots: Option<Slots>,
    after: &Positions,
    is_relayed: bool,
) -> Result<ResumePoints, ServiceError> {
    let whole = if is_relayed { keys::keyspace_range(space.id) } else { span(space, selector) };
    let from = watcher::begin(space, selector, slots, after);
    let watched = watcher::begin(space, selector, slots, &Positions::default());
    if (from.is_empty() && !watched.is_empty()) || after.iter().any(|(range, _)| !whole.covers(range)) {
        return Err(ServiceError::invalid("start.after", "is the position of a watch of other keys"));
    }
    if !is_relayed && !after.is_empty() && !watched.iter().all(|(range, _)| after.covers(range)) {
        return Err(ServiceError::invalid("start.after", PARTIAL_POSITION));
    }
    Ok(from)
}

/// Like [`Positions::from_pb`], but takes O(n log n) time even if a client's parts are unordered or overlap.
fn decode_position(parts: Vec<WatchPosition>) -> Option<Positions> {
    // Each key starts a range that ends at the next key. A gap has no timestamp.
    let mut starts: BTreeMap<Bytes, Option<Timestamp>> = BTreeMap::new();
    for part in parts {
        let range = KeyRange::new(detached(&part.start), detached(&part.end))?;
        if !range.end().is_empty() {
            let rest = starts.range(..=range.end().clone()).next_back().and_then(|(_, timestamp)| *timestamp);
            starts.insert(range.end().clone(), rest);
        }
        let later = starts.range(range.start().clone()..).map(|(start, _)| start.clone());
        let replaced: Vec<Bytes> = later.take_while(|start| range.contains(start)).collect();
        for start in replaced {
            starts.remove(&start);
        }
        starts.insert(range.start().clone(), Some(Timestamp(part.place)));
    }
    let ends = starts.keys().skip(1).cloned().chain([Bytes::new()]);
    let mut positions = Positions::default();
    for ((start, timestamp), end) in starts.iter().zip(ends) {
        if let Some(timestamp) = timestamp {
            positions.reach(&KeyRange::new(start.clone(), end)?, *timestamp);
        }
    }
    Some(positions)
}

/// Registers a watch on its stream and runs it.
fn spawn(watcher: Watcher, from: ResumePoints, running: &ActiveWatches) -> Result<(), ServiceError> {
    let id = watcher.id;
    let state = watcher.admit(&from)?;
    let stop = watcher.feeds.stop.child_token();
    {
        let mut running = running.lock();
        if running.len() >= WATCHES_MAX && watcher.credit.is_none() {
            return Err(overloaded("the number of watches on this stream"));
        }
        if running.contains_key(&id) {
            return Err(ServiceError::invalid("watch_id", "is already in use on this stream"));
        }
        running.insert(id, ActiveWatch { credit: watcher.credit.clone(), _stop: stop.clone().drop_guard() });
    }
    let running = Arc::downgrade(running);
    let feeds = Arc::clone(&watcher.feeds);
    let tasks = feeds.tasks.clone();
    tasks.spawn_boxed(async move {
        feeds.metrics.watches.inc();
        // Boxed, because each wrapper would hold another copy of the future.
        let run = Box::pin(async {
            panic_failpoint!("watch.run", super::watcher::keys_of(&watcher.selector));
            watcher.run(from, state).await
        });
        if let Some(result) = stop.run_until_cancelled(contain_future(Scope::Request, run)).await
            && let Err(error) = result.unwrap_or_else(|panicked| Err(panics::error(panicked).into()))
        {
            // Keep the guard, because dropping it would cancel this task before the error is sent.
            let _stop = running.upgrade().and_then(|running| running.lock().remove(&id));
            stop.run_until_cancelled(Box::pin(watcher.out.send(ended(id, &error), None))).await;
        }
        feeds.metrics.watches.dec();
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use kv_node_catalog::CatalogView;
    use kv_proto::pb::admin::v1::{Keyspace, KeyspaceKind};
    use kv_proto::pb::v1::SlotRange;

    use super::*;

    fn space(kind: KeyspaceKind) -> Space {
        Space::of(&Keyspace { keyspace_id: 2, kind: kind.into(), ..Keyspace::default() }, &CatalogView::default())
    }

    fn reached(ranges: impl IntoIterator<Item = KeyRange>) -> Positions {
        let mut positions = Positions::default();
        ranges.into_iter().for_each(|range| positions.reach(&range, Timestamp(7)));
        positions
    }

    #[test]
    fn a_position_must_cover_the_watched_slots_and_may_cover_more() {
        let space = space(KeyspaceKind::Hash);
        let all = KeySelector::Prefix("order/".into());
        let slots = |first, last| Slots::from_pb(SlotRange { first, last }).unwrap();
        let range = |first, last| keys::slots_range(space.id, slots(first, last));
        let resume = |parts: &[KeyRange], is_relayed| {
            resume_points(&space, &all, Some(slots(0, 8191)), &reached(parts.to_vec()), is_relayed)
        };
        let halves = [range(0, 4095), range(4096, 8191)];
        for complete in [&[][..], &halves, &[range(0, 8191)], &[keys::keyspace_range(space.id)]] {
            assert!(resume(complete, false).is_ok(), "{complete:?}");
        }
        for partial in [&halves[..1], &halves[1..], &[range(0, 4094), range(4096, 16_383)]] {
            assert_eq!(resume(partial, false), Err(ServiceError::invalid("start.after", PARTIAL_POSITION)));
            assert!(resume(partial, true).is_ok(), "a relayed watch has the keys of one shard");
        }
    }

    #[test]
    fn the_position_of_a_longer_prefix_or_a_key_does_not_resume_a_shorter_prefix() {
        let space = space(KeyspaceKind::Range);
        let watched = KeySelector::Prefix("order/".into());
        let resume = |other| resume_points(&space, &watched, None, &reached([span(&space, &other)]), false);
        assert_eq!(resume(watched.clone()), Ok(vec![(span(&space, &watched), Timestamp(7))]));
        for narrower in [KeySelector::Prefix("order/1".into()), KeySelector::Key("order/".into())] {
            assert_eq!(resume(narrower), Err(ServiceError::invalid("start.after", PARTIAL_POSITION)));
        }
    }

    #[test]
    fn later_parts_of_a_position_replace_earlier_ones() {
        let key = |number: usize| Bytes::from(["", "a", "b", "c"][number % 4]);
        let part = |bounds, place| WatchPosition { start: key(bounds), end: key(bounds / 4), place };
        // Every choice of six bounds, including unbounded and empty ranges.
        for bounds in 0..4096 {
            let parts = vec![part(bounds, 1), part(bounds / 16, 2), part(bounds / 256, 3)];
            assert_eq!(decode_position(parts.clone()), Positions::from_pb(&parts), "{parts:?}");
        }
    }

    /// Quadratic decoding would not end within the test's timeout.
    #[test]
    fn a_long_position_may_be_unordered_and_overlap() {
        let key = |number: u32| Bytes::copy_from_slice(&number.to_be_bytes());
        let part = |start| WatchPosition { start: key(start), end: key(start + 2), place: 1 };
        assert_eq!(decode_position((0..200_000).rev().map(part).collect()).unwrap().iter().count(), 200_000);
    }
}
