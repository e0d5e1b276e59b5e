//! Scans the keys of a keyspace's locks, leases or consumer groups. The node filters them by the user's permissions.

use kv_proto::ids::LEASE_PREFIX;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::v1::{KeyValue, ScanRequest};

use crate::call::Call;
use crate::console::context::PageContext;
use crate::console::scan::{BoundedScan, Budget};
use crate::problem::Problem;

/// Fails unless the user may list the keys with `prefix`. Opening a page must not add a denial to the audit log, so this
/// repeats the node's rule for these listings.
pub(super) fn check_permission(context: &PageContext, keyspace: &str, prefix: &str) -> Result<(), Problem> {
    let verb = if prefix == LEASE_PREFIX { Verb::Write } else { Verb::Read };
    let reads_prefix =
        context.grants_in(Verb::Read, keyspace).any(|grant| prefix.as_bytes().starts_with(&grant.prefix));
    if reads_prefix || context.grants_in(verb, keyspace).next().is_some() { Ok(()) } else { Err(context.denial(verb)) }
}

/// Returns the scan for the items whose names begin with `name`.
pub(super) fn request(prefix: &'static str, name: &str) -> ScanRequest {
    // A limited role may list only the whole prefix, so the search is a pattern and not a longer prefix.
    let mut pattern = Vec::from(prefix);
    pattern.extend(name.bytes().flat_map(|byte| [b'\\', byte]).chain(*b"*"));
    ScanRequest { prefix: prefix.into(), pattern: pattern.into(), ..Default::default() }
}

/// Why a listing ended.
pub(super) enum Ending {
    Complete,
    LimitReached,
    Failed(Problem),
}

/// The result of a scan. Each lock or consumer group has all of its keys, or none.
pub(super) struct Listing {
    pub(super) entries: Vec<KeyValue>,
    pub(super) ending: Ending,
}

impl Listing {
    pub(super) async fn read(call: &Call, keyspace: &str, request: ScanRequest, budget: &Budget) -> Self {
        let mut scan = BoundedScan::new(keyspace, request, budget);
        let mut entries = Vec::new();
        let ending = loop {
            match scan.page(call).await {
                Ok(Some(page)) => entries.extend(page),
                Ok(None) if scan.next.is_none() => return Self { entries, ending: Ending::Complete },
                Ok(None) => break Ending::LimitReached,
                Err(problem) => break Ending::Failed(problem),
            }
        };
        drop_last_group(&mut entries);
        Self { entries, ending }
    }
}

/// Drops the keys of the last lock or consumer group, because a part of a queue would show a waiter as the holder.
fn drop_last_group(entries: &mut Vec<KeyValue>) {
    let base =
        entries.last().and_then(|last| Some(last.key.slice(..=last.key.iter().rposition(|byte| *byte == b'}')?)));
    if let Some(base) = base {
        entries.retain(|entry| !entry.key.starts_with(&base));
    }
}
