//! A JSON document is declared once: its fields, their schema, and what they are made from.

/// Version of the JSON documents.
pub const FORMAT: u32 = 1;

/// Declares a struct with a function `of` that makes it. Fields below `optional` are left out where they are None.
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
        #[allow(missing_docs, reason = "most names say all, and docs/kvctl.md says the rest")]
        pub struct $name {
            $($(#[$note])* pub $field: $type,)*
            $($($(#[$remark])* #[serde(skip_serializing_if = "Option::is_none")] pub $optional: Option<$inner>,)+)?
        }

        impl $name {
            /// From what a node answered.
            #[must_use]
            pub fn of($($argument: $from),+) -> Self {
                $($(let $local = $made;)+)?
                Self { $($field: $value,)* $($($optional: $option,)+)? }
            }
        }
    )+};
}

pub(crate) use document;
