//! Definitions shared by nodes and clients: the gRPC schema, ids, key encodings, limits and the error contract.
//!
//! Invariants: this crate does no I/O; every encoding round-trips, and invalid input yields a typed error.
//!
//! Not here: how a log entry is encoded (kv-raft), how a client retries (kv-client).

pub mod errors;

#[doc(hidden)] // Public for the crates of kv-node and kvctl.
pub mod etcd;
pub mod reserved_keys;
pub mod bookmark;
pub mod redis_copy;
pub mod redis_rows;

#[doc(hidden)] // Public for kv-node and kv-client.
pub mod encoded;
pub mod codec;
pub mod keys;
pub mod slot;
pub mod positions;
pub mod key_range;
#[doc(hidden)] // Public for the crates of kv-node.
pub mod watch_index;

pub mod address;
pub mod datetime;
pub mod duration;
pub mod pin_id;
pub mod glob;
pub mod limits;
pub mod phrases;
pub mod placement;
#[doc(hidden)] // Public for kv-node and kvctl.
pub mod program_version;
#[doc(hidden)] // Public for kv-node and kvctl.
pub mod replica_status;
pub mod words;
pub mod levels;
pub mod schedules;
#[doc(hidden)] // Public for kv-node and kvctl.
pub mod consumer_retention;
pub mod staging;
mod departure;
mod expiry;
mod fitness;
mod keyspace_identity;
mod operation;
mod reply;
mod tenant;
mod trace;
pub mod rpc;
pub mod timestamp;
pub mod ids;

/// Generated from `proto/`; the comments there are the reference.
#[allow(missing_docs, unreachable_pub, clippy::all, clippy::pedantic)]
pub mod pb {
    /// `kv.v1`: data.
    pub mod v1 {
        tonic::include_proto!("kv.v1");
    }
    /// `kv.access.v1`: users, roles, credentials.
    pub mod access {
        /// Version 1.
        pub mod v1 {
            tonic::include_proto!("kv.access.v1");
        }
    }
    /// `kv.admin.v1`: nodes, keyspaces, shards, membership, status.
    pub mod admin {
        /// Version 1.
        pub mod v1 {
            tonic::include_proto!("kv.admin.v1");
        }
    }
    /// `kv.redis.v1`: the commands and types of Redis.
    pub mod redis {
        /// Version 1.
        pub mod v1 {
            tonic::include_proto!("kv.redis.v1");
        }
    }
    /// The messages of the etcd v3 API, and of its implementation.
    #[doc(hidden)]
    pub mod etcd {
        pub mod etcdserverpb {
            tonic::include_proto!("etcdserverpb");
        }
        pub mod mvccpb {
            tonic::include_proto!("mvccpb");
        }
        pub mod v3electionpb {
            tonic::include_proto!("v3electionpb");
        }
        pub mod v3lockpb {
            tonic::include_proto!("v3lockpb");
        }
        pub mod shard {
            tonic::include_proto!("shard");
        }
    }
    /// `kv.raft.v1`: between nodes.
    pub mod raft {
        /// Version 1.
        pub mod v1 {
            tonic::include_proto!("kv.raft.v1");
        }
    }
}

/// All schemas as an encoded `FileDescriptorSet`, for gRPC reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The schemas of the etcd API as an encoded `FileDescriptorSet`.
#[doc(hidden)] // Public for kv-node.
pub const ETCD_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/etcd_descriptors.bin"));
