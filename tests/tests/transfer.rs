//! Export, import, replication to a standby, and the PostgreSQL mirror.

mod export_import;
pub(crate) mod ingestion;
mod mirror;
mod mirror_last_copy;
mod mirror_rows;
mod replicate;
mod replicate_end;
mod replicate_orders;
mod resumed_imports;
mod slow_links;
mod standby_copies;
