//! Stateless request validation: headers, timeouts, and the fields that several request kinds share.
//!
//! Invariants:
//! - all violations are reported together, up to [`VIOLATIONS_MAX`];
//! - a valid request is within every limit in `kv_proto::limits`;
//! - validating a valid request allocates nothing.
//!
//! Not here: the fields of each kind (`requests`); checks that need the catalog, such as an unknown keyspace or a stale
//! epoch (`router`); cursors (`scan`). The decoder has already rejected malformed protobuf, including names that are
//! not UTF-8.

use std::fmt::Display;
use std::time::Duration;

pub use kv_node_state::timeouts::{GrpcTimeout, due, grpc_timeout};
use kv_proto::errors::{ServiceError, Violation};
use kv_proto::ids::{ClientId, Sequence};
use kv_proto::limits::{
    BATCH_OPERATIONS_MAX, EXPIRES_MS_MAX, HOPS_MAX, KEY_BYTES_MAX, NAME_BYTES_MAX, TIMEOUT_MS_MAX, TTL_MS_MAX,
    VALUE_BYTES_MAX,
};
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::{
    Condition, Consistency, Expiry, ListRoutesRequest, ReadOptions, RequestHeader, Session, WrongNode,
};
use kv_raft::command::SessionTag;

/// Maximum number of violations listed in one error, matching the capacity in `kv_proto::errors`. Further ones are only
/// counted.
pub const VIOLATIONS_MAX: usize = 24;

/// The header of a request that came without one.
static NO_HEADER: RequestHeader = RequestHeader {
    cluster_id: String::new(),
    keyspace: String::new(),
    shard_id: 0,
    epoch: 0,
    timeout_ms: 0,
    wrong_node: 0,
    session: None,
    hops: 0,
    began: 0,
    reserve: 0,
    seen_timestamp: 0,
    link: 0,
    trace: None,
    lease_caller: None,
    maintenance: false,
    uses_disk_reserve: false,
    ingest: false,
    keyspace_identity: None,
    response_bytes_max: 0,
};

/// Returns the request's header, or an empty header if it has none.
#[must_use]
pub fn header_of(header: &Option<RequestHeader>) -> &RequestHeader {
    header.as_ref().unwrap_or(&NO_HEADER)
}

/// Validates a `ListRoutes` request and returns its timeout.
pub fn list_routes(request: &ListRoutesRequest, cluster_id: &str, grpc: GrpcTimeout) -> Result<Duration, ServiceError> {
    Violations::default().finish(header_of(&request.header), cluster_id, grpc)
}

/// Returns the exactly-once session of a validated write.
#[must_use]
pub fn session_tag(header: &RequestHeader) -> Option<SessionTag> {
    let Session { client_id, sequence, lowest_unfinished } = header.session.as_ref()?;
    Some(SessionTag {
        client: ClientId::from_bytes(client_id)?,
        sequence: Sequence(*sequence),
        lowest_unfinished: Sequence(*lowest_unfinished),
    })
}

/// Returns the shorter of `timeout_ms` and `grpc-timeout`, or `None` if both are absent.
///
/// A `grpc-timeout` above the limit is shortened instead of refused, because the caller does not control it: libraries
/// round it up, and propagate the deadline of an enclosing call.
fn timeout(header: &RequestHeader, grpc: GrpcTimeout, violations: &mut Violations) -> Option<Duration> {
    let most = Duration::from_millis(TIMEOUT_MS_MAX.into());
    let asked = (header.timeout_ms != 0).then(|| Duration::from_millis(header.timeout_ms.into()));
    if asked.is_some_and(|asked| asked > most) {
        violations.add("header.timeout_ms", format!("is {}; at most {TIMEOUT_MS_MAX}", header.timeout_ms));
    }
    match (asked, grpc) {
        (asked, GrpcTimeout::Absent) => asked,
        (_, GrpcTimeout::Malformed) => {
            violations.add("grpc-timeout", "is not digits and a unit of H, M, S, m, u or n");
            Some(most)
        }
        (Some(asked), GrpcTimeout::Given(given)) => Some(asked.min(due(given))),
        (None, GrpcTimeout::Given(given)) => Some(due(given.min(most))),
    }
}

/// Collects the validation errors of one request.
#[derive(Default)]
pub struct Violations {
    violations: Vec<Violation>,
    more: usize,
    is_etcd_keyspace: bool,
}

/// Rejects a request for another cluster. Its other violations are irrelevant.
fn check_cluster(header: &RequestHeader, cluster_id: &str) -> Result<(), ServiceError> {
    if header.cluster_id.is_empty() || header.cluster_id == cluster_id {
        return Ok(());
    }
    let theirs = header.cluster_id.clone();
    Err(ServiceError::ClusterMismatch { ours: cluster_id.to_owned(), theirs })
}

impl Violations {
    /// Returns an empty collection for a request to an etcd keyspace, whose values may be longer.
    #[must_use]
    pub fn for_etcd_keyspace() -> Self {
        Self { is_etcd_keyspace: true, ..Self::default() }
    }

    /// Records a violation of `field`.
    pub fn add(&mut self, field: impl Into<String>, description: impl Into<String>) {
        if self.violations.len() < VIOLATIONS_MAX {
            self.violations.push(Violation { field: field.into(), description: description.into() });
        } else {
            self.more += 1;
        }
    }

    /// Validates an expiry: a TTL, an absolute time or a lease.
    pub fn expiry(&mut self, field: &dyn Display, expiry: Option<&Expiry>) {
        let Some(expiry) = expiry else { return };
        let (name, given, most) = match expiry.when {
            Some(When::AfterMs(ms)) => ("after_ms", ms, TTL_MS_MAX),
            Some(When::AtMs(ms)) => ("at_ms", ms, EXPIRES_MS_MAX),
            Some(When::LeaseMs(ms)) => ("lease_ms", ms, TTL_MS_MAX),
            Some(When::LeaseId(id)) => ("lease_id", id, u64::MAX),
            None => return self.add(field.to_string(), "must set one of after_ms, at_ms, lease_ms and lease_id"),
        };
        if !(1..=most).contains(&given) {
            self.add(format!("{field}.{name}"), format!("is {given}; between 1 and {most}"));
        }
    }

    /// Validates the header, then returns the request's timeout or all violations.
    pub fn finish(
        mut self,
        header: &RequestHeader,
        cluster_id: &str,
        grpc: GrpcTimeout,
    ) -> Result<Duration, ServiceError> {
        check_cluster(header, cluster_id)?;
        self.header(header);
        match timeout(header, grpc, &mut self) {
            None if self.violations.is_empty() => Err(ServiceError::DeadlineMissing),
            None => {
                self.add("header.timeout_ms", "is required unless grpc-timeout is set");
                Err(self.into_error())
            }
            Some(_) if !self.violations.is_empty() => Err(self.into_error()),
            Some(timeout) => Ok(timeout),
        }
    }

    /// Like [`Self::finish`], for streams that run until they are cancelled.
    pub fn finish_without_deadline(mut self, header: &RequestHeader, cluster_id: &str) -> Result<(), ServiceError> {
        check_cluster(header, cluster_id)?;
        self.header(header);
        if self.violations.is_empty() { Ok(()) } else { Err(self.into_error()) }
    }

    fn into_error(mut self) -> ServiceError {
        if self.more > 0
            && let Some(last) = self.violations.last_mut()
        {
            last.description.push_str(&format!(" (and {} more errors)", self.more));
        }
        ServiceError::Invalid { violations: self.violations }
    }

    fn header(&mut self, header: &RequestHeader) {
        if header.keyspace.len() > NAME_BYTES_MAX {
            self.add("header.keyspace", format!("is {} bytes; at most {NAME_BYTES_MAX}", header.keyspace.len()));
        }
        if WrongNode::try_from(header.wrong_node).is_err() {
            self.add("header.wrong_node", format!("{} is not known", header.wrong_node));
        }
        if header.hops > HOPS_MAX {
            self.add("header.hops", format!("is {}; at most {HOPS_MAX}, and 0 from clients", header.hops));
        }
        let Some(session) = &header.session else { return };
        if session.client_id.len() != 16 {
            self.add("header.session.client_id", format!("is {} bytes; 16 are needed", session.client_id.len()));
        }
        if session.sequence == 0 {
            self.add("header.session.sequence", "is 0; the first is 1");
        }
        if session.lowest_unfinished > session.sequence {
            let why = format!("is {}, above the sequence {}", session.lowest_unfinished, session.sequence);
            self.add("header.session.lowest_unfinished", why);
        }
    }

    /// Checks that a key is neither empty nor too long.
    pub fn key(&mut self, field: &str, key: &[u8]) {
        if key.is_empty() {
            self.add(field, "is empty");
        }
        self.at_most(field, key.len(), KEY_BYTES_MAX);
    }

    /// Checks that a value is not too long.
    pub fn value(&mut self, field: &str, value: &[u8]) {
        let most = if self.is_etcd_keyspace { kv_proto::etcd::VALUE_BYTES_MAX } else { VALUE_BYTES_MAX };
        self.at_most(field, value.len(), most);
    }

    /// Checks a size limit in bytes.
    pub fn at_most(&mut self, field: &str, bytes: usize, most: usize) {
        if bytes > most {
            self.add(field, format!("is {bytes} bytes; at most {most}"));
        }
    }

    /// Validates the consistency options of a read.
    pub fn read(&mut self, read: Option<&ReadOptions>) {
        let Some(read) = read else { return };
        let Ok(consistency) = Consistency::try_from(read.consistency) else {
            self.add("read.consistency", format!("{} is not known", read.consistency));
            return;
        };
        if read.max_staleness_ms != 0 && consistency != Consistency::Stale {
            self.add("read.max_staleness_ms", "is only for CONSISTENCY_STALE");
        }
        if read.tracks_absence && !matches!(consistency, Consistency::Unspecified | Consistency::Linearizable) {
            self.add("read.tracks_absence", "is only for CONSISTENCY_LINEARIZABLE");
        }
        match (consistency, read.snapshot_timestamp) {
            (Consistency::Snapshot, 0) => self.add("read.snapshot_timestamp", "is required for CONSISTENCY_SNAPSHOT"),
            (Consistency::Snapshot, _) | (_, 0) => {}
            (_, _) => self.add("read.snapshot_timestamp", "is only for CONSISTENCY_SNAPSHOT"),
        }
    }

    /// Validates a condition. The field's path is formatted only if there is a violation.
    pub fn condition(&mut self, field: &impl Display, condition: &Condition) {
        if condition.key.is_empty() || condition.key.len() > KEY_BYTES_MAX {
            self.key(&format!("{field}.key"), &condition.key);
        }
        match &condition.expected {
            Some(Expected::Value(value)) if value.len() > VALUE_BYTES_MAX => {
                self.value(&format!("{field}.value"), value);
            }
            Some(Expected::SealedAs(marks)) => {
                self.at_most(&format!("{field}.sealed_as"), marks.len(), VALUE_BYTES_MAX)
            }
            Some(Expected::Value(_) | Expected::CommitTimestamp(_) | Expected::Exists(_)) => {}
            Some(Expected::NoOthersBefore(_)) => {
                self.add(format!("{field}.no_others_before"), "is allowed only in a batch")
            }
            Some(Expected::AbsenceVersion(_) | Expected::AbsentUntilMs(_) | Expected::NoOtherHeads(_)) => {
                self.add(
                    format!("{field}.expected"),
                    "is only for the batches of nodes: use value, commit_timestamp or exists",
                );
            }
            None => self.add(format!("{field}.expected"), "is required: value, commit_timestamp or exists"),
        }
    }

    /// Validates a range condition. Empty bounds extend to the start and the end of the keyspace.
    pub fn range(&mut self, field: &impl Display, start: &[u8], before: &[u8]) {
        if start.len() > KEY_BYTES_MAX {
            self.key(&format!("{field}.key"), start);
        }
        // The successor of a maximum-length key is one byte longer.
        if before.len() > KEY_BYTES_MAX + 1 {
            self.at_most(&format!("{field}.no_others_before"), before.len(), KEY_BYTES_MAX + 1);
        }
        if !before.is_empty() && before <= start {
            self.add(format!("{field}.no_others_before"), "must come after the key");
        }
    }

    /// Checks the number of operations, conditions or keys in a batch.
    pub fn count(&mut self, field: &str, count: usize) {
        if count > BATCH_OPERATIONS_MAX {
            self.add(field, format!("holds {count}; at most {BATCH_OPERATIONS_MAX}"));
        }
    }
}

#[cfg(test)]
mod tests;
