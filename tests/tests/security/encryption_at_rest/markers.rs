//! Incompressible key names and values, and a search for them in files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use kv_tests::files::files_below;

/// Any piece of this length counts, because RocksDB omits the prefix that a key shares with its predecessor.
const PIECE_BYTES: usize = 16;

/// The labels of all markers that exist before encryption is turned on.
pub(super) const EARLY: [&str; 13] = [
    "key",
    "value",
    "old version",
    "new version",
    "deleted key",
    "deleted value",
    "split key",
    "hash",
    "field",
    "hash value",
    "list element",
    "sorted set member",
    "stream value",
];
const LATE: [&str; 2] = ["late key", "late value"];

/// Returns about 40 pseudo-random letters and digits.
pub(super) fn marker(label: &str) -> String {
    assert!(EARLY.contains(&label) || LATE.contains(&label), "the search does not know {label:?}");
    STANDARD_NO_PAD.encode(digest(&SHA256, label.as_bytes())).replace(['+', '/'], "")
}

/// Returns a text as it is, in hexadecimal, and in the three alignments of base64.
fn encodings(text: &str) -> Vec<String> {
    let hex: String = text.bytes().map(|byte| format!("{byte:02x}")).collect();
    let base64 = (0..3).map(|skipped| STANDARD_NO_PAD.encode(text.split_at(skipped).1));
    [text.to_owned(), hex.to_uppercase(), hex].into_iter().chain(base64).collect()
}

/// Returns the labels of the markers in each file below a directory that holds any.
pub(super) fn search(directory: &Path) -> Result<BTreeMap<PathBuf, BTreeSet<&'static str>>> {
    let mut pieces = BTreeMap::new();
    for label in EARLY.into_iter().chain(LATE) {
        for text in encodings(&marker(label)) {
            pieces.extend(text.as_bytes().windows(PIECE_BYTES).map(|piece| (piece.to_vec(), label)));
        }
    }
    let mut found = BTreeMap::new();
    for file in files_below(directory)? {
        let bytes = match fs::read(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            bytes => bytes?,
        };
        let texts = bytes.split(|byte| !byte.is_ascii_graphic());
        let candidates = texts.flat_map(|text| text.windows(PIECE_BYTES));
        let labels: BTreeSet<_> = candidates.filter_map(|piece| pieces.get(piece).copied()).collect();
        if !labels.is_empty() {
            found.insert(file, labels);
        }
    }
    Ok(found)
}

pub(super) fn ensure_none(directory: &Path) -> Result<()> {
    let found = search(directory)?;
    ensure!(found.is_empty(), "plaintext in {found:#?}");
    Ok(())
}
