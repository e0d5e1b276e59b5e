//! Single server processes and mocks that a test starts: kv-node in each form, PostgreSQL and an S3 store.

pub mod dev_node;
pub mod node;
pub mod plain_cargo;
pub mod released;
pub mod postgres;
pub mod bucket;
