//! Faults with a stale copy of a node's disk. The copy either replaces the node's disk, or starts on a spare machine
//! while the node is still running.
//!
//! A copy is used only after every other node has seen a later incarnation of the node. From then on a process on the
//! copy must not participate in consensus, regardless of other faults, and even if it starts before its peers. No copy
//! is made of a disk whose node could elect itself alone. At the end the disk is wiped, and the node joins as a new
//! member.
//!
//! Invariants: only one copy exists at a time. At most one disk is lost in a run, because the shards need time to
//! recover.
//!
//! Not here: detecting that a node on a copy participates (world).

use std::fs;
use std::io;
use std::path::Path;

use kv_proto::ids::SYSTEM_SHARD;
use kv_raft::replica::Replica;
use rand::RngExt as _;
use turmoil::Sim;

use super::{End, Faults};
use crate::node::{self, name};
use crate::oracle::DiskCopy;

/// The copy is discarded if the peers have not seen a later incarnation within this time.
const INCARNATION_WAIT_MS: u64 = 8_000;

/// The time for the stopped node's messages to arrive, which must happen while the oracle still models its old disk.
const MESSAGE_DRAIN_MS: u64 = 3_000;

/// Where a copy is started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyPlacement {
    /// On the node's own machine, replacing its disk.
    SameMachine,
    /// On the spare machine.
    SpareMachine,
}

/// The state of a fault with a disk copy.
pub(super) struct Copied {
    how: CopyPlacement,
    /// The node that was copied.
    machine: usize,
    /// The oracle's model of the copy; `None` once the copy is in use.
    copy: Option<DiskCopy>,
    /// The earliest time of the next step, in simulated milliseconds.
    at: u64,
    until: u64,
    /// Whether every peer has seen a later incarnation, and the node has been stopped for the replacement.
    is_met: bool,
}

impl Faults {
    /// Copies a node's disk. Returns false if that is not possible now.
    pub(super) fn begin_copied(&mut self, sim: &mut Sim<'_>, now: u64, machine: usize, how: CopyPlacement) -> bool {
        // A lost node blocks the upgrade and merges until it is replaced, which takes longer than a run.
        let is_too_early = self.world.plan.is_full() && !self.world.state.lock().completed.has_all();
        let must_keep_disk = how == CopyPlacement::SameMachine && (self.has_lost || is_too_early);
        if self.copied.is_some() || must_keep_disk || self.is_down(machine) || self.could_lead_alone(machine) {
            return false;
        }
        self.crash(sim, machine);
        let copy = {
            let state = self.world.state.lock();
            state.oracle.copy_disk(state.directory_number(machine))
        };
        self.put(&self.world.data_directory(machine), &self.world.data_directory(self.spare()));
        self.after(now, 1..200, End::Start(machine));
        let at = now + self.rng.random_range(500..4_000);
        self.copied =
            Some(Copied { how, machine, copy: Some(copy), at, until: at + INCARNATION_WAIT_MS, is_met: false });
        true
    }

    fn could_lead_alone(&self, machine: usize) -> bool {
        let state = self.world.state.lock();
        state.oracle.could_lead_alone(state.directory_number(machine))
    }

    /// The machine for copies, which has a disk of its own.
    fn spare(&self) -> usize {
        self.world.plan.nodes
    }

    /// Advances the fault with a copy, if there is one, by one simulated millisecond.
    pub(super) fn copied(&mut self, sim: &mut Sim<'_>, now: u64) {
        let Some(mut copied) = self.copied.take_if(|copied| copied.at <= now) else { return };
        let Some(copy) = copied.copy.take() else {
            self.copied = Some(copied);
            return self.end_copied(sim);
        };
        if !copied.is_met && !self.is_met(copied.machine) {
            copied.copy = Some(copy);
            self.copied = (now < copied.until).then_some(copied);
            return;
        }
        let machine = if copied.how == CopyPlacement::SameMachine { copied.machine } else { self.spare() };
        if copied.how == CopyPlacement::SameMachine && !self.is_down(machine) {
            self.crash(sim, machine);
            copied.copy = Some(copy);
            copied.at = now + MESSAGE_DRAIN_MS;
            copied.is_met = true;
            self.copied = Some(copied);
            return;
        }
        if copied.how == CopyPlacement::SameMachine {
            self.has_lost = true;
            self.put(&self.world.data_directory(self.spare()), &self.world.data_directory(machine));
        }
        {
            let mut state = self.world.state.lock();
            let directory = state.directory_number(machine);
            if copied.how == CopyPlacement::SameMachine {
                state.oracle.excuse_disk(directory);
            }
            state.oracle.put_disk(directory, copy);
            state.outdated.insert(directory);
        }
        if machine == self.spare() {
            sim.bounce(name(machine))
        } else {
            self.start(sim, machine)
        }
        copied.at = now + self.rng.random_range(1_000..5_000);
        self.copied = Some(copied);
    }

    /// Discards the copy. A node whose disk it replaced starts with an empty disk.
    pub(super) fn end_copied(&mut self, sim: &mut Sim<'_>) {
        let Some(Copied { how, machine, copy, is_met, .. }) = self.copied.take() else { return };
        if copy.is_some() {
            // The machine was stopped for a replacement that no longer happens.
            if is_met {
                self.start(sim, machine);
            }
            return;
        }
        let machine = if how == CopyPlacement::SameMachine { machine } else { self.spare() };
        if machine == self.spare() {
            node::crash(&self.world, sim, machine)
        } else {
            self.crash(sim, machine)
        }
        self.empty(&self.world.data_directory(machine));
        {
            let mut state = self.world.state.lock();
            let directory = state.directory_number(machine);
            state.oracle.put_disk(directory, DiskCopy::default());
            state.outdated.remove(&directory);
        }
        if how == CopyPlacement::SameMachine {
            self.start(sim, machine);
        }
    }

    /// Whether every other node is running and has seen the current incarnation of this machine's node, and the catalog
    /// tolerates the loss of a disk. A new catalog has only one voter.
    fn is_met(&self, machine: usize) -> bool {
        let state = self.world.state.lock();
        let running: Vec<_> = state
            .machine_states
            .iter()
            .take(self.spare())
            .map(|machine_state| machine_state.shared.upgrade())
            .collect();
        drop(state);
        let Some(Some(node)) = running.get(machine) else { return false };
        let mut replicas = running.iter().flatten().flat_map(|node| node.host.replicas());
        let can_lose_one = |replica: &Replica| {
            let state = replica.standing();
            // A joint configuration also needs a majority of the old voters.
            state.voters.len() >= 3 && !state.joint && state.committed == state.last
        };
        let leads = |replica: &Replica| replica.is_leader() && replica.shard() == SYSTEM_SHARD;
        if !replicas.any(|replica| leads(&replica) && can_lose_one(&replica)) {
            return false;
        }
        let incarnation = node.host.context().transport().introduction().incarnation;
        running.iter().enumerate().filter(|(other, _)| *other != machine).all(|(_, other)| {
            let peers = other.as_ref().map(|other| other.host.context().transport().peers()).unwrap_or_default();
            peers.iter().any(|peer| peer.node == node.node() && peer.incarnation == incarnation)
        })
    }

    fn put(&self, from: &Path, to: &Path) {
        self.empty(to);
        if let Err(error) = copy_directory(from, to) {
            self.world.violated(format!("could not copy a disk: {error}"));
        }
    }

    fn empty(&self, directory: &Path) {
        match fs::remove_dir_all(directory) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                self.world.violated(format!("could not wipe a disk: {error}"));
            }
            Ok(()) | Err(_) => {}
        }
    }
}

fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_directory(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), &target)?;
        }
    }
    Ok(())
}
