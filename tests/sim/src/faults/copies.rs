//! Older copies of a node's disk: put in its place, or into another machine while the node runs.
//!
//! A copy is used once every other node has met a later process of the node. From then on whoever runs on it must take part in
//! nothing, whatever else is broken, also when it starts before the others do: no copy is made of a disk on which a node needs
//! no vote but its own. In the end the disk is emptied, and the node joins as a new one.
//!
//! Invariants: one copy at a time; at most one disk is lost in a run, since the shards need time to get over it.
//!
//! Not here: what a node on a copy must not do (world).

use std::fs;
use std::io;
use std::path::Path;

use kv_proto::ids::SYSTEM_SHARD;
use kv_raft::replica::Replica;
use rand::RngExt as _;
use turmoil::Sim;

use super::{End, Faults};
use crate::node::{self, name};
use crate::oracle::Copy;

/// If the others have not met the node by then, the copy is thrown away.
const MET_WITHIN: u64 = 8_000;

/// What the node said arrives within this, and is true of the disk that it had.
const ON_THE_WAY: u64 = 3_000;

/// What becomes of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Use {
    /// The node's own machine runs on it.
    InItsPlace,
    /// Another machine does.
    BesideIt,
}

/// A copy and where it stands.
pub(super) struct Copied {
    how: Use,
    /// The node that was copied.
    machine: usize,
    /// What the oracle knows of the copy; none once it is used.
    copy: Option<Copy>,
    /// Not before this, in milliseconds, the next step comes.
    at: u64,
    until: u64,
    /// Whether every other node has met a later process; the node is stopped then.
    is_met: bool,
}

impl Faults {
    /// Copies a node's disk; false if it cannot be done now.
    pub(super) fn begin_copied(&mut self, sim: &mut Sim<'_>, now: u64, machine: usize, how: Use) -> bool {
        // A lost node blocks the upgrade and merges until it is replaced, which takes longer than a run.
        let is_too_early = self.world.plan.is_full() && !self.world.state.lock().completed.has_all();
        let must_keep_disk = how == Use::InItsPlace && (self.has_lost || is_too_early);
        if self.copied.is_some() || must_keep_disk || self.is_down(machine) || self.could_lead_alone(machine) {
            return false;
        }
        self.crash(sim, machine);
        let copy = {
            let state = self.world.state.lock();
            state.oracle.copy_disk(state.folder(machine))
        };
        self.put(&self.world.folder(machine), &self.world.folder(self.spare()));
        self.after(now, 1..200, End::Start(machine));
        let at = now + self.rng.random_range(500..4_000);
        self.copied = Some(Copied { how, machine, copy: Some(copy), at, until: at + MET_WITHIN, is_met: false });
        true
    }

    fn could_lead_alone(&self, machine: usize) -> bool {
        let state = self.world.state.lock();
        state.oracle.could_lead_alone(state.folder(machine))
    }

    /// The machine for copies, which has a disk of its own.
    fn spare(&self) -> usize {
        self.world.plan.nodes
    }

    /// The next millisecond of a copy, if there is one.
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
        let machine = if copied.how == Use::InItsPlace { copied.machine } else { self.spare() };
        if copied.how == Use::InItsPlace && !self.is_down(machine) {
            self.crash(sim, machine);
            copied.copy = Some(copy);
            copied.at = now + ON_THE_WAY;
            copied.is_met = true;
            self.copied = Some(copied);
            return;
        }
        if copied.how == Use::InItsPlace {
            self.has_lost = true;
            self.put(&self.world.folder(self.spare()), &self.world.folder(machine));
        }
        {
            let mut state = self.world.state.lock();
            let folder = state.folder(machine);
            state.oracle.put_disk(folder, copy);
            state.outdated.insert(folder);
        }
        if machine == self.spare() {
            sim.bounce(name(machine))
        } else {
            self.start(sim, machine)
        }
        copied.at = now + self.rng.random_range(1_000..5_000);
        self.copied = Some(copied);
    }

    /// The copy goes; a node that has nothing else begins anew.
    pub(super) fn end_copied(&mut self, sim: &mut Sim<'_>) {
        let Some(Copied { how, machine, copy, is_met, .. }) = self.copied.take() else { return };
        if copy.is_some() {
            // The machine waits for its old disk, which it does not get any more.
            if is_met {
                self.start(sim, machine);
            }
            return;
        }
        let machine = if how == Use::InItsPlace { machine } else { self.spare() };
        if machine == self.spare() {
            node::crash(&self.world, sim, machine)
        } else {
            self.crash(sim, machine)
        }
        self.empty(&self.world.folder(machine));
        {
            let mut state = self.world.state.lock();
            let folder = state.folder(machine);
            state.oracle.put_disk(folder, Copy::default());
            state.outdated.remove(&folder);
        }
        if how == Use::InItsPlace {
            self.start(sim, machine);
        }
    }

    /// Whether every other node runs and has met the process that a machine's node is now, and the catalog can lose a disk: a
    /// young one has one voter.
    fn is_met(&self, machine: usize) -> bool {
        let state = self.world.state.lock();
        let running: Vec<_> = state.seats.iter().take(self.spare()).map(|seat| seat.shared.upgrade()).collect();
        drop(state);
        let Some(Some(node)) = running.get(machine) else { return false };
        let mut replicas = running.iter().flatten().flat_map(|node| node.host.replicas());
        let can_lose_one = |replica: &Replica| {
            let state = replica.standing();
            // While voters change a majority of those before is needed, too.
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
        if let Err(error) = copy_folder(from, to) {
            self.world.violated(format!("a disk was not copied: {error}"));
        }
    }

    fn empty(&self, folder: &Path) {
        match fs::remove_dir_all(folder) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                self.world.violated(format!("a disk was not emptied: {error}"));
            }
            Ok(()) | Err(_) => {}
        }
    }
}

fn copy_folder(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_folder(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), &target)?;
        }
    }
    Ok(())
}
