//! Selects the keys of a Redis database that a PostgreSQL mirror contains: its strings. A collection is stored as
//! internal rows that only Redis commands can read, so it is not mirrored.

use bytes::Bytes;
use kv_client::latest::data::{KeyChange, KeyValue};
use kv_proto::redis_rows::{collection_type, string, user_key};

/// The cause with which a Redis string that is stored in pages is rejected.
pub const LONG_STRING: &str = "Redis strings above 1 MiB are not mirrored";

/// The key of a string that is stored in pages; None for other rows.
pub(super) fn long_string_key(entry: &KeyValue) -> Option<Bytes> {
    user_key(&entry.key).filter(|_| collection_type(&entry.value) == Some("string"))
}

/// The entry with the string that a client wrote; None for collections and internal rows.
pub(super) fn entry(entry: KeyValue) -> Option<KeyValue> {
    user_key(&entry.key)?;
    Some(KeyValue { value: string(&entry.value)?, ..entry })
}

/// The change as the table gets it. A key that becomes a collection loses its row.
pub(super) fn change(change: KeyChange) -> Option<KeyChange> {
    if change.deleted {
        return Some(change);
    }
    let written = change.entry?;
    user_key(&written.key)?;
    let deleted = string(&written.value).is_none();
    Some(KeyChange { entry: if deleted { Some(written) } else { entry(written) }, deleted, ..KeyChange::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(key: &'static [u8], value: &'static [u8]) -> KeyValue {
        KeyValue { key: key.into(), value: value.into(), ..KeyValue::default() }
    }

    #[test]
    fn a_long_string_is_named_and_has_no_row() {
        let long = row(b"a", b"\xffkv\x01\x06");
        assert_eq!((long_string_key(&long), entry(long)), (Some("a".into()), None));
        assert_eq!(long_string_key(&row(b"a", b"\xffkv\x01\x01")), None);
    }

    #[test]
    fn only_the_strings_of_a_database_have_rows() {
        let put = |row| change(KeyChange { entry: Some(row), ..KeyChange::default() }).map(|change| change.deleted);
        let text = row(b"a", b"text");
        let hash = row(b"a", b"\xffkv\x01\x01");
        let page = row(b"\xffp{ab}1", b"page");
        assert_eq!([text.clone(), hash.clone(), page.clone()].map(entry), [Some(text.clone()), None, None]);
        assert_eq!([text, hash, page].map(put), [Some(false), Some(true), None]);
    }
}
