//! Helpers for all targets: inputs of several fields, temporary files, and a runtime.

use std::path::PathBuf;

use kv_env::keys::StorageKeys;
use tempfile::TempDir;

pub(crate) type Seeds = Vec<Vec<u8>>;

/// Separates the fields of an input. Unlike a length prefix, it stays valid when a mutation resizes a field.
pub(crate) const SEPARATOR: &[u8] = b"\x1e\x1f|\x1e";

/// Numbers at the limits of integer, float and stream id types, separated by spaces.
pub(crate) const NUMBERS: &str = "-1 -2 -0 0.5 64 300 65536 2147483647 -2147483648 4294967295 4294967296 \
    9223372036854775 281474976710655 4611686018427387904 9223372036854775806 9223372036854775807 -9223372036854775807 \
    -9223372036854775808 9223372036854775808 18446744073709551615 1e18 1e308 -1e308 1e-320 inf -inf nan \
    18446744073709551615-18446744073709551615 0-18446744073709551615";

pub(crate) const KEY: [u8; 32] = [7; 32];

/// Replaces one decimal number of an input with a boundary value, which mutations of single bytes rarely achieve.
/// `choice` selects both. Returns `None` if the input has no number.
pub fn with_boundary_number(input: &[u8], choice: usize) -> Option<Vec<u8>> {
    let boundaries: Vec<&str> = NUMBERS.split(' ').collect();
    let mut parts: Vec<&[u8]> = input.chunk_by(|byte, next| byte.is_ascii_digit() == next.is_ascii_digit()).collect();
    let mut numbers: Vec<_> = parts.iter_mut().filter(|part| part[0].is_ascii_digit()).collect();
    let index = (choice / boundaries.len()).checked_rem(numbers.len())?;
    *numbers[index] = boundaries[choice % boundaries.len()].as_bytes();
    Some(parts.concat())
}

pub(crate) fn join(fields: &[&[u8]]) -> Vec<u8> {
    fields.join(SEPARATOR)
}

pub(crate) fn split(mut input: &[u8]) -> Vec<&[u8]> {
    let mut fields = Vec::new();
    while let Some(at) = memchr::memmem::find(input, SEPARATOR) {
        fields.push(&input[..at]);
        input = &input[at + SEPARATOR.len()..];
    }
    fields.push(input);
    fields
}

/// Splits an input that has exactly `N` fields.
pub(crate) fn fields<const N: usize>(input: &[u8]) -> Option<[&[u8]; N]> {
    split(input).try_into().ok()
}

pub(crate) fn text(input: &[u8]) -> Option<&str> {
    str::from_utf8(input).ok()
}

/// Makes seeds of texts, in which `¦` stands for the separator of fields.
pub(crate) fn texts(seeds: &[&str]) -> Seeds {
    seeds.iter().map(|seed| join(&seed.split('¦').map(str::as_bytes).collect::<Vec<_>>())).collect()
}

/// Encodes text as UTF-16 with a byte order mark.
pub(crate) fn utf16(text: &str) -> Vec<u8> {
    [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect()
}

/// Writes a file into a new directory, which is deleted when it is dropped.
pub(crate) fn temporary_file(name: &str, content: &[u8]) -> (TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(name);
    std::fs::write(&path, content).unwrap();
    (directory, path)
}

/// Returns keys that can always decrypt with [`KEY`].
pub(crate) fn storage_keys(encrypts: bool) -> StorageKeys {
    let keys = StorageKeys::default();
    keys.set([(1, KEY)].into(), encrypts.then_some(1));
    keys
}

/// Runs a future on a new runtime with a paused clock, so that timeouts take no time and no task outlives an input.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(future)
}
