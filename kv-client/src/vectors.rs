//! Generates the test vectors in `spec/vectors` from this client's pure functions. The other clients must match them.
//!
//! Not here: the file formats (spec/README.md).

mod text_formats;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_proto::errors::{Outcome, REASONS, Retry, ServiceError};
use kv_proto::glob::Glob;
use kv_proto::ids::{KeyspaceId, ShardId};
use kv_proto::key_range::KeyRange;
use kv_proto::keys::{self, Layout};
use kv_proto::limits::SESSION_WINDOW_MAX;
use kv_proto::pb::v1 as pb;
use kv_proto::positions::Positions;
use kv_proto::reserved_keys::Row;
use kv_proto::slot::Slot;
use kv_proto::timestamp::Timestamp;
use prost::Message as _;
use serde_json::{Value, json};
use tokio::time::Instant;
use tonic::Code;

use crate::budget::Budget;
use crate::connection::circuit::{Admission, Circuit};
use crate::connection::timeouts::{next_setup_timeout, next_timeout, silence_check_delay, size_allowance};
use crate::connection::{CallFailure, ConnectionError};
use crate::consumer::redelivery::redelivery_delay;
use crate::data::Entry;
use crate::lock::read_claims;
use crate::retry::{Attempt, Decision, decide};
use crate::session::WriteSequencer;

/// One case on a line, so that a change shows as what it is.
fn keep(name: &str, cases: impl IntoIterator<Item = Value>) {
    let lines: Vec<String> = cases.into_iter().map(|case| format!("  {case}")).collect();
    let text = format!("[\n{}\n]\n", lines.join(",\n"));
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("spec/vectors/{name}.json"));
    if std::env::var_os("WRITE_DOCS").is_some() {
        std::fs::write(&path, &text).unwrap();
    }
    let is_kept = std::fs::read_to_string(&path).is_ok_and(|kept| kept == text);
    assert!(is_kept, "{name}.json says otherwise: WRITE_DOCS=1 writes it, and all clients have to follow");
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn word(variant: impl std::fmt::Debug) -> String {
    format!("{variant:?}").to_lowercase()
}

/// The released variant cannot be renamed, because programs may import it.
fn retry_word(retry: Retry) -> String {
    if retry == Retry::NEW_SEQUENCE { "new_sequence".to_owned() } else { word(retry) }
}

/// `google.rpc.ErrorInfo`, with its metadata in the same order each time.
#[derive(Clone, PartialEq, prost::Message)]
struct ErrorInfo {
    #[prost(string, tag = "1")]
    reason: String,
    #[prost(string, tag = "2")]
    domain: String,
    #[prost(btree_map = "string, string", tag = "3")]
    metadata: BTreeMap<String, String>,
}

fn failure(error: &ServiceError, change: impl Fn(&mut ErrorInfo)) -> pb::Failure {
    let mut failure = error.to_failure();
    if let Some(detail) = failure.details.first_mut() {
        let mut info = ErrorInfo::decode(detail.value.as_slice()).unwrap();
        change(&mut info);
        detail.value = info.encode_to_vec();
    }
    failure
}

/// The response of a release before feature level 24 to a batch with an add.
fn unknown_add() -> pb::Failure {
    ServiceError::invalid("operations[1]", "is neither put nor delete nor expire").to_failure()
}

#[test]
fn an_older_node_that_rejects_an_add_asks_for_an_upgrade() {
    let error = ServiceError::from_failure(unknown_add());
    assert!(matches!(&error, ServiceError::Refused { why, .. } if why.contains("kvctl upgrade finish")), "{error}");
}

fn failures() -> Vec<pb::Failure> {
    use ServiceError as E;
    let shard = ShardId(7);
    let retry_after = Duration::from_millis(50);
    let text = || "some".to_owned();
    let route = |leader_node_id| pb::ShardRoute { shard_id: 7, epoch: 2, leader_node_id, ..Default::default() };
    let hint = |shard, current| Box::new(pb::RouteHint { shard, current });
    let errors = [
        E::invalid("key", "is empty"),
        E::DeadlineMissing,
        E::DeadlineExceeded { stage: "queue".to_owned(), outcome: Outcome::NotApplied },
        E::DeadlineExceeded { stage: "propose".to_owned(), outcome: Outcome::Unknown },
        E::KeyspaceNotFound { name: text() },
        E::ShardNotFound { shard },
        E::NotFound { what: text(), name: text() },
        E::AlreadyExists { what: text(), name: text() },
        E::ClusterMismatch { ours: text(), theirs: text() },
        E::CursorMismatch,
        E::CrossShard { first: shard, second: ShardId(8) },
        E::NotLeader { hint: hint(Some(route(2)), vec![]) },
        E::NotLeader { hint: hint(Some(route(0)), vec![]) },
        E::NotLeader { hint: hint(None, vec![]) },
        E::StaleRoute { hint: hint(None, vec![route(2)]) },
        E::StaleRoute { hint: hint(None, vec![]) },
        E::NoLeader { shard, retry_after },
        E::OutcomeUnknown { shard, retry_after },
        E::SessionStale { sequence: 3 },
        E::Locked { shard, retry_after },
        E::Yielded { began: (1 << 56) + 1 },
        E::ClockAhead { shard, retry_after },
        E::Overloaded { queue: text(), retry_after },
        E::ReadOnly { why: text(), retry_after: Duration::from_millis(1500) },
        E::SnapshotUnavailable { asked: 1, why: text() },
        E::PositionCollected { since: 1 },
        E::Conflict { what: text(), planned: 1, found: 2 },
        E::Refused { why: text(), force: String::new() },
        E::KeyspaceClosed { name: text(), why: text() },
        E::NotReady { why: text(), retry_after },
        E::Unauthenticated { why: text() },
        E::PermissionDenied { who: text(), what: text() },
        E::Internal { why: text(), outcome: Outcome::NotApplied },
        E::Internal { why: text(), outcome: Outcome::Unknown },
        E::Foreign { code: Code::Unavailable, message: "no healthy upstream".to_owned() },
        E::Foreign { code: Code::ResourceExhausted, message: "too large".to_owned() },
    ];
    for reason in REASONS {
        assert!(errors.iter().any(|error| error.reason() == reason), "no vector has the reason {reason}");
    }
    let strange = [
        failure(&E::NoLeader { shard, retry_after }, |info| info.reason = "OF_A_LATER_BUILD".to_owned()),
        failure(&E::DeadlineMissing, |info| info.domain = "proxy.example".to_owned()),
        unknown_add(),
    ];
    errors.iter().map(|error| failure(error, |_| ())).chain(strange).collect()
}

#[test]
fn errors() {
    let case = |failure: pb::Failure| {
        let error = ServiceError::from_failure(failure.clone());
        json!({
            "failure": hex(&failure.encode_to_vec()),
            "reason": error.reason(),
            "outcome": error.outcome().to_string(),
            "retry": retry_word(error.retry()),
            "retry_after_ms": error.retry_after().map(|wait| wait.as_millis()),
        })
    };
    keep("errors", failures().into_iter().map(case));
}

#[test]
fn retry() {
    let address = || Arc::<str>::from("n1:1");
    let why = String::new;
    let silences = [
        ("circuit_open", ConnectionError::CircuitOpen { address: address(), retry_after: Duration::from_millis(500) }),
        ("unreachable", ConnectionError::Unreachable { address: address(), why: why() }),
        ("lost", ConnectionError::Lost { address: address(), why: why(), sent: true }),
        ("timed_out", ConnectionError::TimedOut { address: address(), sent: true }),
        ("closed", ConnectionError::Closed),
    ];
    let silences = silences.map(|(name, error)| (("silence", name.to_owned()), CallFailure::from(error)));
    let received = |received: pb::Failure| {
        (("failure", hex(&received.encode_to_vec())), ServiceError::from_failure(received).into())
    };
    let mut cases = Vec::new();
    for ((field, what), error) in silences.into_iter().chain(failures().into_iter().map(received)) {
        let usual = [1, 2, 3, 4, 5, 100].map(|number| (number, 5000, true));
        for (number, remaining, budget) in usual.into_iter().chain([(3, 5000, false), (1, 50, true), (1, 51, true)]) {
            let attempt = Attempt { number, repeatable: true, remaining: Duration::from_millis(remaining), budget };
            let decision = decide(&error, attempt);
            let decided = match decision {
                Decision::Fail => json!({"decision": "fail"}),
                Decision::TooLate => json!({"decision": "too_late"}),
                Decision::Retry { step, least, window } => {
                    json!({"decision": word(step), "least_ms": least.as_millis(), "window_ms": window.as_millis()})
                }
            };
            let mut case = json!({field: what, "attempt": number, "remaining_ms": remaining, "budget": budget});
            case.as_object_mut().unwrap().extend(decided.as_object().unwrap().clone());
            cases.push(case);
            if number == 1 && decision == Decision::Fail {
                break;
            }
        }
    }
    keep("retry", cases);
}

#[test]
fn keys() {
    let tags = ["{user1}:name", "{user1}:mail", "a{b}{c}", "a{}{b}", "a{{b}}c", "{", "}{", "{a", "a}{b}", "lock:{é}:1"];
    let texts = ["", "a", "b", "123456789", "schlüssel", "鍵", "🔑"].into_iter().chain(tags).map(str::as_bytes);
    let keys = texts.chain([&[0][..], &[0xff, 0xfe, 0x80], &[b'{', 0xff, b'}', 0]]);
    let case = |(key, id): (&[u8], u32)| {
        let encoded = |layout| hex(&keys::encode(KeyspaceId(id), layout, key));
        let slot = Slot::of(key).get();
        let hashed = encoded(Layout::Hash);
        let ranged = encoded(Layout::Range);
        json!({"key": hex(key), "keyspace_id": id, "slot": slot, "hashed": hashed, "ranged": ranged})
    };
    keep("keys", keys.zip([2, 258, 0x8000_0001].into_iter().cycle()).map(case));
}

#[test]
fn sessions() {
    let full = format!("begin a, pass {}, begin b, look a, look b", SESSION_WINDOW_MAX - 2);
    let scripts = [
        "begin a, look a, finish a, begin b, look b",
        "begin a, begin b, begin c, finish b, look c, finish a, look c, finish c, begin d, look d",
        "pass 5000, begin a, look a",
        &format!("{full}, begin c, look c, look b, finish a, look b, finish b, finish c, begin d, look d"),
    ];
    let case = |script: &str| {
        let sequencer = WriteSequencer::new();
        let mut writes = BTreeMap::new();
        let mut clients = Vec::new();
        let step = |step| {
            let (verb, name) = str::split_once(step, ' ').unwrap();
            match verb {
                "begin" => drop(writes.insert(name, sequencer.begin())),
                "finish" => drop(writes.remove(name)),
                "pass" => {
                    let count: usize = name.parse().unwrap();
                    (0..count).for_each(|_| drop(sequencer.begin()));
                    return json!({verb: count});
                }
                _ => {
                    let pb::Session { client_id, sequence, lowest_unfinished } = writes.get(name).unwrap().session();
                    if !clients.contains(&client_id) {
                        clients.push(client_id.clone());
                    }
                    let client = clients.iter().position(|known| *known == client_id);
                    let sequence = sequence.to_string();
                    let lowest = lowest_unfinished.to_string();
                    return json!({verb: name, "client": client, "sequence": sequence, "lowest_unfinished": lowest});
                }
            }
            json!({verb: name})
        };
        json!({"steps": script.split(", ").map(step).collect::<Vec<_>>()})
    };
    keep("sessions", scripts.map(case));
}

#[test]
fn circuit() {
    let doubling = [10, 20, 40, 80, 160, 320, 500, 500].into_iter().scan(0, |now, wait| {
        let failed = std::mem::replace(now, *now + wait + 1);
        Some([(failed, "fail"), (*now - 2, "ask"), (*now, "ask")])
    });
    let probed = [(0, "ask"), (0, "fail"), (1, "ask"), (11, "ask"), (900, "ask"), (901, "succeed"), (901, "ask")];
    let reopened = [(0, "fail"), (11, "ask"), (11, "fail"), (32, "ask"), (32, "succeed"), (40, "fail"), (51, "ask")];
    let case = |steps: Vec<(u64, &str)>| {
        let mut circuit = Circuit::new();
        let start = Instant::now();
        let step = |(at_ms, what)| {
            let now = start + Duration::from_millis(at_ms);
            match what {
                "fail" => circuit.failed(now, 0.0),
                "succeed" => circuit.succeeded(),
                _ => {
                    let admission = match circuit.admit(now) {
                        Admission::Go => "go",
                        Admission::Probe => "probe",
                        Admission::Refused { .. } => "refused",
                    };
                    return json!({"at_ms": at_ms, "do": what, "admission": admission});
                }
            }
            json!({"at_ms": at_ms, "do": what})
        };
        json!({"steps": steps.into_iter().map(step).collect::<Vec<_>>()})
    };
    keep("circuit", [probed.to_vec(), reopened.to_vec(), doubling.flatten().collect()].map(case));
}

#[test]
fn budget() {
    let case = |turns: &[(usize, usize)]| {
        let budget = Budget::new();
        let turn = |(earn, spend): &(usize, usize)| {
            (0..*earn).for_each(|_| budget.earn());
            [json!({"earn": earn}), json!({"spend": spend, "granted": (0..*spend).filter(|_| budget.spend()).count()})]
        };
        json!({"steps": turns.iter().flat_map(turn).collect::<Vec<_>>()})
    };
    keep("budget", [case(&[(0, 5000), (4, 1), (1, 2), (12, 3)]), case(&[(100, 1), (100, 5000)])]);
}

#[test]
fn locks() {
    let queues: [&[(&str, u64)]; 9] = [
        &[],
        &[("exclusive b", 10), ("exclusive a", 9)],
        &[("exclusive b", (1 << 56) + 1), ("exclusive a", 1 << 56)],
        &[("shared a", 1), ("shared b", 2), ("exclusive c", 3), ("shared d", 4)],
        &[("exclusive worker 7", 1), ("shared b", 2)],
        &[("among:2 a", 1), ("among:2 b", 2), ("among:2 c", 3)],
        &[("among:2 a", 1), ("exclusive b", 2), ("among:3 c", 3)],
        &[("shared", 1), ("among:2 b", 2), ("among:2 c", 3), ("shared d", 4)],
        &[("among:some new", 1), ("shared b", 2)],
    ];
    let case = |queue: &[(&str, u64)]| {
        let entry = |(value, token): &(&str, u64)| {
            let key = token.to_string().into();
            let value = Bytes::copy_from_slice(value.as_bytes());
            Entry { key, value, version: Timestamp(*token) }
        };
        let claims = read_claims(&queue.iter().map(entry).collect::<Vec<_>>());
        let holders: Vec<_> =
            claims.iter().filter(|claim| claim.holds).map(|claim| claim.token.0.to_string()).collect();
        let claim = |(value, token): &(&str, u64)| json!({"value": value, "token": token.to_string()});
        json!({"claims": queue.iter().map(claim).collect::<Vec<_>>(), "holders": holders})
    };
    keep("locks", queues.map(case));
}

#[test]
fn consumers() {
    let commits: [&[&str]; 9] = [
        &["order/1", "lease:00000000000000a7", "lock:{a}", "lock:{a}:00000000000000a7", "my-consumer:{a}:part:0"],
        &["consumer:{42}"],
        &["consumer:{42}", "consumer:{42}:email", "consumer:{42}:order:00000000000000a7"],
        &["consumer:{42}", "consumer:{a}", "consumer:{a}:part:0", "consumer:{a}:part:12"],
        &["consumer:{é:\n}:part:0", "consumer:{é:\n}"],
        &["consumer:{a}:members", "consumer:{a}:members:00000000000000a7", "consumer:{a}:members:ann"],
        &["consumer:{a}:reader:3", "consumer:{a}:reader:3:00000000000000A7", "consumer:{a}:reader:ann"],
        &["consumer:{a}:part:", "consumer:{a}:part:1\n", "consumer:{a}:part:1:00000000000000a7"],
        &["consumer:{", "consumer:{}:part:0", "consumer:{{a}:part:0", "consumer:{a}b}:part:0"],
    ];
    let case = |keys: &[&str]| {
        let is_delivered = |key: &&str| {
            let row = Row::named(key.as_bytes()).among(|wanted| keys.iter().any(|key| key.as_bytes() == wanted));
            row.class(false).handling().is_delivered
        };
        let delivered: Vec<&str> = keys.iter().copied().filter(is_delivered).collect();
        json!({"commit": keys, "delivered": delivered})
    };
    keep("consumers", commits.map(case));
}

#[test]
fn timeouts() {
    let attempts = [
        (2000, 0),
        (2000, 999),
        (2000, 1000),
        (2000, 2000),
        (2000, 9000),
        (1000, 1000),
        (6000, 6000),
        (16_000, 16_000),
        (60_000, 60_000),
    ];
    let case = |(timeout_ms, elapsed_ms): (u64, u64)| {
        let (timeout, elapsed) = (Duration::from_millis(timeout_ms), Duration::from_millis(elapsed_ms));
        let (next, setup) = (next_timeout(timeout, elapsed), next_setup_timeout(timeout, elapsed));
        json!({"timeout_ms": timeout_ms, "elapsed_ms": elapsed_ms, "next_ms": next.as_millis(), "next_setup_ms": setup.as_millis()})
    };
    keep("timeouts", attempts.map(case));
    let case = |bytes: usize| json!({"bytes": bytes, "allowance_ms": size_allowance(bytes).as_millis()});
    keep("sizes", [0, (256 << 10) - 1, 256 << 10, 1_000_000, 2 << 20, 8 << 20].map(case));
    let case = |ms| json!({"silence_ms": ms, "delay_ms": silence_check_delay(Duration::from_millis(ms)).as_millis()});
    keep("silence", [0_u64, 300, 690, 700, 1000, 1050, 1200, 2000, 60_000].map(case));
}

#[test]
fn positions() {
    type Story = &'static [(&'static [u8], &'static [u8], u64)];
    let stories: [Story; 6] = [
        &[(b"a", b"m", 1), (b"m", b"z", 2), (b"a", b"m", (1 << 56) + 1)],
        &[(b"m", b"", 2), (b"a", b"m", 1)],
        &[(b"a", b"z", 1), (b"f", b"m", 2)],
        &[(b"a", b"m", 1), (b"m", b"z", 2), (b"a", b"z", 3)],
        &[(b"", b"", 1), (b"m", b"", 2), (b"", b"f", 3)],
        &[(b"a", b"\x80", 1), (b"\x80", b"\xff", 2), (b"m", b"\xf0", 3)],
    ];
    let case = |story: Story| {
        let mut positions = Positions::default();
        let reach = |(start, end, place): &(&[u8], &[u8], u64)| {
            let range = KeyRange::new(Bytes::copy_from_slice(start), Bytes::copy_from_slice(end)).unwrap();
            positions.reach(&range, Timestamp(*place));
            json!({"start": hex(start), "end": hex(end), "place": place.to_string()})
        };
        let reached: Vec<Value> = story.iter().map(reach).collect();
        json!({"reached": reached, "stored": hex(&pb::WatchStarted { positions: positions.to_pb(), after_timestamp: 0 }.encode_to_vec())})
    };
    keep("positions", stories.map(case));
}

#[test]
fn patterns() {
    let words = |text: &'static [u8]| text.split(|byte| *byte == b' ');
    let patterns = words(
        b"* ? ?? a a* *a a**b *a*b* *ab a?b [ab] [^a] [a-c] [c-a] [a\\-c] [a-] [-a] [a-c-e] [\\^a] [^^] [\\]] [] [^] []a] \
          a[bc [a\\ a\\*b a\\ \\a . [\x7f-\xff] [^\xff] \xc3? *\xff",
    );
    let keys: Vec<_> =
        words(b"a b c d - ^ ] \\ . \n \xff \xc3\xa9 a\\ a\xff ab ba aab abab a*b a/b a\nb xaxbx a[bc").collect();
    let case = |pattern: &[u8]| {
        let glob = Glob::new(pattern);
        let listed = |expected: bool| -> Vec<String> {
            keys.iter().filter(|key| glob.matches(key) == expected).map(|key| hex(key)).collect()
        };
        json!({"pattern": hex(pattern), "matching": listed(true), "others": listed(false)})
    };
    keep("patterns", patterns.map(case));
}

#[test]
fn redelivery() {
    let case = |attempt| json!({"attempt": attempt, "delay_ms": redelivery_delay(attempt).as_millis()});
    keep("redelivery", [1, 2, 3, 7, 8, 9, 33, 65, 1000].map(case));
}
