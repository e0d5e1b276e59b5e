//! Request bodies of etcd's JSON gateway.

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_etcd::Method;
use kv_etcd::gateway::fuzzing::print_request;
use kv_etcd::gateway::{route, to_protobuf};
use kv_memory::Account;
use kv_proto::pb::etcd::etcdserverpb::{TxnRequest, WatchRequest};
use prost::Message as _;

use crate::support::{Seeds, block_on, fields, text, texts};
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target {
    name: "etcd-json",
    parsers: &[Parser { check: request, seeds }],
    words: r#"{} [] }{ \" \\ \n \u0000 \ud800 -0 1e400 .5 == "x":"#,
};

fn translate(method: Method, json: &[u8], piece_bytes: usize) -> Option<Vec<Bytes>> {
    let pieces: Vec<_> = json.chunks(piece_bytes).map(Bytes::copy_from_slice).map(Ok).collect();
    block_on(to_protobuf(method, stream::iter(pieces).boxed(), &Account::new(0)).try_collect()).ok()
}

/// The fields are a path and a body. Chunking changes nothing, and each message is valid and survives printing.
fn request(input: &[u8]) -> Option<()> {
    let [path, json] = fields(input)?;
    let method = route("POST", text(path)?).ok()?;
    let messages = translate(method, json, usize::MAX);
    assert_eq!(translate(method, json, 1), messages);
    for framed in messages? {
        assert!(method != Method::Txn || TxnRequest::decode(&framed[5..]).is_ok());
        assert!(method != Method::Watch || WatchRequest::decode(&framed[5..]).is_ok());
        let printed = print_request(method, &framed, 3).unwrap();
        assert_eq!(translate(method, printed.as_bytes(), usize::MAX), Some(vec![framed]));
    }
    Some(())
}

fn seeds() -> Seeds {
    texts(&[
        r#"/v3/kv/range¦{"key":"YQ==","rangeEnd":"-_8","limit":1e1,"sort_order":"DESCEND","keys_only":true,"x":[{}]}"#,
        r#"/v3/kv/txn¦{"compare":[{"key":"YQ","target":2,"mod_revision":"0"}],"failure":null,
            "success":[{"request_txn":{"success":[{"request_put":{"value":"\/w==","lease":-1}}]}}]}"#,
        r#"/v3/watch¦{"create_request":{"key":"YQ==","filters":["NOPUT",1]}} {"progress_request":{}}"#,
        r#"/v3beta/lease/keepalive¦{"ID":1}{"ID":"2"}"#,
        r#"/v3/maintenance/alarm¦{"action":"GET","memberID":"18446744073709551615"}"#,
        r#"/v3/auth/authenticate¦{"name":"\u00e9","password":"\"}\\"}"#,
        r#"/v3/election/proclaim¦{"leader":{"name":"YQ==","rev":2},"value":""}"#,
    ])
}
