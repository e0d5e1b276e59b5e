//! Features that are used together. docs/testing/combinations.md names the test of each pair.
//!
//! Each test serves several pairs with one cluster, and reports all of its scenarios that fail.

mod coverage;

mod copies;
mod encryption;
mod lifetimes;
mod quotas;
mod replication;
mod resharding;
mod roles;

pub(crate) mod site;
