//! The versioned envelope of every JSON document that kvctl prints.

pub(crate) use kv_view::document::FORMAT as JSON_FORMAT;
use serde_json::{Map, Value};

/// Wraps a result in a JSON document whose first field is the format version.
pub(crate) fn document(json: Value) -> Value {
    let mut object = Map::new();
    object.insert("format".to_owned(), Value::from(JSON_FORMAT));
    match json {
        Value::Object(fields) => object.extend(fields),
        other @ (Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_)) => {
            object.insert("result".to_owned(), other);
        }
    }
    Value::Object(object)
}
