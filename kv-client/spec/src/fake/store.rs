//! The data of a fake cluster: one ordered map of encoded keys, and the replies of sessions.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_proto::errors::ServiceError;
use kv_proto::glob::Glob;
use kv_proto::key_range::KeyRange;
use kv_proto::keys::{self, Layout};
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::pipeline_call::Request as Call;
use kv_proto::pb::v1::pipeline_reply::Response as Reply;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::reserved_keys::Row as NamedRow;

use super::KEYSPACE;

/// The keys in one step of a range deletion or one page of a count: few, so that tests need several.
const STEP_KEYS: usize = 2;

/// A value, its version and its time to live, which does not pass here.
type Row = (Bytes, u64, Option<u64>);

/// Returns the TTL to report for an expiry. The fake store has no wall clock to convert an absolute time.
fn ttl_ms(expiry: Option<pb::Expiry>) -> Option<u64> {
    match expiry?.when? {
        When::AfterMs(ms) | When::AtMs(ms) | When::LeaseMs(ms) => Some(ms),
        When::LeaseId(_) => None,
    }
}

#[derive(Default)]
pub struct Store {
    entries: BTreeMap<Bytes, Row>,
    sessions: BTreeMap<(Bytes, u64), Reply>,
    /// The version of the last write.
    pub clock: u64,
    /// Writes that were applied, not answered from a session.
    pub applied: usize,
    /// Whether scans ignore `pattern`, `reverse`, `count_only` and `user_keys_only`, like nodes before feature level 3.
    pub is_older_build: bool,
    /// Whether a batch checks its bounds first and then its conditions from last to first, as one across shards may.
    pub checks_backwards: bool,
}

fn layout(hashed: bool) -> Layout {
    if hashed { Layout::Hash } else { Layout::Range }
}

fn impossible_sum() -> Reply {
    let why = "the value is not an integer, or would overflow".to_owned();
    Reply::Failure(ServiceError::Refused { why, force: String::new() }.to_failure())
}

impl Store {
    pub fn serve(&mut self, hashed: bool, range: &KeyRange, header: &pb::RequestHeader, call: Call) -> Reply {
        let session = header.session.as_ref().map(|session| (session.client_id.clone(), session.sequence));
        if let Some(reply) = session.as_ref().and_then(|session| self.sessions.get(session)) {
            return reply.clone();
        }
        let encode = |key: &Bytes| {
            let encoded = keys::encode(KEYSPACE, layout(hashed), key);
            assert!(range.contains(&encoded), "the client sent a key to a shard that does not hold it");
            encoded
        };
        let reply = match call {
            Call::Get(request) => Reply::Get(pb::GetResponse {
                header: None,
                entry: self.get(&encode(&request.key), &request.key),
                absence_version: 0,
            }),
            Call::Put(request) => {
                let commit_timestamp = self.tick();
                self.entries.insert(encode(&request.key), (request.value, commit_timestamp, ttl_ms(request.expiry)));
                Reply::Put(pb::PutResponse { header: None, commit_timestamp })
            }
            Call::Delete(request) => {
                let commit_timestamp = self.tick();
                let deleted = self.entries.remove(&encode(&request.key)).is_some();
                Reply::Delete(pb::DeleteResponse { header: None, commit_timestamp, deleted })
            }
            Call::CompareAndSet(request) => {
                let condition = request.condition.unwrap();
                let key = condition.key.clone();
                let encoded = encode(&condition.key);
                if !self.holds(&encoded, &condition) {
                    let current = self.get(&encoded, &key);
                    return Reply::CompareAndSet(pb::CompareAndSetResponse { current, ..Default::default() });
                }
                let commit_timestamp = self.tick();
                match request.new_value {
                    Some(value) => {
                        drop(self.entries.insert(encoded, (value, commit_timestamp, ttl_ms(request.expiry))))
                    }
                    None => drop(self.entries.remove(&encoded)),
                }
                Reply::CompareAndSet(pb::CompareAndSetResponse {
                    succeeded: true,
                    commit_timestamp,
                    ..Default::default()
                })
            }
            Call::BatchGet(request) => {
                let entries = request.keys.iter().filter_map(|key| self.get(&encode(key), key)).collect();
                Reply::BatchGet(pb::BatchGetResponse { header: None, entries })
            }
            // It may span shards.
            Call::BatchWrite(request) => self.batch(request, |key| keys::encode(KEYSPACE, layout(hashed), key)),
            Call::Increment(request) => self.increment(encode(&request.key), &request),
            Call::DeleteRange(request) => Reply::DeleteRange(self.delete_range(hashed, range, request)),
            Call::Scan(request) if hashed && request.reverse => {
                Reply::Failure(ServiceError::invalid("reverse", "needs a range keyspace").to_failure())
            }
            Call::Scan(request) => Reply::Scan(self.scan(hashed, range, &request)),
            Call::Participate(_) => unreachable!("clients send no steps of transactions"),
            Call::TakeSnapshot(_) | Call::ReleaseSnapshot(_) => {
                let why = "this node keeps no snapshots".to_owned();
                Reply::Failure(ServiceError::Refused { why, force: String::new() }.to_failure())
            }
            Call::Transact(_) => unreachable!("no test sends it here"),
            Call::TakeTurn(_) => Reply::TakeTurn(pb::TakeTurnResponse::default()),
            Call::Etcd(_) => Reply::Etcd(pb::EtcdResponse::default()),
        };
        if let Some(session) = session {
            self.applied += 1;
            self.sessions.insert(session, reply.clone());
        }
        reply
    }

    fn batch(&mut self, request: pb::BatchWriteRequest, encode: impl Fn(&Bytes) -> Bytes) -> Reply {
        let conditions = request.conditions.iter().enumerate();
        let mut failed = conditions.filter(|(_, condition)| !self.holds(&encode(&condition.key), condition));
        let failed = if self.checks_backwards { failed.next_back() } else { failed.next() };
        let refusal = failed.map(|(position, condition)| {
            Reply::BatchWrite(pb::BatchWriteResponse {
                failed_condition: position as u32,
                current: self.get(&encode(&condition.key), &condition.key),
                ..Default::default()
            })
        });
        if let Some(refusal) = refusal.as_ref().filter(|_| !self.checks_backwards) {
            return refusal.clone();
        }
        let mut sums = BTreeMap::new();
        let mut values = Vec::new();
        for (operation, write) in (0..).zip(&request.operations) {
            let Some(add) = write.as_add() else { continue };
            let current = sums.get(&add.key).copied().or_else(|| self.counter(&encode(&add.key)));
            let Some((current, sum)) = current.and_then(|current| Some((current, current.checked_add(add.delta)?)))
            else {
                return impossible_sum();
            };
            if add.min.is_some_and(|min| sum < min) || add.max.is_some_and(|max| sum > max) {
                let bound_violation = Some(Box::new(pb::BoundViolation { operation, key: add.key.clone(), current }));
                return Reply::BatchWrite(pb::BatchWriteResponse { bound_violation, ..Default::default() });
            }
            sums.insert(add.key.clone(), sum);
            values.push(sum);
        }
        if let Some(refusal) = refusal {
            return refusal;
        }
        let commit_timestamp = self.tick();
        let mut deleted = 0;
        for operation in request.operations {
            match operation.operation.unwrap() {
                Operation::Put(put) => {
                    self.entries.insert(encode(&put.key), (put.value, commit_timestamp, ttl_ms(put.expiry)));
                }
                Operation::Expire(expire) => {
                    let found = self.entries.get_mut(&encode(&expire.key));
                    found.into_iter().for_each(|row| (row.1, row.2) = (commit_timestamp, ttl_ms(expire.expiry)));
                }
                Operation::Add(add) => self.set_counter(encode(&add.key), *sums.get(&add.key).unwrap(), add.expiry),
                Operation::Delete(delete) => deleted += u32::from(self.entries.remove(&encode(&delete.key)).is_some()),
            }
        }
        Reply::BatchWrite(pb::BatchWriteResponse {
            succeeded: true,
            commit_timestamp,
            deleted,
            values,
            ..Default::default()
        })
    }

    fn increment(&mut self, encoded: Bytes, request: &pb::IncrementRequest) -> Reply {
        let Some(value) = self.counter(&encoded).and_then(|before| before.checked_add(request.delta)) else {
            return impossible_sum();
        };
        let commit_timestamp = self.tick();
        self.set_counter(encoded, value, request.expiry);
        Reply::Increment(pb::IncrementResponse { header: None, commit_timestamp, value })
    }

    /// Returns 0 for a missing key, and `None` for a value that is no integer.
    fn counter(&self, encoded: &Bytes) -> Option<i64> {
        self.entries.get(encoded).map_or(Some(0), |(value, ..)| String::from_utf8_lossy(value).parse().ok())
    }

    fn set_counter(&mut self, encoded: Bytes, value: i64, expiry: Option<pb::Expiry>) {
        let ttl = self.entries.get(&encoded).map_or(ttl_ms(expiry), |(.., ttl)| *ttl);
        self.entries.insert(encoded, (value.to_string().into(), self.clock, ttl));
    }

    /// Even steps only list, and odd steps delete. The cursor is the number of the step.
    fn delete_range(
        &mut self,
        hashed: bool,
        range: &KeyRange,
        request: pb::DeleteRangeRequest,
    ) -> pb::DeleteRangeResponse {
        let step: usize = String::from_utf8_lossy(&request.cursor).parse().unwrap_or(0);
        let next = Bytes::from((step + 1).to_string());
        let bounds =
            pb::ScanRequest { start: request.start, end: request.end, prefix: request.prefix, ..Default::default() };
        assert_eq!(request.all, bounds == pb::ScanRequest::default(), "all is set if and only if there are no bounds");
        if step.is_multiple_of(2) {
            return pb::DeleteRangeResponse { cursor: next, ..Default::default() };
        }
        let counted = if request.dry_run { step / 2 * STEP_KEYS } else { 0 };
        let mut listed: Vec<_> = self.matching(hashed, range, &bounds).into_iter().skip(counted).collect();
        let is_last = listed.len() <= STEP_KEYS;
        listed.truncate(STEP_KEYS);
        let commits = !request.dry_run && !listed.is_empty();
        if commits {
            self.entries.retain(|encoded, _| !listed.contains(encoded));
        }
        pb::DeleteRangeResponse {
            header: None,
            deleted: listed.len() as u64,
            commit_timestamp: if commits { self.tick() } else { 0 },
            cursor: if is_last { Bytes::new() } else { next },
            atomic: is_last && step == 1,
        }
    }

    /// Returns the encoded keys in `range` that lie within a scan's bounds.
    fn matching(&self, hashed: bool, range: &KeyRange, scan: &pb::ScanRequest) -> Vec<Bytes> {
        let is_within = |encoded: &&Bytes| {
            let key = keys::decode(layout(hashed), encoded).unwrap();
            key >= scan.start && (scan.end.is_empty() || key < scan.end) && key.starts_with(&scan.prefix)
        };
        self.entries.keys().filter(|encoded| range.contains(encoded)).filter(is_within).cloned().collect()
    }

    fn scan(&self, hashed: bool, range: &KeyRange, request: &pb::ScanRequest) -> pb::ScanResponse {
        assert!((1..=10_000).contains(&request.page_size));
        let reverse = request.reverse && !self.is_older_build;
        let count_only = request.count_only && !self.is_older_build;
        let user_keys_only = request.user_keys_only && !self.is_older_build;
        let mut listed = self.matching(hashed, range, request);
        if user_keys_only {
            let is_users = |key: Bytes| NamedRow::named(&key).class(false).handling().is_counted;
            listed.retain(|encoded| is_users(keys::decode(layout(hashed), encoded).unwrap()));
        }
        if !request.pattern.is_empty() && !self.is_older_build {
            let glob = Glob::new(&request.pattern);
            listed.retain(|encoded| glob.matches(&keys::decode(layout(hashed), encoded).unwrap()));
        }
        if reverse {
            listed.retain(|encoded| request.cursor.is_empty() || *encoded <= request.cursor);
            listed.reverse();
        } else {
            listed.retain(|encoded| *encoded >= request.cursor);
        }
        let size = if count_only { STEP_KEYS } else { request.page_size as usize };
        let cursor = listed.get(size).cloned().unwrap_or_default();
        listed.truncate(size);
        let entry = |encoded: &Bytes| {
            let entry = self.get(encoded, &keys::decode(layout(hashed), encoded).unwrap()).unwrap();
            if request.keys_only { pb::KeyValue { value: Bytes::new(), ..entry } } else { entry }
        };
        let entries = if count_only { Vec::new() } else { listed.iter().map(entry).collect() };
        let count = count_only.then_some(listed.len() as u64);
        // Clients use the covered range only in forward scans.
        let covered = (!reverse && !self.is_older_build).then(|| {
            let end = if cursor.is_empty() { range.end() } else { &cursor };
            let start = (&request.cursor).max(range.start()).min(end);
            Box::new(pb::ScannedRange { start: start.clone(), end: end.clone() })
        });
        pb::ScanResponse { entries, cursor, count, reverse, covered, user_keys_only, ..Default::default() }
    }

    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    fn get(&self, encoded: &Bytes, key: &Bytes) -> Option<pb::KeyValue> {
        let (value, commit_timestamp, ttl_ms) = self.entries.get(encoded)?;
        Some(pb::KeyValue {
            key: key.clone(),
            value: value.clone(),
            commit_timestamp: *commit_timestamp,
            ttl_ms: *ttl_ms,
            ..pb::KeyValue::default()
        })
    }

    fn holds(&self, encoded: &Bytes, condition: &pb::Condition) -> bool {
        let entry = self.entries.get(encoded);
        match condition.expected.as_ref().unwrap() {
            Expected::Value(value) => entry.is_some_and(|(held, ..)| held == value),
            Expected::CommitTimestamp(version) => entry.is_some_and(|(_, written, _)| written == version),
            Expected::Exists(exists) => entry.is_some() == *exists,
            Expected::NoOthersBefore(_)
            | Expected::SealedAs(_)
            | Expected::AbsenceVersion(_)
            | Expected::AbsentUntilMs(_)
            | Expected::NoOtherHeads(_) => unimplemented!("this fake knows no ranges"),
        }
    }
}
