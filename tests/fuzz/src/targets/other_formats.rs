//! Small formats that belong to no other target: responses of S3 and STS, a mirror's state and rows, exported keys,
//! times, expiry columns, the element counter of gRPC requests, and the files of cgroups.

use std::fs;
use std::path::PathBuf;
use std::time::UNIX_EPOCH;

use argon2::{Algorithm, Argon2, Params, Version};
use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, Nonce, UnboundKey};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kv_keys::export::{self, KeyExport};
use kv_mirror::postgres::fuzzing as postgres;
use kv_mirror::state::State;
use kv_node::catalog::edits::webhook::origin;
use kv_node::config::fuzzing::limit_sources;
use kv_node::listen::fuzzing::count_elements;
use kv_proto::bookmark::MAGIC;
use kv_proto::pb::raft::v1::TenantKey;
use kv_proto::pb::v1::{self as pb, pipeline_call, write_operation};
use kv_proto::{datetime, duration};
use kv_values::version::RedisVersion;
use prost::Message as _;
use prost::encoding::bytes::encode as encode_field;
use serde_json::Value;

use super::grpc::position_seeds;
use super::kvctl::import;
use crate::support::{KEY, Seeds, fields, join, text, texts};
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target {
    name: "other-formats",
    parsers: &[
        Parser { check: s3_error, seeds: s3_error_seeds },
        Parser { check: issued_credentials, seeds: issued_credentials_seeds },
        Parser { check: standby_state, seeds: standby_state_seeds },
        Parser { check: undo_segment, seeds: undo_segment_seeds },
        Parser { check: mirrored_row, seeds: || texts(&[r#"\x41¦{"a b": [1.5e10, "\\u0000 \" ", null]}"#, "k¦1"]) },
        Parser { check: key_export, seeds: key_export_seeds },
        Parser { check: time, seeds: time_seeds },
        Parser { check: setting, seeds: || texts(&["2days 1.5h 3µs", "7.4.1", "https://[::1]:9/hook?key=1"]) },
        Parser { check: expiry_column, seeds: expiry_column_seeds },
        Parser { check: element_counter, seeds: element_counter_seeds },
        Parser { check: cgroup_files, seeds: cgroup_seeds },
    ],
    words: r"replicate:state &#10; &amp; <![CDATA[ ]]> <Error> </Error> \u0000 \040 -infinity +00:00 − max",
};

/// The session token of the request to which S3 responds.
const TOKEN: &str = "FwoGZXIvYXdz";
const PASSPHRASE: &str = "passphrase";
/// Argon2's least costs: memory in KiB, passes and lanes.
const LEAST_COSTS: [u32; 3] = [8, 1, 1];

/// The fields are a status and a body. The message is one short line without the request's token.
fn s3_error(input: &[u8]) -> Option<()> {
    let [status, body] = fields(input)?;
    let message = kv_backup::fuzzing::error_message(text(status)?.parse().ok()?, body, TOKEN)?;
    assert!(!message.contains(TOKEN) && !message.contains(char::is_control), "{message:?}");
    assert!(message.chars().count() < 500);
    message.contains(": ").then_some(())
}

fn s3_error_seeds() -> Seeds {
    texts(&[
        &format!("400¦<?xml version=\"1.0\"?><Error><Code>ExpiredToken</Code><Message>{TOKEN}</Message></Error>"),
        "400¦<ErrorResponse><Error><Code>Throttling</Code></Error></ErrorResponse>",
        &format!(r#"403¦{{"code":"Denied","message":"not {TOKEN}"}}"#),
    ])
}

/// Accepted credentials cannot break the header of a request.
fn issued_credentials(input: &[u8]) -> Option<()> {
    let credentials = kv_backup::fuzzing::issued_credentials(text(input)?)?;
    assert!(credentials.iter().all(|credential| axum::http::HeaderValue::from_str(credential).is_ok()));
    Some(())
}

fn issued_credentials_seeds() -> Seeds {
    texts(&[
        r#"{"AccessKeyId":"a","SecretAccessKey":"s","Token":"t","Expiration":"2030-01-01T00:00:00Z"}"#,
        "<AssumeRoleResponse><AssumeRoleResult><Credentials><AccessKeyId>a</AccessKeyId><SecretAccessKey>s\
         </SecretAccessKey><SessionToken>t</SessionToken><Expiration>2030-01-01T00:00:00.5+01:00</Expiration>\
         </Credentials></AssumeRoleResult></AssumeRoleResponse>",
    ])
}

/// The state, which includes a mirror's checkpoint, survives a round trip.
fn standby_state(input: &[u8]) -> Option<()> {
    let encoded = kv_mirror::fuzzing::reencode_state(input)?;
    assert_eq!(State::from_bytes(&encoded), State::from_bytes(input));
    assert_eq!(kv_mirror::fuzzing::reencode_state(&encoded), Some(encoded));
    Some(())
}

fn standby_state_seeds() -> Seeds {
    let mut checkpoint = b"\x08\x05".to_vec();
    encode_field(2, &position_seeds()[0], &mut checkpoint);
    // The source, the compared key, and an undo log of one segment.
    let mut state = [MAGIC, b"\x08\x02\x22\x01k\x42\x06\x08\x01\x10\x09\x18\x01"].concat();
    encode_field(3, &checkpoint, &mut state);
    vec![state]
}

/// A segment restores the same keys however it is divided into rows, and never a key of the replication state.
fn undo_segment(input: &[u8]) -> Option<()> {
    let decode = |row_bytes| {
        kv_mirror::fuzzing::undo_writes(input.chunks(row_bytes).map(|row| [MAGIC, row].concat().into()).collect())
    };
    let writes = decode(usize::MAX);
    assert_eq!(decode(input.len() / 3 + 1), writes);
    assert!(writes?.iter().all(|(key, _)| !kv_backup::bookmark::is_reserved(key)));
    Some(())
}

fn undo_segment_seeds() -> Seeds {
    let entry =
        pb::KeyValue { key: "k".into(), value: "v".into(), expires_ms: 1, ttl_ms: Some(1), ..Default::default() };
    let change = |deleted| pb::KeyChange { entry: Some(entry.clone()), deleted, ..Default::default() };
    vec![[false, true].map(|deleted| change(deleted).encode_length_delimited_to_vec()).concat()]
}

/// The fields are a key and a value. An import from a mirror's table yields the same key, and JSON of the same meaning.
fn mirrored_row(input: &[u8]) -> Option<()> {
    let [key, value] = fields(input)?;
    postgres::decode_key(key);
    let stored = postgres::key_text(key)?;
    assert!(!stored.contains('\0') && postgres::decode_key(stored.as_bytes()) == key);
    let compact = postgres::reimported_json(text(value)?)?;
    assert_eq!(serde_json::from_slice::<Value>(&compact).unwrap(), serde_json::from_slice::<Value>(value).unwrap());
    Some(())
}

fn exported_keys() -> KeyExport {
    KeyExport { tenant: None, keys: vec![TenantKey { tenant_id: 1, key_id: 2, key: KEY.to_vec().into() }] }
}

/// The fields are the text before an export's Base64, and the bytes in it. Only the exported keys are accepted.
fn key_export(input: &[u8]) -> Option<()> {
    let [label, bytes] = fields(input)?;
    // Format 1 and most valid costs are slow by design. The lanes divide the work, and do not add to it.
    let label = text(label).filter(|label| label.find('.') == Some(label.len().saturating_sub(1)))?;
    let cost = |index: usize| bytes.as_chunks::<4>().0.get(index).map_or(0, |number| u32::from_be_bytes(*number));
    if (65..=256 << 10).contains(&cost(0)) && cost(1) <= 16 {
        return None;
    }
    let export = export::read(&format!("{label}{}", URL_SAFE_NO_PAD.encode(bytes)), PASSPHRASE).ok()?;
    assert!(export == exported_keys());
    Some(())
}

/// The product writes no export that is cheap to read.
fn key_export_seeds() -> Seeds {
    let (salt, mut key, [memory, passes, lanes]) = ([1; 16], [0; 32], LEAST_COSTS);
    let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, Params::new(memory, passes, lanes, None).unwrap());
    argon2.hash_password_into(PASSPHRASE.as_bytes(), &salt, &mut key).unwrap();
    let mut encrypted = exported_keys().encode_to_vec();
    let cipher = LessSafeKey::new(UnboundKey::new(&AES_256_GCM_SIV, &key).unwrap());
    cipher.seal_in_place_append_tag(Nonce::assume_unique_for_key([0; 12]), Aad::empty(), &mut encrypted).unwrap();
    let bytes = [LEAST_COSTS.map(u32::to_be_bytes).as_flattened(), &salt, &encrypted].concat();
    vec![join(&[format!("{}2.", export::PREFIX).as_bytes(), &bytes])]
}

/// A time from 1970 to 9999 survives a round trip, and exported times include RFC 3339.
fn time(input: &[u8]) -> Option<()> {
    let text = text(input)?;
    let parsers =
        [datetime::parse_utc, datetime::parse_assuming_utc, datetime::parse_rfc3339, datetime::parse_exported];
    let times = parsers.map(|parse| parse(text));
    let [.., rfc3339, exported] = times;
    assert!(rfc3339.is_none() || rfc3339 == exported);
    let printable = UNIX_EPOCH..=datetime::parse_utc("9999-12-31T23:59:59Z").unwrap();
    for time in times.into_iter().flatten().filter(|time| printable.contains(time)) {
        assert_eq!(parsers.map(|parse| parse(&datetime::format_exact(time))), [Some(time); 4]);
    }
    (kvctl::fuzzing::is_restore_time(text) || times != [None; 4]).then_some(())
}

fn time_seeds() -> Seeds {
    texts(&[
        "2016-12-31T23:59:60.25Z",
        "2020-02-29 01:02:03-01:30",
        "2030-1-2 3:04:05 UTC",
        "1969-12-31 00:00:00+01",
        "10m ago",
    ])
}

/// A duration, a Redis version and the origin of a webhook read back as they are printed.
fn setting(input: &[u8]) -> Option<()> {
    let text = text(input)?;
    let accepted = [
        duration::parse(text).ok().map(|length| assert_eq!(duration::parse(&duration::format(length)), Ok(length))),
        text.parse::<RedisVersion>().ok().map(|version| assert_eq!(version.to_string().parse(), Ok(version))),
        origin(text).map(|printed| assert!(!printed.contains(['@', '?']) && origin(&printed) == Some(printed))),
    ];
    accepted.into_iter().flatten().next()
}

/// The fields are a value of `--expiry-format` and a file of JSON lines.
fn expiry_column(input: &[u8]) -> Option<()> {
    const FORMATS: [&str; 7] =
        ["duration", "seconds", "milliseconds", "time", "utc-time", "unix-seconds", "unix-milliseconds"];
    let [format, file] = fields(input)?;
    let format = text(format).filter(|format| FORMATS.contains(format))?;
    import(&format!("--format=jsonl --key-column=k --expiry-column=e --expiry-format={format}"), file)
}

fn expiry_column_seeds() -> Seeds {
    texts(&[
        r#"duration¦{"k":1,"e":"1 day 01:00:00"}"#,
        r#"seconds¦{"k":1,"e":"1,000,000"}"#,
        r#"milliseconds¦{"k":1,"e":60000.0}"#,
        r#"time¦{"k":1,"e":"infinity"}"#,
        r#"utc-time¦{"k":1,"e":"2100-01-01 00:00:00"}"#,
        r#"unix-seconds¦{"k":1,"e":4102444800.25}"#,
        r#"unix-milliseconds¦{"k":1,"e":"4.102444800000E+12"}"#,
    ])
}

/// The input begins a large request. Chunking changes nothing, and a request that prost encodes is never refused.
fn element_counter(input: &[u8]) -> Option<()> {
    let is_accepted = |request: &[u8], piece_bytes| count_elements("/kv.v1.KvService/Pipeline", request, piece_bytes);
    assert_eq!(is_accepted(input, usize::MAX), is_accepted(input, 1 + input.len() % 7));
    assert!(is_accepted(&pb::PipelineRequest::decode(input).ok()?.encode_to_vec(), usize::MAX));
    Some(())
}

fn element_counter_seeds() -> Seeds {
    let put = write_operation::Operation::Put(pb::PutOperation { key: "k".into(), ..Default::default() });
    let operations = vec![pb::WriteOperation { operation: Some(put) }; 2];
    let batch = pipeline_call::Request::BatchWrite(pb::BatchWriteRequest { operations, ..Default::default() });
    vec![
        pb::PipelineRequest {
            calls: vec![pb::PipelineCall { id: 300, request: Some(batch) }; 2],
            ..Default::default()
        }
        .encode_to_vec(),
    ]
}

/// The fields are `mountinfo`, the process's `cgroup` file, and the content of the files with limits. All limits come
/// from below the root directory.
fn cgroup_files(input: &[u8]) -> Option<()> {
    let [mounts, memberships, limit] = fields(input)?;
    // The kernel prints canonical mount points. Any other would let the input name a file outside the directory.
    if memchr::memmem::find(mounts, b"..").is_some() {
        return None;
    }
    let root = tempfile::tempdir().unwrap();
    ["proc/self", "c/a"].iter().for_each(|directory| fs::create_dir_all(root.path().join(directory)).unwrap());
    let limits = ["proc/meminfo", "c/memory.max", "c/cpu.max", "c/a/memory.stat", "c/a/cpu.cfs_quota_us"];
    let files = [("proc/self/mountinfo", mounts), ("proc/self/cgroup", memberships)];
    for (name, content) in files.into_iter().chain(limits.map(|name| (name, limit))) {
        fs::write(root.path().join(name), content).unwrap();
    }
    let sources = limit_sources(root.path());
    let is_inside = |source: &PathBuf| source.starts_with(&root) && source.iter().all(|part| part != "..");
    assert!(sources.iter().all(is_inside), "{sources:?}");
    (!sources.is_empty()).then_some(())
}

fn cgroup_seeds() -> Seeds {
    texts(&[
        "1 0 0:1 / /c rw shared:4 - cgroup2 cgroup2 rw\n¦0::/a/b\n¦150000 100000\n",
        "1 0 0:1 /p\\040q /c rw - cgroup cgroup rw,cpu,memory\n¦4:cpu,memory:/p q/a\n¦hierarchical_memory_limit 9\n",
        "¦¦MemTotal:  16000 kB\n",
    ])
}
