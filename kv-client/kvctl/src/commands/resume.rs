//! Proves that a bulk write, and each run that resumes it, has one source and one destination (ADR 0125).
//!
//! A line number means nothing in another file, and the skipped lines are missing from another keyspace. The hint of a
//! failed `import` or `batch` therefore has a token, which names the keyspace and the content of the skipped lines.
//!
//! Not here: which line or key comes next (`import::load`, `batch`).

mod source;
mod token;
mod destination;

pub(crate) use self::destination::Destination;
pub(crate) use self::source::{Resumption, SourceProof};
pub(crate) use self::token::ResumeToken;
