//! The `document!` macro, which declares a JSON document's fields, schema and constructor in one place.

/// Version of the JSON documents.
pub const FORMAT: u32 = 1;

/// Declares a serializable struct and its constructor `of`. Fields under `optional` are omitted when they are `None`.
macro_rules! document {
    ($(
        $(#[$about:meta])* $name:ident($($argument:ident: $from:ty),+) $(where $($local:ident = $made:expr),+;)? {
            $($(#[$note:meta])* $field:ident: $type:ty = $value:expr,)*
        } $(.optional {
            $($(#[$remark:meta])* $optional:ident: $inner:ty = $option:expr,)+
        })?
    )+) => {$(
        $(#[$about])*
        #[derive(Clone, Debug, PartialEq, serde::Serialize, schemars::JsonSchema)]
        #[allow(missing_docs, reason = "most field names are self-explanatory, and the manual covers the rest")]
        pub struct $name {
            $($(#[$note])* pub $field: $type,)*
            $($($(#[$remark])* #[serde(skip_serializing_if = "Option::is_none")] pub $optional: Option<$inner>,)+)?
        }

        impl $name {
            /// Builds the document from a node's response.
            #[must_use]
            pub fn of($($argument: $from),+) -> Self {
                $($(let $local = $made;)+)?
                Self { $($field: $value,)* $($($optional: $option,)+)? }
            }
        }
    )+};
}

pub(crate) use document;
