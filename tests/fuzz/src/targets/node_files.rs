//! A node's other files: headers of encrypted tables, key files, encrypted values, the catalog and the audit log.

use std::fs;

use aws_lc_rs::digest::{SHA256, digest};
use kv_env::Environment;
use kv_keys::key::EncryptionKey;
use kv_node::catalog::CatalogView;
use kv_node::security::audit::chain::{ChainVerifier, Event, Line};
use kv_node::security::keys::store::KeyStore;
use kv_node::security::tenants::cipher::TenantCipher;
use kv_proto::ids::KeyspaceId;
use kv_proto::pb::admin::v1 as admin;
use kv_proto::pb::raft::v1::TenantKey;
use prost::Message as _;

use super::credentials::secrets;
use crate::support::{KEY, Seeds, fields, join, storage_keys, temporary_file, text};
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target {
    name: "node-files",
    parsers: &[
        Parser { check: encrypted_table, seeds: encrypted_table_seeds },
        Parser { check: key_file, seeds: key_file_seeds },
        Parser { check: encrypted_value, seeds: || vec![cipher().encrypt(b"key", PLAINTEXT).unwrap().into()] },
        Parser { check: catalog, seeds: catalog_seeds },
        Parser { check: audit_log, seeds: audit_log_seeds },
    ],
    words: "lost again keys",
};

const PLAINTEXT: &[u8] = b"more than one block of AES";
/// The length of an encryption header before its checksum, and with its padding.
const HEADER_FIELD_BYTES: usize = 88;
const HEADER_BYTES: usize = 4096;
const HASH_FIELD: &str = ",\"hash\":\"";

/// The fields are a header without its checksum, and ciphertext, without which the header is left truncated. A part
/// of the file decrypts to the same bytes as the whole.
fn encrypted_table(input: &[u8]) -> Option<()> {
    let [header, ciphertext] = fields(input)?;
    let mut file = [header, &crc32c::crc32c(header).to_be_bytes()].concat();
    if !ciphertext.is_empty() {
        file.extend_from_slice([0; HEADER_BYTES].get(file.len()..)?);
        file.extend_from_slice(ciphertext);
    }
    let (_directory, path) = temporary_file("1.sst", &file);
    let environment = Environment::disk(&storage_keys(true));
    let reader = environment.open(&path).ok()?;
    let whole = reader.read_at(0, file.len()).unwrap();
    let offset = whole.len() / 3;
    assert_eq!(reader.read_at(offset as u64, file.len()).unwrap(), whole[offset..]);
    (whole == PLAINTEXT).then_some(())
}

fn encrypted_table_seeds() -> Seeds {
    let (_directory, path) = temporary_file("1.sst", b"");
    let environment = Environment::disk(&storage_keys(true));
    let mut writer = environment.create(&path).unwrap();
    writer.append(PLAINTEXT).unwrap();
    writer.close().unwrap();
    let file = fs::read(path).unwrap();
    vec![join(&[&file[..HEADER_FIELD_BYTES], &file[HEADER_BYTES..]])]
}

fn tenant_key() -> TenantKey {
    TenantKey { tenant_id: 1, key_id: 2, key: KEY.to_vec().into() }
}

/// A file of tenant or storage keys yields only the key that was stored.
fn key_file(input: &[u8]) -> Option<()> {
    let (_directory, path) = temporary_file("keys", input);
    let store = KeyStore::open(path, &secrets()).ok()?;
    assert!(store.owners().into_iter().all(|owner| store.of_owner(owner) == [tenant_key()]));
    Some(())
}

fn key_file_seeds() -> Seeds {
    let (_directory, path) = temporary_file("keys", b"");
    KeyStore::open(path.as_path(), &secrets()).unwrap().keep(&[tenant_key()], &secrets()).unwrap();
    vec![fs::read(path).unwrap()]
}

fn cipher() -> TenantCipher {
    TenantCipher::new(2, vec![EncryptionKey::new(1, &KEY).unwrap()])
}

fn encrypted_value(input: &[u8]) -> Option<()> {
    cipher().decrypt(b"key", input).map(|value| assert_eq!(value, PLAINTEXT))
}

fn catalog(input: &[u8]) -> Option<()> {
    CatalogView::new(admin::Catalog::decode(input).ok()?).ok().map(drop)
}

fn catalog_seeds() -> Seeds {
    let range = kv_proto::keys::keyspace_range(KeyspaceId(2));
    let replica = admin::Replica { replica_id: 1, node_id: 1, role: admin::ReplicaRole::Voter.into() };
    let kind = admin::KeyspaceKind::Range.into();
    let catalog = admin::Catalog {
        format: kv_node::catalog::records::FORMAT,
        nodes: vec![admin::Node { node_id: 1, ..Default::default() }],
        keyspaces: vec![admin::Keyspace { keyspace_id: 2, name: "k".into(), kind, ..Default::default() }],
        shards: vec![admin::Shard {
            shard_id: 2,
            keyspace_id: 2,
            start: range.start().clone(),
            end: range.end().clone(),
            replicas: vec![replica],
            ..Default::default()
        }],
        ..Default::default()
    };
    vec![catalog.encode_to_vec()]
}

/// The target adds the hash to each line. A line survives a round trip.
fn audit_log(input: &[u8]) -> Option<()> {
    let mut verifier = ChainVerifier::default();
    for body in text(input)?.lines() {
        let line =
            verifier.line(&format!("{body}{HASH_FIELD}{}\"}}", hex::encode(digest(&SHA256, body.as_bytes()))))?;
        assert_eq!(Line::read(&line.text().0).unwrap().0, line);
    }
    verifier.wrong.is_none().then_some(())
}

fn audit_log_seeds() -> Seeds {
    let line = |number, before| Line { number, node: 1, lost: 0, event: Event::of_node(1, "start"), before }.text();
    let (first, hash) = line(1, String::new());
    let (second, _) = line(2, hash);
    vec![[&first, &second].map(|line| line.split_once(HASH_FIELD).unwrap().0).join("\n").into()]
}
