//! The list of fuzz targets.

mod certificates;
mod encrypted_files;
mod other_formats;
mod resp;
mod redis_port;
mod commands;
mod restore;
mod lua;
mod patterns;
mod hyperloglog;
mod pages;
mod dumps;
mod urls;
mod http;
mod grpc;
mod etcd_json;
mod raft;
mod log;
mod snapshot;
mod backup;
mod kvctl;
mod config;
mod credentials;
mod node_files;

use crate::target::Target;

/// All fuzz targets.
pub const TARGETS: &[Target] = &[
    resp::TARGET,
    redis_port::TARGET,
    commands::TARGET,
    restore::TARGET,
    lua::TARGET,
    patterns::TARGET,
    hyperloglog::TARGET,
    pages::TARGET,
    dumps::TARGET,
    urls::TARGET,
    http::TARGET,
    grpc::TARGET,
    etcd_json::TARGET,
    raft::TARGET,
    log::TARGET,
    snapshot::TARGET,
    backup::TARGET,
    kvctl::TARGET,
    config::TARGET,
    credentials::TARGET,
    node_files::TARGET,
    certificates::TARGET,
    encrypted_files::TARGET,
    other_formats::TARGET,
];
