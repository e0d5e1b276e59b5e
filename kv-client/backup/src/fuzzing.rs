//! Gives the fuzz targets in tests/fuzz access to this crate's private parsers and their encoders.

use bytes::Bytes;

use crate::cipher::DataKey;
use crate::key_counts::KeyCounts;
use crate::manifest::{Manifest, from_file};
use crate::part::{self, Entry, Footer, Part, PartWriter};
use crate::plan::Plan;
pub use crate::s3::fuzzing::{error_message, issued_credentials};
use crate::s3_settings::S3Settings;
use crate::segment::{Note, SegmentName};

const NAME: &str = "file";

/// Writes a part, encrypted if there is a key.
pub fn write_part(entries: &[Entry], key: Option<&[u8; 32]>) -> Bytes {
    let key = key.and_then(|key| DataKey::new(key, Bytes::new()));
    let mut writer = PartWriter::named(NAME, key.as_ref());
    entries.iter().for_each(|entry| writer.push(entry));
    writer.finish(Bytes::new()).0
}

/// Reads a part, and decrypts it if it is encrypted.
pub fn read_part(file: &Bytes, key: &[u8; 32]) -> Option<Part> {
    Part::read(file).ok()?.decrypt(NAME, &DataKey::new(key, Bytes::new())?).ok()
}

/// Reads only the footer of a part.
pub fn read_footer(file: &Bytes) -> Option<Footer> {
    part::read_footer(file)
}

/// Reads a manifest and its key counts.
pub fn read_manifest(file: &Bytes) -> Option<(Manifest, KeyCounts)> {
    Some((from_file(NAME, file).ok()?, from_file(NAME, file).ok()?))
}

/// Returns whether the file is the plan of an unfinished backup.
pub fn is_plan(file: &Bytes) -> bool {
    from_file::<Plan>(NAME, file).is_ok()
}

/// Parses the path of a segment's file or of a note, and prints it again.
pub fn reprint_archive_path(path: &str) -> Option<String> {
    let (directory, _) = path.rsplit_once('/')?;
    let segment = SegmentName::parse(path).map(|(name, number)| name.path(directory, number));
    segment.or_else(|| Note::parse(path).map(|note| note.path(directory)))
}

/// Reads S3 settings from variables and from the text of both AWS files, without I/O. Returns the endpoint.
pub fn s3_endpoint(variable: &dyn Fn(&str) -> Option<String>, files: &str) -> Option<String> {
    S3Settings::read(variable, &|_| Ok(files.to_owned())).ok()?.endpoint
}
