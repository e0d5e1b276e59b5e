//! Starts a replica's Raft instance, which first replays the committed log.
//!
//! The node serves nothing until all replicas have started, so a replay must not wait for disk space. If it lacks the
//! space for an entry, Raft starts again with the applied index as its commit index. That is safe, because Raft need
//! not persist the commit index at all. The replica then learns it from a leader, and waits as a running one does.
//!
//! Not here: opening the data and the log (`replica`); waiting (`state_machine::disk_gate`).

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::StartError;
use super::context::Shared;
use crate::blocking::spawn_blocking;
use crate::data_engine::checksum::NewestView;
use crate::failpoint;
use crate::log_store::LogStore;
use crate::pins::PinSet;
use crate::state_machine::{DiskGate, EntryReads, StateMachine};
use crate::transport::{Network, Outbound, ReplicaAddress};
use crate::types::ShardRaft;

/// A Raft instance, and the state that its replica shares with its state machine and its network.
pub(super) struct StartedRaft {
    pub(super) raft: openraft::Raft<ShardRaft, StateMachine>,
    pub(super) views: Arc<NewestView>,
    pub(super) needed: PinSet<u64>,
    pub(super) machine_is_left: Arc<AtomicBool>,
    pub(super) disk_gate: Arc<DiskGate>,
    pub(super) entry_reads: Arc<EntryReads>,
    pub(super) outbound: Arc<Outbound>,
}

pub(super) async fn start_raft(
    shared: &Shared,
    address: ReplicaAddress,
    log: &LogStore,
) -> Result<StartedRaft, StartError> {
    let shard = address.shard;
    let mut store = log.clone();
    loop {
        let wait = Arc::new(shared.log.log_wait(shard)?);
        let data = shared.data.clone();
        let metrics = Arc::clone(&shared.metrics);
        let machine = spawn_blocking(move || data.state_machine(shard, wait, metrics));
        let mut machine = machine.await.map_err(|e| StartError::Consensus(e.to_string()))??;
        let views = machine.checks();
        let needed = machine.needed();
        let machine_is_left = machine.is_left();
        let disk_gate = machine.disk_gate();
        let entry_reads = machine.entry_reads();
        let config = shared.raft_config(shard).map_err(StartError::Consensus)?;
        let outbound = Arc::<Outbound>::default();
        let network = Network::new(Arc::clone(shared.transport.inner()), address, Arc::clone(&outbound));
        failpoint!("replica.log_opened");
        match openraft::Raft::new(address.replica.0, Arc::new(config), network, store, machine).await {
            Ok(raft) => {
                return Ok(StartedRaft { raft, views, needed, machine_is_left, disk_gate, entry_reads, outbound });
            }
            // The second attempt applies nothing, so it is the last.
            Err(_) if disk_gate.has_refused() => {
                tracing::warn!(%shard, "too little disk space to replay the log: the replica starts without the rest");
                store = log.without_commit_index();
            }
            Err(error) => return Err(StartError::Consensus(error.to_string())),
        }
    }
}
