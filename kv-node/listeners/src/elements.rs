//! Counts the list elements of a protobuf request before it is decoded. An empty element takes two bytes on the wire and
//! hundreds in memory, so the size limit of a message does not bound its decoded form.
//!
//! Invariants: the limits are beyond those of every valid request; counting needs no copy of the message.
//!
//! Not here: the exact limit of each field (`requests::validate`).

use std::collections::BTreeMap;
use std::sync::LazyLock;

use kv_proto::errors::ServiceError;
use kv_proto::etcd::TXN_ELEMENTS_MAX;
use kv_proto::limits::{BATCH_OPERATIONS_MAX, MESSAGE_BYTES_MAX};
use prost::Message as _;
use prost_types::field_descriptor_proto::Label;
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};

/// The most messages in the lists of one message.
const LIST_MESSAGES_MAX: usize = 4 * BATCH_OPERATIONS_MAX;
/// The most messages in all lists of a request. A valid operation takes more than six bytes.
const MESSAGES_MAX: usize = MESSAGE_BYTES_MAX / 6;
/// The same for a request of the etcd API. Up to this limit, the etcd frontend refuses a request with etcd's error.
const ETCD_MESSAGES_MAX: usize = 2 * TXN_ELEMENTS_MAX;
/// The most strings in all lists of a request, as for a command on the Redis port.
const STRINGS_MAX: usize = 4 << 20;
/// The size of an empty element.
const ELEMENT_BYTES_MIN: usize = 2;
/// The decoder has the same limit.
const DEPTH_MAX: usize = 100;

/// A request of this size cannot exceed any limit.
pub(super) const UNCOUNTED_BYTES_MAX: usize = LIST_MESSAGES_MAX * ELEMENT_BYTES_MIN;

static SCHEMA: LazyLock<Schema> = LazyLock::new(Schema::load);

#[derive(Default)]
struct Schema {
    messages: Vec<Vec<Field>>,
    /// The index of each method's request in `messages`, by the method's path.
    requests: BTreeMap<String, usize>,
}

#[derive(Clone, Copy, Default)]
struct Field {
    number: u64,
    is_list: bool,
    /// The index of the field's type, if that is a message.
    message: Option<usize>,
}

impl Schema {
    fn load() -> Self {
        let files = [kv_proto::FILE_DESCRIPTOR_SET, kv_proto::ETCD_DESCRIPTOR_SET].concat();
        let files = FileDescriptorSet::decode(&*files).expect("the build wrote it").file;
        let mut types: Vec<(String, &DescriptorProto)> = Vec::new();
        let mut scopes: Vec<_> =
            files.iter().map(|file| (format!(".{}", file.package()), &file.message_type)).collect();
        while let Some((scope, messages)) = scopes.pop() {
            for message in messages {
                let name = format!("{scope}.{}", message.name());
                scopes.push((name.clone(), &message.nested_type));
                types.push((name, message));
            }
        }
        let index_of = |name: &str| types.iter().position(|(own, _)| own == name);
        let field = |field: &FieldDescriptorProto| Field {
            number: field.number().unsigned_abs().into(),
            is_list: field.label() == Label::Repeated,
            // kv.proto has only a placeholder for the type that is really decoded.
            message: index_of(if field.type_name() == ".kv.v1.EtcdCall" { ".shard.Call" } else { field.type_name() }),
        };
        let messages = types.iter().map(|(_, message)| message.field.iter().map(field).collect()).collect();
        let mut requests = BTreeMap::new();
        for (file, service) in files.iter().flat_map(|file| file.service.iter().map(move |service| (file, service))) {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                requests.extend(index_of(method.input_type()).map(|index| (path, index)));
            }
        }
        Self { messages, requests }
    }
}

/// A message whose fields are being read.
struct OpenMessage {
    fields: &'static [Field],
    /// The offset of its end in the request.
    end: usize,
    listed_messages: usize,
}

/// The meaning of the next varint.
#[derive(Clone, Copy)]
enum Expected {
    Tag,
    Number,
    Length(Field),
}

/// Counts the elements of one request, whose bytes may arrive in any pieces.
pub(super) struct ElementCounter {
    open: Vec<OpenMessage>,
    /// Whether the request is large enough for nested lists to matter.
    is_deep: bool,
    offset: usize,
    /// The offset of the next varint, if the bytes before it are skipped.
    skip_until: usize,
    expected: Expected,
    varint: u64,
    varint_bits: u32,
    messages: usize,
    messages_max: usize,
    strings: usize,
}

fn malformed() -> ServiceError {
    ServiceError::invalid("request", "is not a valid protobuf message")
}

fn count(counter: &mut usize, most: usize, what: &str) -> Result<(), ServiceError> {
    *counter += 1;
    if *counter <= most {
        return Ok(());
    }
    let why = format!("has more than {most} {what}; a batch is limited to {BATCH_OPERATIONS_MAX} operations: split it");
    Err(ServiceError::invalid("request", why))
}

impl ElementCounter {
    /// Returns a counter for a request of this size to the method with this path, or `None` if it needs none.
    pub(super) fn new(path: &str, bytes: usize) -> Option<Self> {
        if bytes <= UNCOUNTED_BYTES_MAX {
            return None;
        }
        let fields = SCHEMA.messages.get(*SCHEMA.requests.get(path)?)?;
        let messages_max = if path.starts_with("/etcdserverpb.") { ETCD_MESSAGES_MAX } else { MESSAGES_MAX };
        Some(Self {
            open: vec![OpenMessage { fields, end: bytes, listed_messages: 0 }],
            is_deep: bytes > messages_max * ELEMENT_BYTES_MIN,
            offset: 0,
            skip_until: 0,
            expected: Expected::Tag,
            varint: 0,
            varint_bits: 0,
            messages: 0,
            messages_max,
            strings: 0,
        })
    }

    /// Reads the next bytes of the request, and fails if it has too many elements.
    pub(super) fn feed(&mut self, piece: &[u8]) -> Result<(), ServiceError> {
        let start = self.offset;
        let mut at = start.max(self.skip_until);
        while let Some(byte) = piece.get(at - start) {
            at += 1;
            self.varint |= u64::from(byte & 0x7f).checked_shl(self.varint_bits).ok_or_else(malformed)?;
            self.varint_bits += 7;
            if byte & 0x80 == 0 {
                self.varint_bits = 0;
                let value = std::mem::take(&mut self.varint);
                at = self.take_varint(value, at)?;
                self.skip_until = at;
            }
        }
        self.offset = start + piece.len();
        Ok(())
    }

    /// Takes the varint that ends at the offset `at`, and returns the offset of the next.
    fn take_varint(&mut self, value: u64, at: usize) -> Result<usize, ServiceError> {
        while self.open.pop_if(|message| message.end < at).is_some() {}
        let message = self.open.last_mut().ok_or_else(malformed)?;
        match std::mem::replace(&mut self.expected, Expected::Tag) {
            Expected::Number => Ok(at),
            Expected::Tag => {
                let field = || message.fields.iter().find(|field| field.number == value >> 3).copied();
                // The wire types: varint, 64 bits, length-delimited, 32 bits.
                let (expected, fixed_bytes) = match value & 7 {
                    0 => (Expected::Number, 0),
                    1 => (Expected::Tag, 8),
                    2 => (Expected::Length(field().unwrap_or_default()), 0),
                    5 => (Expected::Tag, 4),
                    _ => return Err(malformed()),
                };
                self.expected = expected;
                Ok(at + fixed_bytes)
            }
            Expected::Length(field) => {
                let length = usize::try_from(value).ok().filter(|length| *length <= message.end - at);
                let end = at + length.ok_or_else(malformed)?;
                if field.is_list && field.message.is_some() {
                    count(&mut message.listed_messages, LIST_MESSAGES_MAX, "elements in a list")?;
                    count(&mut self.messages, self.messages_max, "elements")?;
                } else if field.is_list {
                    count(&mut self.strings, STRINGS_MAX, "strings")?;
                }
                let nested = field.message.filter(|_| self.is_deep).and_then(|index| SCHEMA.messages.get(index));
                let Some(fields) = nested else { return Ok(end) };
                if self.open.len() > DEPTH_MAX {
                    return Err(malformed());
                }
                self.open.push(OpenMessage { fields, end, listed_messages: 0 });
                Ok(at)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::v1::pipeline_call::Request;
    use kv_proto::pb::v1::write_operation::Operation;
    use kv_proto::pb::v1::{BatchWriteRequest, DeleteOperation, PipelineCall, PipelineRequest, WriteOperation};

    use super::*;

    fn check(calls: Vec<PipelineCall>) -> Result<(), ServiceError> {
        let message = PipelineRequest { calls, ..Default::default() }.encode_to_vec();
        let mut counter = ElementCounter::new("/kv.v1.KvService/Pipeline", message.len()).unwrap();
        message.chunks(1001).try_for_each(|piece| counter.feed(piece))
    }

    fn batches(count: usize, operations: usize, operation: &WriteOperation) -> Vec<PipelineCall> {
        let batch = BatchWriteRequest { operations: vec![operation.clone(); operations], ..Default::default() };
        vec![PipelineCall { id: 300, request: Some(Request::BatchWrite(batch)) }; count]
    }

    #[test]
    fn nested_etcd_transactions_are_counted_on_both_ports() {
        use kv_proto::pb::etcd::etcdserverpb::{RequestOp, TxnRequest, request_op};
        use kv_proto::pb::etcd::shard::call::Kind;
        use kv_proto::pb::v1::EtcdRequest;

        let txn = |operation, count| TxnRequest { success: vec![operation; count], ..Default::default() };
        let nested = RequestOp { request: Some(request_op::Request::RequestTxn(txn(RequestOp::default(), 1000))) };
        let large = txn(nested, 70);
        let feed = |path, message: Vec<u8>| ElementCounter::new(path, message.len()).unwrap().feed(&message);
        assert!(feed("/etcdserverpb.KV/Txn", large.encode_to_vec()).is_err());
        let request = Request::Etcd(EtcdRequest { header: None, call: Some(Box::new(Kind::Txn(large).into())) });
        let one = PipelineRequest { calls: vec![PipelineCall { id: 1, request: Some(request) }], ..Default::default() }
            .encode_to_vec();
        assert!(feed("/kv.v1.KvService/Pipeline", one.repeat(19)).is_ok());
        assert!(feed("/kv.v1.KvService/Pipeline", one.repeat(21)).is_err());
    }

    #[test]
    fn the_smallest_valid_operations_pass_and_empty_ones_are_limited() {
        let delete = |key: &'static [u8]| WriteOperation {
            operation: Some(Operation::Delete(DeleteOperation { key: key.into() })),
        };
        check(batches(3, BATCH_OPERATIONS_MAX, &delete(b"k"))).unwrap();
        // Bytes that look like elements are not counted.
        check(batches(1, 1000, &delete([0x1a, 0].repeat(2000).leak()))).unwrap();
        for (calls, limit) in [
            (vec![PipelineCall::default(); LIST_MESSAGES_MAX + 1], LIST_MESSAGES_MAX),
            (batches(400, BATCH_OPERATIONS_MAX, &WriteOperation::default()), MESSAGES_MAX),
        ] {
            let refusal = check(calls).unwrap_err().to_string();
            assert!(refusal.contains(&format!("more than {limit} elements")), "{refusal}");
        }
    }
}
