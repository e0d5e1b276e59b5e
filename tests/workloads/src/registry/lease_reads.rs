//! Every node has a lease reader and a writer of one key, which must be linearizable.
//!
//! No client leaves its node. A replaced leader therefore keeps getting lease reads while its successor takes writes.
//! Clients that follow the leader would all wait at the old one until its lease has ended.
//!
//! Not here: the faults that replace the key's leader, and switching fast failover (kv-tests, kv-sim).

use std::time::Duration;

use anyhow::Result;
use futures::future::join_all;
use kv_checkers::history::{Call, Mode};
use rand::RngExt as _;
use tokio::time::sleep;

use crate::client::RecordingClient;
use crate::context::{Context, Judgement};
use crate::node_client::NodeClient;

/// The workload's name.
pub const NAME: &str = "lease_reads";
/// The only key, at whose leader some faults aim.
pub const KEY: &str = "lease_reads/key";

/// The pause between two calls of a client. A write and a later read must fit into the rest of a lease.
const PAUSE_MS: std::ops::Range<u64> = 40..140;

#[derive(Clone, Copy)]
enum Role {
    Reader,
    Writer,
}

pub(super) async fn run(context: Context) -> Result<Judgement> {
    let client = RecordingClient::new(&context, context.hash_keyspace()?);
    let mut processes = Vec::new();
    for address in context.addresses() {
        for role in [Role::Reader, Role::Writer] {
            let node = context.node_client(address.clone(), &client.keyspace)?;
            processes.push(call_node(&client, node, role, processes.len() as u64));
        }
    }
    join_all(processes).await;
    Ok(client.judge().await)
}

async fn call_node(client: &RecordingClient, mut node: NodeClient, role: Role, process: u64) {
    let mut rng = client.context.rng(process);
    while client.context.proceed().await {
        match role {
            Role::Reader => {
                let call = Call::Read { key: KEY.to_owned(), mode: Mode::Lease };
                client.recorder.record(process, &call, node.lease_read(KEY)).await;
            }
            Role::Writer => {
                let value = client.value();
                let call = Call::Write { key: KEY.to_owned(), value: value.clone() };
                client.recorder.record(process, &call, node.put(KEY, &value)).await;
            }
        }
        sleep(Duration::from_millis(rng.random_range(PAUSE_MS))).await;
    }
}
