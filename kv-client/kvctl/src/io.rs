//! Input and output shared by all commands: files, terminals, text formats, errors and exit codes.

pub(crate) mod add_format;
pub(crate) mod batch_format;
pub(crate) mod expiry_fields;
pub(crate) mod json_object;
pub(crate) mod ignored;
pub(crate) mod lifetime;
pub(crate) mod duration;
pub(crate) mod file_format;
pub(crate) mod words;
pub(crate) mod values;
pub(crate) mod lines;
pub(crate) mod input;
pub(crate) mod password;
pub(crate) mod progress;
pub(crate) mod output;
pub(crate) mod exit;
pub(crate) mod json;
pub(crate) mod style;
pub(crate) mod layout;
pub(crate) mod local;
