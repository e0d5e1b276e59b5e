//! Accessors shared by the put, delete, expire and add operations of a batch.
//!
//! Not here: validating operations (kv-node, validate); applying them (kv-raft, command).

use bytes::Bytes;

use crate::pb::v1::write_operation::Operation;
use crate::pb::v1::{AddOperation, WriteOperation};

static NO_KEY: Bytes = Bytes::new();

impl WriteOperation {
    /// Returns the user key, which is empty if no operation is set.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        match &self.operation {
            Some(Operation::Put(put)) => &put.key,
            Some(Operation::Delete(delete)) => &delete.key,
            Some(Operation::Expire(expire)) => &expire.key,
            Some(Operation::Add(add)) => &add.key,
            None => &NO_KEY,
        }
    }

    /// Returns the size of the key and value in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match &self.operation {
            Some(Operation::Put(put)) => put.key.len() + put.value.len(),
            Some(Operation::Delete(delete)) => delete.key.len(),
            Some(Operation::Expire(expire)) => expire.key.len(),
            Some(Operation::Add(add)) => add.key.len(),
            None => 0,
        }
    }

    /// Returns the operation if it is an add.
    #[must_use]
    pub fn as_add(&self) -> Option<&AddOperation> {
        if let Some(Operation::Add(add)) = &self.operation { Some(add) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb::v1::{DeleteOperation, PutOperation};

    #[test]
    fn every_kind_of_operation_has_a_key_and_a_size() {
        let of = |operation| WriteOperation { operation };
        let put =
            of(Some(Operation::Put(PutOperation { key: "key".into(), value: "value".into(), ..Default::default() })));
        let delete = of(Some(Operation::Delete(DeleteOperation { key: "key".into() })));
        assert_eq!((put.key().as_ref(), put.bytes()), (&b"key"[..], 8));
        assert_eq!((delete.key().as_ref(), delete.bytes()), (&b"key"[..], 3));
        assert_eq!((of(None).key().as_ref(), of(None).bytes()), (&b""[..], 0));
    }
}
