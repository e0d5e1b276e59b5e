//! What may be wrong with requests by themselves, before anything is looked up: headers, times and what kinds have in common. Pure.
//!
//! Invariants:
//! - all faults of a request are found, not only the first (the list is cut at [`VIOLATIONS_MAX`]);
//! - a request that passes is within every limit of kv-proto, limits;
//! - a request without fault costs no allocation here.
//!
//! Not here: which fields a kind has (requests); what depends on the catalog, as an unknown keyspace or a stale epoch (router); a
//! cursor of another scan (scan). A name that is not UTF-8, like any malformed protobuf, is refused by the decoder before a request exists.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::time::Duration;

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

/// Most faults listed in one answer; a batch of 4096 bad keys is told in fewer words. An error has room for as many
/// (kv-proto, errors).
pub const VIOLATIONS_MAX: usize = 24;

/// An answer is due this long before its caller gives up: a tenth of the time, within these bounds. The lower one is what
/// timers need to fire in order.
const ANSWER_ON_ITS_WAY: RangeInclusive<Duration> = Duration::from_millis(2)..=Duration::from_millis(50);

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
};

/// What `grpc-timeout` said.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GrpcTimeout {
    /// There was none.
    Absent,
    /// It was not as the gRPC specification has it.
    Malformed,
    /// How long the caller waits.
    Given(Duration),
}

/// The header of a request; an empty one if it has none.
#[must_use]
pub fn header_of(header: &Option<RequestHeader>) -> &RequestHeader {
    header.as_ref().unwrap_or(&NO_HEADER)
}

/// Checks a question for routes; gives how long its caller waits.
pub fn list_routes(request: &ListRoutesRequest, cluster_id: &str, grpc: GrpcTimeout) -> Result<Duration, ServiceError> {
    Faults::default().finish(header_of(&request.header), cluster_id, grpc)
}

/// The session of a checked write.
#[must_use]
pub fn session_tag(header: &RequestHeader) -> Option<SessionTag> {
    let Session { client_id, sequence, lowest_unfinished } = header.session.as_ref()?;
    Some(SessionTag {
        client: ClientId::from_bytes(client_id)?,
        sequence: Sequence(*sequence),
        lowest_unfinished: Sequence(*lowest_unfinished),
    })
}

/// The shorter of both; None if neither is there.
fn timeout(header: &RequestHeader, grpc: GrpcTimeout, faults: &mut Faults) -> Option<Duration> {
    let most = Duration::from_millis(TIMEOUT_MS_MAX.into());
    let asked = (header.timeout_ms != 0).then(|| Duration::from_millis(header.timeout_ms.into()));
    if asked.is_some_and(|asked| asked > most) {
        faults.add("header.timeout_ms", format!("is {}; at most {TIMEOUT_MS_MAX}", header.timeout_ms));
    }
    match (asked, grpc) {
        (asked, GrpcTimeout::Absent) => asked,
        (_, GrpcTimeout::Malformed) => {
            faults.add("grpc-timeout", "is not digits and a unit of H, M, S, m, u or n");
            Some(most)
        }
        (Some(asked), GrpcTimeout::Given(given)) => Some(asked.min(due(given))),
        (None, GrpcTimeout::Given(given)) => {
            if given > most {
                faults.add("grpc-timeout", format!("is {given:?}; at most {most:?}"));
            }
            Some(due(given))
        }
    }
}

/// When a call is to be answered whose caller gives up after `given`: a little earlier, so that it learns the reason and
/// the outcome. At that time the transport would tell it CANCELLED and no more.
#[must_use]
pub fn due(given: Duration) -> Duration {
    given.saturating_sub((given / 10).clamp(*ANSWER_ON_ITS_WAY.start(), *ANSWER_ON_ITS_WAY.end()))
}

/// What is wrong with a request, as far as it was looked at.
#[derive(Default)]
pub struct Faults {
    violations: Vec<Violation>,
    more: usize,
}

/// A caller of another cluster has nothing to learn from its other faults.
fn check_cluster(header: &RequestHeader, cluster_id: &str) -> Result<(), ServiceError> {
    if header.cluster_id.is_empty() || header.cluster_id == cluster_id {
        return Ok(());
    }
    let theirs = header.cluster_id.clone();
    Err(ServiceError::ClusterMismatch { ours: cluster_id.to_owned(), theirs })
}

impl Faults {
    /// A fault of a field.
    pub fn add(&mut self, field: impl Into<String>, description: impl Into<String>) {
        if self.violations.len() < VIOLATIONS_MAX {
            self.violations.push(Violation { field: field.into(), description: description.into() });
        } else {
            self.more += 1;
        }
    }

    /// A moment, or a time until it.
    pub fn expiry(&mut self, field: &dyn Display, expiry: Option<&Expiry>) {
        let Some(expiry) = expiry else { return };
        let (name, given, most) = match expiry.when {
            Some(When::AfterMs(ms)) => ("after_ms", ms, TTL_MS_MAX),
            Some(When::AtMs(ms)) => ("at_ms", ms, EXPIRES_MS_MAX),
            Some(When::LeaseMs(ms)) => ("lease_ms", ms, TTL_MS_MAX),
            Some(When::LeaseId(id)) => ("lease_id", id, u64::MAX),
            None => return self.add(field.to_string(), "says neither after_ms nor at_ms nor lease_ms nor lease_id"),
        };
        if !(1..=most).contains(&given) {
            self.add(format!("{field}.{name}"), format!("is {given}; between 1 and {most}"));
        }
    }

    /// Looks at the header as well; gives how long the caller waits.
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
                self.add("header.timeout_ms", "is needed, or grpc-timeout");
                Err(self.into_error())
            }
            Some(_) if !self.violations.is_empty() => Err(self.into_error()),
            Some(timeout) => Ok(timeout),
        }
    }

    /// The same for what goes on until somebody ends it.
    pub fn finish_without_deadline(mut self, header: &RequestHeader, cluster_id: &str) -> Result<(), ServiceError> {
        check_cluster(header, cluster_id)?;
        self.header(header);
        if self.violations.is_empty() { Ok(()) } else { Err(self.into_error()) }
    }

    fn into_error(mut self) -> ServiceError {
        if self.more > 0
            && let Some(last) = self.violations.last_mut()
        {
            last.description.push_str(&format!(" (and {} more faults)", self.more));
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

    /// A key, which may be neither empty nor too long.
    pub fn key(&mut self, field: &str, key: &[u8]) {
        if key.is_empty() {
            self.add(field, "is empty");
        }
        self.at_most(field, key.len(), KEY_BYTES_MAX);
    }

    /// A value, which may not be too long.
    pub fn value(&mut self, field: &str, value: &[u8]) {
        self.at_most(field, value.len(), VALUE_BYTES_MAX);
    }

    /// A limit in bytes.
    pub fn at_most(&mut self, field: &str, bytes: usize, most: usize) {
        if bytes > most {
            self.add(field, format!("is {bytes} bytes; at most {most}"));
        }
    }

    /// What a read promises.
    pub fn read(&mut self, read: Option<&ReadOptions>) {
        let Some(read) = read else { return };
        let Ok(consistency) = Consistency::try_from(read.consistency) else {
            self.add("read.consistency", format!("{} is not known", read.consistency));
            return;
        };
        if read.max_staleness_ms != 0 && consistency != Consistency::Stale {
            self.add("read.max_staleness_ms", "is only for CONSISTENCY_STALE");
        }
        match (consistency, read.snapshot_timestamp) {
            (Consistency::Snapshot, 0) => self.add("read.snapshot_timestamp", "is needed for CONSISTENCY_SNAPSHOT"),
            (Consistency::Snapshot, _) | (_, 0) => {}
            (_, _) => self.add("read.snapshot_timestamp", "is only for CONSISTENCY_SNAPSHOT"),
        }
    }

    /// A condition; the path of its field is only written down if there is a fault.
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
            Some(Expected::NoOthersBefore(_)) => self.add(format!("{field}.no_others_before"), "is of a batch only"),
            None => self.add(format!("{field}.expected"), "is needed: value, commit_timestamp or exists"),
        }
    }

    /// A condition on a range, which may begin with the first key and end with the last.
    pub fn range(&mut self, field: &impl Display, start: &[u8], before: &[u8]) {
        if start.len() > KEY_BYTES_MAX {
            self.key(&format!("{field}.key"), start);
        }
        // The first of all keys after a longest one is a byte longer.
        if before.len() > KEY_BYTES_MAX + 1 {
            self.at_most(&format!("{field}.no_others_before"), before.len(), KEY_BYTES_MAX + 1);
        }
        if !before.is_empty() && before <= start {
            self.add(format!("{field}.no_others_before"), "must come after the key");
        }
    }

    /// How many operations, conditions or keys a batch holds.
    pub fn count(&mut self, field: &str, count: usize) {
        if count > BATCH_OPERATIONS_MAX {
            self.add(field, format!("holds {count}; at most {BATCH_OPERATIONS_MAX}"));
        }
    }
}

/// Reads a `grpc-timeout` value: at most eight digits and a unit.
#[must_use]
pub fn grpc_timeout(value: Option<&[u8]>) -> GrpcTimeout {
    let Some(value) = value else { return GrpcTimeout::Absent };
    let parsed = || {
        let (unit, digits) = value.split_last()?;
        if digits.is_empty() || digits.len() > 8 || !digits.iter().all(u8::is_ascii_digit) {
            return None;
        }
        let number: u64 = std::str::from_utf8(digits).ok()?.parse().ok()?;
        match unit {
            b'H' => Some(Duration::from_secs(number * 3600)),
            b'M' => Some(Duration::from_secs(number * 60)),
            b'S' => Some(Duration::from_secs(number)),
            b'm' => Some(Duration::from_millis(number)),
            b'u' => Some(Duration::from_micros(number)),
            b'n' => Some(Duration::from_nanos(number)),
            _ => None,
        }
    };
    parsed().map_or(GrpcTimeout::Malformed, GrpcTimeout::Given)
}

#[cfg(test)]
mod tests;
