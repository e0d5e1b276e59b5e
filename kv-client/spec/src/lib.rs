//! Conformance tests for the clients of all languages: scenarios, the fake cluster that they run against, and both
//! sides of the test driver protocol. See this crate's README.md.
//!
//! Not here: the test vectors, which kv-client's unit tests generate; tests with real nodes (kv-tests).

pub mod scenario;
pub mod stage;
pub mod drive;
pub mod driver;
pub mod fake;
