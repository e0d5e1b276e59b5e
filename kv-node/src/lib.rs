//! The server: one node of a cluster, which hosts shard replicas and serves gRPC, REST, Redis and etcd clients.
//!
//! This crate joins the layers of ARCHITECTURE.md into a process, and exports their modules under one name.
//!
//! May use: every layer. The local build does not optimise this crate, nor the generic and `async` functions that it
//! instantiates (docs/adr/0008).
//!
//! Not here: consensus and storage of one replica (kv-raft), client-side routing and retries (kv-client).

#[cfg(not(feature = "sim"))]
pub mod run;

#[cfg(not(feature = "sim"))]
pub use kv_node_admin::backups;
pub use kv_node_base::{atomic_file, config, data_path, identity, open_files, telemetry, time, version};
pub use kv_node_serving::{contention, redis, requests, serve, watch};
pub use kv_node_state::{admission, connections, disk_reads, errors, node, observe, router, security};

/// The network listeners, and the order of the graceful shutdown.
pub mod listen {
    #[doc(hidden)]
    pub use kv_node_listeners::fuzzing;
    #[cfg(not(feature = "sim"))]
    pub use kv_node_listeners::http;
    pub use kv_node_listeners::{Listener, stop};
    pub use kv_node_serving::listen::{etcd, redis};

    /// The gRPC listener.
    pub mod grpc {
        #[doc(hidden)]
        pub use kv_node_listeners::grpc::decompress_request;
        pub use kv_node_serving::listen::grpc::{Grpc, Services};
    }
}

/// The gRPC services.
pub mod services {
    pub use kv_node_admin::services::{FrontendCalls, access, activity, admin, node_routes};
    pub use kv_node_listeners::receipts;
    pub use kv_node_serving::services::{kv, pipeline};
    pub use kv_node_state::services::peer;
}

/// Cluster management.
pub mod cluster {
    pub use kv_node_state::cluster::{editor, host, membership, peers};

    /// The placement controller.
    pub mod controller {
        pub use kv_node_planner::controller::*;
        pub use kv_node_state::cluster::controller::run;
    }
}

/// The cluster's replicated metadata, and its edits.
pub mod catalog {
    pub use kv_node_catalog::*;
    pub use kv_node_planner::{edits, placement, zones};
}

// The paths of these modules in earlier releases.
#[doc(hidden)]
pub use cluster::{controller, editor, host, membership, peers};
#[doc(hidden)]
pub use contention::{lock_queue, reservations, retry_queue as turns};
#[doc(hidden)]
pub use observe::{activity, metrics, readiness};
#[doc(hidden)]
pub use security::{access, audit, keyring, tenants};
