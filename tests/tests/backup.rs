//! Backup, restore, point-in-time recovery and their storage targets.

mod coverage;
mod encrypted;
mod internal_rows;
mod library;
mod point_in_time;
mod pruning;
mod restore;
mod resumed_backups;
mod resumed_restores;
mod runbook;
mod s3_credentials;
mod s3_stores;
mod schedules;
mod targets;
