//! Finds the keyspaces with an unfinished restore for the console, by reading their marker rows.
//!
//! Invariants: a poll makes a bounded number of reads and waits only briefly, also during an outage; no read adds a line
//! to the audit log.
//!
//! Not here: the content of a marker (kv-backup, `resume`); the wording of the finding (kv-view).

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use kv_proto::bookmark::{RESTORE_MARKER_KEY, is_bookmark};
use kv_proto::ids::SYSTEM_KEYSPACE;
use kv_proto::pb::access::v1::{AuditLevel, GetCallerResponse};
use kv_proto::pb::admin::v1::{Keyspace, KeyspaceState};
use kv_proto::pb::v1::{GetRequest, RequestHeader};
use kv_view::access::may_read_all;
use kv_view::doctor::Finding;
use kv_view::doctor::restores::unfinished_without_command;
use kv_view::keyspaces::is_restoring_etcd;
use tokio::time::{Instant, timeout};

use crate::call::Call;

/// The shortest time between two reads of one keyspace.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A result expires after this time, because none of the current users may be permitted to refresh it.
const RESULT_TTL: Duration = Duration::from_secs(120);

/// The most keyspaces that one poll reads.
const READS_MAX: usize = 32;

/// The page waits for the reads, so they must not wait for an election.
const READ_TIMEOUT: Duration = Duration::from_millis(300);

#[derive(Clone, Copy)]
struct Check {
    at: Instant,
    is_unfinished: bool,
}

/// The last check of each keyspace, by its ID.
#[derive(Clone, Default)]
pub(crate) struct RestoreChecks(BTreeMap<u32, Check>);

impl RestoreChecks {
    /// Reads the markers that are due. A keyspace that cannot be read keeps its last result.
    pub(crate) async fn refresh(&mut self, call: &Call, caller: &GetCallerResponse, keyspaces: &[Keyspace]) {
        let now = Instant::now();
        self.0.retain(|_, check| now - check.at < RESULT_TTL);
        let due = self.due(caller, keyspaces, now);
        let reads: Vec<_> = due.iter().map(|keyspace| has_marker(call, &keyspace.name)).collect();
        for (keyspace, found) in due.iter().zip(join_all(reads).await) {
            let is_unfinished = found.unwrap_or_else(|| self.is_unfinished(keyspace));
            self.0.insert(keyspace.keyspace_id, Check { at: now, is_unfinished });
        }
    }

    /// Chooses the keyspaces to read, beginning with those whose last check is the oldest.
    fn due<'k>(&self, caller: &GetCallerResponse, keyspaces: &'k [Keyspace], now: Instant) -> Vec<&'k Keyspace> {
        let checked_at = |keyspace: &Keyspace| self.0.get(&keyspace.keyspace_id).map(|check| check.at);
        let is_due = |keyspace: &&Keyspace| {
            keyspace.keyspace_id != SYSTEM_KEYSPACE.0
                && keyspace.state() == KeyspaceState::Ready
                && keyspace.audit() != AuditLevel::All
                && checked_at(keyspace).is_none_or(|at| now - at >= CHECK_INTERVAL)
                && may_read_all(caller, &keyspace.name)
        };
        let mut due: Vec<_> = keyspaces.iter().filter(is_due).collect();
        due.sort_by_key(|keyspace| checked_at(keyspace));
        due.truncate(READS_MAX);
        due
    }

    fn is_unfinished(&self, keyspace: &Keyspace) -> bool {
        self.0.get(&keyspace.keyspace_id).is_some_and(|check| check.is_unfinished)
    }

    /// Returns the finding about those of `keyspaces` that had a marker, or that a restore has closed.
    pub(crate) fn finding(&self, keyspaces: &[Keyspace]) -> Option<Finding> {
        let unfinished =
            keyspaces.iter().filter(|keyspace| self.is_unfinished(keyspace) || is_restoring_etcd(keyspace));
        let names: Vec<String> = unfinished.map(|keyspace| keyspace.name.clone()).collect();
        (!names.is_empty()).then(|| unfinished_without_command(&names))
    }
}

/// Returns `None` if the keyspace cannot be read in time.
async fn has_marker(call: &Call, keyspace: &str) -> Option<bool> {
    let request = |header: Option<RequestHeader>| GetRequest {
        header: header.map(|header| RequestHeader { maintenance: true, ..header }),
        key: Bytes::from_static(RESTORE_MARKER_KEY),
        ..GetRequest::default()
    };
    let response = timeout(READ_TIMEOUT, call.read(keyspace, request)).await.ok()?.ok()?;
    Some(response.entry.is_some_and(|entry| is_bookmark(RESTORE_MARKER_KEY, &entry.value)))
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::access::v1::{Grant, Verb};

    use super::*;

    #[test]
    fn a_poll_reads_few_keyspaces_and_none_that_audit_reads() {
        let keyspace =
            |keyspace_id| Keyspace { keyspace_id, state: KeyspaceState::Ready.into(), ..Keyspace::default() };
        let mut keyspaces: Vec<_> = (100..200).map(keyspace).collect();
        keyspaces[0].set_audit(AuditLevel::All);
        let checked = Instant::now();
        let checks = RestoreChecks(BTreeMap::from([(101, Check { at: checked, is_unfinished: false })]));
        let due = |verb: Verb, count: usize, now| -> Vec<u32> {
            let grants = vec![Grant { verbs: vec![verb.into()], ..Grant::default() }];
            let caller = GetCallerResponse { grants, ..GetCallerResponse::default() };
            checks.due(&caller, &keyspaces[..count], now).iter().map(|keyspace| keyspace.keyspace_id).collect()
        };
        assert_eq!(due(Verb::Read, 3, checked), [102]);
        assert_eq!(due(Verb::Read, 3, checked + CHECK_INTERVAL), [102, 101]);
        assert_eq!(due(Verb::Read, 100, checked).len(), READS_MAX);
        assert!(due(Verb::Observe, 100, checked).is_empty());
    }
}
