//! Converts Redis replies to and from the protobuf messages that carry them over gRPC.

use kv_proto::pb::redis::v1::value::Kind;
use kv_proto::pb::redis::v1::{Value, Values};

use crate::reply::Reply;

impl From<Reply> for Value {
    fn from(reply: Reply) -> Self {
        let list = |items: Vec<Reply>| Values { values: items.into_iter().map(Self::from).collect() };
        let flat = |pairs: Vec<(Reply, Reply)>| list(pairs.into_iter().flat_map(<[Reply; 2]>::from).collect());
        let kind = match reply {
            Reply::Null => Kind::Null(false),
            Reply::NullArray => Kind::Null(true),
            Reply::Status(line) => Kind::Status(line.into_owned()),
            Reply::Error(line) => Kind::Error(line.into_owned()),
            Reply::Integer(number) => Kind::Integer(number),
            Reply::Bulk(bytes) => Kind::Bulk(bytes),
            Reply::Double(number) => Kind::Double(number),
            Reply::Boolean(is_so) => Kind::Boolean(is_so),
            Reply::Array(items) => Kind::Array(list(items)),
            Reply::Set(items) => Kind::Set(list(items)),
            Reply::Map(pairs) => Kind::Map(flat(pairs)),
            Reply::Pairs(pairs) => Kind::Pairs(flat(pairs)),
            Reply::NestedMap(pairs) => Kind::NestedMap(flat(pairs)),
            Reply::Text(text) => Kind::Text(text),
        };
        Self { kind: Some(kind) }
    }
}

impl From<Value> for Reply {
    fn from(value: Value) -> Self {
        let list = |all: Values| all.values.into_iter().map(Self::from);
        let paired = |all: Values| {
            let mut items = list(all);
            std::iter::from_fn(|| items.next().zip(items.next())).collect()
        };
        match value.kind {
            None | Some(Kind::Null(false)) => Self::Null,
            Some(Kind::Null(true)) => Self::NullArray,
            Some(Kind::Status(line)) => Self::Status(line.into()),
            Some(Kind::Error(line)) => Self::error(line),
            Some(Kind::Integer(number)) => Self::Integer(number),
            Some(Kind::Bulk(bytes)) => Self::Bulk(bytes),
            Some(Kind::Double(number)) => Self::Double(number),
            Some(Kind::Boolean(is_so)) => Self::Boolean(is_so),
            Some(Kind::Array(all)) => Self::Array(list(all).collect()),
            Some(Kind::Set(all)) => Self::Set(list(all).collect()),
            Some(Kind::Map(all)) => Self::Map(paired(all)),
            Some(Kind::Pairs(all)) => Self::Pairs(paired(all)),
            Some(Kind::NestedMap(all)) => Self::NestedMap(paired(all)),
            Some(Kind::Text(text)) => Self::Text(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_keeps_its_shape_between_nodes() {
        let pair = || vec![(Reply::Null, Reply::NullArray), (Reply::OK, Reply::error("ERR"))];
        let reply =
            Reply::array([Reply::Map(pair()), Reply::Pairs(pair()), Reply::NestedMap(pair()), Reply::Set(vec![])]);
        assert_eq!(Reply::from(Value::from(reply.clone())), reply);
    }
}
