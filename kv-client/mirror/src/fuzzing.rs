//! Gives the fuzz targets in tests/fuzz access to the private formats of a standby keyspace.

use bytes::Bytes;

use crate::state::State;
use crate::undo;

/// Decodes a stored state with the length of its undo log, and encodes both again.
pub fn reencode_state(stored: &[u8]) -> Option<Vec<u8>> {
    State::decode(stored).map(|decoded| decoded.state.to_bytes(decoded.undo, decoded.copies_leases))
}

/// Returns the keys that the rows of an undo segment restore, each with its value unless it is deleted.
pub fn undo_writes(rows: Vec<Bytes>) -> Option<Vec<(Bytes, Option<Bytes>)>> {
    let writes = undo::decode_segment(rows.into_iter().map(Some))?;
    Some(writes.into_iter().map(|write| (write.key, write.put.map(|put| put.value))).collect())
}
