//! Backup files: parts and archive segments, plain and encrypted, manifests and plans, and the names in an archive.

use bytes::{BufMut as _, Bytes};
use kv_backup::fuzzing::{is_plan, read_footer, read_manifest, read_part, reprint_archive_path, write_part};
use kv_backup::manifest::{KeyspaceBackup, PartListing};
use kv_backup::part::{Entry, Footer};
use prost::Message as _;
use serde_json::json;

use crate::support::{KEY, SEPARATOR, Seeds, split, text, texts};
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target {
    name: "backup",
    parsers: &[
        Parser { check: part, seeds: part_seeds },
        Parser { check: frames, seeds: || part_seeds().iter().map(|file| without_framing(file)).collect() },
        Parser { check: document, seeds: document_seeds },
        Parser { check: archive_path, seeds: archive_path_seeds },
    ],
    words: "null base users sealed_for backup_key_id is_incremental position since",
};

const HEADER_BYTES: usize = 12;
const FOOTER_KIND: u8 = 2;

/// Both readers find the same footer, and the entries survive a round trip.
fn part(input: &[u8]) -> Option<()> {
    let file = Bytes::copy_from_slice(input);
    let footer = read_footer(&file);
    let part = read_part(&file, &KEY)?;
    assert_eq!(footer.as_ref(), Some(&part.end));
    let entries: Vec<_> = part.entries().collect::<Result<_, _>>().ok()?;
    assert!(read_part(&write_part(&entries, None), &KEY).unwrap().entries().map(Result::unwrap).eq(entries));
    Some(())
}

fn part_seeds() -> Seeds {
    let entries = [
        Entry { key: "a".into(), value: "value".repeat(9).into(), version: 1, ..Entry::default() },
        Entry { key: "b".into(), expires_ms: 2, lease_id: 3, deleted: true, ..Entry::default() },
    ];
    [None, Some(&KEY)].map(|key| write_part(&entries, key).into()).into()
}

/// The fields are a part's header and its frames: a kind, the uncompressed length and the content. The target adds the
/// other lengths and all checksums.
fn frames(input: &[u8]) -> Option<()> {
    let fields = split(input);
    let mut file = fields[0].to_vec();
    let mut last_frame = 0;
    for field in &fields[1..] {
        let (&[kind, ref uncompressed @ ..], content) = field.split_first_chunk::<5>()?;
        let content = match Footer::decode(content) {
            Ok(footer) if kind == FOOTER_KIND => Footer { checksum: crc32c::crc32c(&file), ..footer }.encode_to_vec(),
            _ => content.to_vec(),
        };
        last_frame = file.len();
        file.put_u8(kind);
        file.put_u32_le(content.len() as u32);
        file.put_slice(uncompressed);
        file.put_u32_le(crc32c::crc32c_append(crc32c::crc32c(&file[last_frame..]), &content));
        file.extend(content);
    }
    file.put_u32_le((file.len() - last_frame) as u32);
    part(&file)
}

fn without_framing(file: &[u8]) -> Vec<u8> {
    let (header, mut rest) = file.split_at(HEADER_BYTES);
    let mut fields = vec![header.to_vec()];
    while let Some(head) = rest.split_off(..13) {
        let length = u32::from_le_bytes(head[1..5].try_into().unwrap());
        fields.push([&head[..1], &head[5..9], rest.split_off(..length as usize).unwrap()].concat());
    }
    fields.join(SEPARATOR)
}

fn with_checksum(content: &str) -> Bytes {
    format!(r#"{{"crc32c":{},"content":{content}}}"#, crc32c::crc32c(content.as_bytes())).into()
}

/// A manifest survives a round trip, and its totals cover each keyspace.
fn document(input: &[u8]) -> Option<()> {
    let file = with_checksum(text(input)?);
    let Some((manifest, counts)) = read_manifest(&file) else { return is_plan(&file).then_some(()) };
    for (name, keyspace) in &manifest.keyspaces {
        assert!(keyspace.entries <= manifest.entries() && keyspace.bytes <= manifest.bytes());
        assert!(counts.total(&manifest).is_none_or(|total| counts.of_keyspace(name) <= Some(total)));
    }
    assert_eq!(read_manifest(&with_checksum(&json!(manifest).to_string())).unwrap().0, manifest);
    Some(())
}

fn document_seeds() -> Seeds {
    let parts = vec![PartListing { file: "f".into(), entries: 1, checksum: 1 }];
    let keyspace = KeyspaceBackup { entries: 1, bytes: 1, parts, ..KeyspaceBackup::default() };
    let manifest = json!({
        "format": 1, "id": "i", "cluster_id": "c", "at": 1, "ended_ms": 1,
        "keyspaces": {"a": keyspace, "b": keyspace}, "keys": {"a": 1, "b": 1},
    });
    let plan = json!({
        "format": 1, "id": "i", "cluster_id": "c", "at": 1, "until_ms": 1, "has_all": true,
        "keyspaces": [{"name": "a", "keyspace_id": 2, "settings": {}, "ranges": [["", ""]], "bytes": 1}],
    });
    vec![manifest.to_string().into(), plan.to_string().into()]
}

/// Only the paths that an archiver or `prune` writes are accepted as segments and notes.
fn archive_path(input: &[u8]) -> Option<()> {
    let path = text(input)?;
    assert_eq!(reprint_archive_path(path)?, path);
    Some(())
}

fn archive_path_seeds() -> Seeds {
    texts(&[
        "archive/c/2/00117824909432193024-7d01ac35-12-65536-1f0c93ab-0001",
        "a/00000000000000000010-000000cd-0-0-plain-0000",
        "a/00000000000000000010-000000cd-0002",
        "a/note-00000000000000000000-00000000000000000007",
        "a/note-00000000000000000005-00000000000000000007-assumed",
    ])
}
