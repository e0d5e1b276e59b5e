//! What holds the clients of all languages to one behaviour: scenarios, the fake cluster that they are played against, and both ends
//! of the driver's protocol. README.md beside this crate describes them.
//!
//! Not here: the vectors, which kv-client's unit tests write; real nodes (kv-tests).

pub mod scenario;
pub mod stage;
pub mod drive;
pub mod driver;
pub mod fake;
