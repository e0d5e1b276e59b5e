//! Generates the tables, charts and figures of the manual from saved results.

pub(crate) mod table;
pub(crate) mod page;
pub(crate) mod summary;
pub(crate) mod etcd_summary;
pub(crate) mod load_tables;
pub(crate) mod scale_tables;
pub(crate) mod connection_tables;
pub(crate) mod sizing;
pub(crate) mod plot;
pub(crate) mod goals;
