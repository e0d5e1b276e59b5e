//! The schema, encodings, errors and limits. The tests share one binary, because each binary takes time to compile and
//! link.

mod encodings;
mod errors;
mod limits;
mod schema;
