//! Multi-step faults that react to the cluster. Each targets one known bug.
//!
//! - Fast restart: one follower is partitioned from the leader and campaigns repeatedly. Its log is up to date, because
//!   clients only read. Then the other followers crash and restart immediately, also partitioned from the leader. If
//!   they vote while the leader's lease is still valid, the leader serves stale reads.
//! - Figure 8 of the Raft paper, with five replicas: a leader and one follower are partitioned from the rest, and both
//!   hold uncommitted entries. The rest elect a new leader, which overwrites those entries on the old leader only. Then
//!   the follower is elected and commits them. The old leader must not have reported them to clients as not applied.
//! - Depose: a false reset cuts a leader off from its peers, while clients keep sending it lease reads. The peers restart
//!   beforehand, because they would ignore the hint after a recent false one. If they elect a successor while the
//!   leader still trusts its lease, the leader serves stale reads.
//!
//! Invariants: only one act runs at a time. Its faults end with it, or in `Faults::heal`.
//!
//! Not here: single-step faults (faults).

use kv_proto::ids::ShardId;
use rand::RngExt as _;
use turmoil::Sim;

use super::resets::ResetScope;
use super::{End, Faults, pairs};
use crate::node::name;

/// The act is abandoned if no new leader is elected within this time.
const ELECTION_WAIT_MS: u64 = 3_000;
/// Until restarted nodes follow their leader again.
const REJOIN_MS: std::ops::Range<u64> = 900..1_400;
/// Outlasts a lease.
const DEPOSED_MS: std::ops::Range<u64> = 500..900;

/// The current step of an act. The next step starts at `at`, in simulated milliseconds.
#[derive(Clone, Debug)]
pub(super) enum Scenario {
    /// Clients have stopped writing. At `at`, one follower is partitioned from the leader.
    Quiet { at: u64, leader: usize, deaf: usize, others: Vec<usize> },
    /// One follower is partitioned from the leader. At `at`, the others restart.
    Deaf { at: u64, leader: usize, others: Vec<usize> },
    /// A leader and one follower are partitioned from the rest. The next step starts when the rest have a leader.
    Split { until: u64, shard: ShardId, cut: [usize; 2], rest: Vec<usize> },
    /// The new leader overwrites the old leader's log. At `at`, it crashes and the rest restart.
    Overwrites { at: u64, cut: [usize; 2], new: usize, rest: Vec<usize> },
    /// At `at`, all links are healed.
    Last { at: u64 },
    /// The peers of a leader have restarted. From `at` on, the leader's connections with them are reset.
    Rejoining { at: u64 },
    /// The leader is cut off until `at`.
    Deposed { at: u64 },
}

impl Scenario {
    /// Whether random faults must wait, because a false hint of theirs would make the nodes ignore the scenario's.
    pub(super) fn excludes_random_faults(&self) -> bool {
        matches!(self, Self::Rejoining { .. } | Self::Deposed { .. })
    }
}

impl Faults {
    /// Chooses a shard that clients use, and returns its leader and all other nodes. `None` unless all nodes are up.
    fn choose_target(&mut self) -> Option<(usize, ShardId, Vec<usize>)> {
        let mut leaders = self.world.leaders();
        if self.world.plan.is_full() {
            let view = self.world.catalog()?;
            let keyspace = view.keyspace(self.world.plan.keyspace())?.keyspace_id;
            leaders.retain(|(_, shard)| view.shard(*shard).is_some_and(|shard| shard.keyspace().0 == keyspace));
        }
        // In seeds that are not full, the clients use the newest shards.
        let (leader, shard) = leaders.into_iter().max_by_key(|(_, shard)| *shard)?;
        let others: Vec<usize> = (0..self.down.len()).filter(|node| *node != leader).collect();
        (!self.down.contains(&true) && others.len() > 1).then_some((leader, shard, others))
    }

    fn hold(&self, sim: &Sim<'_>, one: &[usize], other: &[usize]) {
        let names = |nodes: &[usize]| nodes.iter().map(|node| name(*node)).collect::<Vec<_>>();
        pairs(&names(one), &names(other)).for_each(|(one, other)| sim.hold(one, other));
    }

    /// Starts a fast restart. Returns false if it cannot start now.
    pub(super) fn begin_fast_restart(&mut self, now: u64) -> bool {
        let Some((leader, _, mut others)) = self.choose_target() else { return false };
        let deaf = others.swap_remove(self.rng.random_range(0..others.len()));
        self.world.state.lock().only_reads = true;
        self.act = Some(Scenario::Quiet { at: now + self.rng.random_range(100..400), leader, deaf, others });
        true
    }

    /// Starts the Figure 8 scenario. Returns false if it cannot start now.
    pub(super) fn begin_figure_eight(&mut self, sim: &Sim<'_>, now: u64) -> bool {
        let Some((leader, shard, mut rest)) = self.choose_target().filter(|(_, _, others)| others.len() == 4) else {
            return false;
        };
        let companion = rest.swap_remove(self.rng.random_range(0..rest.len()));
        self.hold(sim, &[leader, companion], &rest);
        self.act = Some(Scenario::Split { until: now + ELECTION_WAIT_MS, shard, cut: [leader, companion], rest });
        true
    }

    /// Starts to depose a leader, and ends the partitions and outages among the nodes. Returns false if it cannot start.
    pub(super) fn begin_depose(&mut self, sim: &mut Sim<'_>, now: u64) -> bool {
        if self.down.contains(&true) || self.copied.is_some() {
            return false;
        }
        let Some((leader, _)) = self.leader_of_lease_reads() else { return false };
        self.network.heal();
        let nodes: Vec<String> = (0..self.down.len()).map(name).collect();
        pairs(&nodes, &nodes).filter(|(one, other)| one < other).for_each(|(one, other)| sim.release(one, other));
        for peer in (0..nodes.len()).filter(|node| *node != leader) {
            self.crash(sim, peer);
            self.after(now, 1..20, End::Start(peer));
        }
        self.act = Some(Scenario::Rejoining { at: now + self.rng.random_range(REJOIN_MS) });
        true
    }

    /// Advances the current act, if there is one, by one simulated millisecond.
    pub(super) fn act(&mut self, sim: &mut Sim<'_>, now: u64) {
        self.act = match self.act.take() {
            Some(Scenario::Quiet { at, leader, deaf, others }) if at <= now => {
                self.hold(sim, &[leader], &[deaf]);
                Some(Scenario::Deaf { at: now + self.rng.random_range(900..2_000), leader, others })
            }
            Some(Scenario::Deaf { at, leader, others }) if at <= now => {
                self.hold(sim, &[leader], &others);
                for other in others {
                    self.crash(sim, other);
                    self.after(now, 1..20, End::Start(other));
                }
                Some(Scenario::Last { at: now + self.rng.random_range(700..1_500) })
            }
            Some(Scenario::Split { until, shard, cut, rest }) => self.split(sim, now, (until, shard, cut, rest)),
            Some(Scenario::Overwrites { at, cut: [old, companion], new, rest }) if at <= now => {
                self.crash(sim, new);
                self.hold(sim, &[old], &[companion]);
                for back in rest {
                    sim.release(name(companion), name(back));
                    self.after(now, 1..50, End::Start(back));
                }
                let at = now + self.rng.random_range(1_800..3_000);
                self.ends.insert((at, u64::MAX), End::Start(new));
                Some(Scenario::Last { at })
            }
            Some(Scenario::Last { at }) if at <= now => {
                self.world.state.lock().only_reads = false;
                let all = self.everyone();
                pairs(&all, &all).filter(|(one, other)| one < other).for_each(|(one, other)| sim.release(one, other));
                None
            }
            Some(Scenario::Rejoining { at }) if at <= now => match self.leader_of_lease_reads() {
                Some((leader, shard)) => {
                    let at = now + self.rng.random_range(DEPOSED_MS);
                    self.reset(leader, shard, ResetScope::Peers, at);
                    Some(Scenario::Deposed { at })
                }
                None => (now < at + ELECTION_WAIT_MS).then_some(Scenario::Rejoining { at }),
            },
            Some(Scenario::Deposed { at }) if at <= now => None,
            unchanged => unchanged,
        };
    }

    fn split(
        &mut self,
        sim: &mut Sim<'_>,
        now: u64,
        (until, shard, cut, mut rest): (u64, ShardId, [usize; 2], Vec<usize>),
    ) -> Option<Scenario> {
        let leaders = self.world.leaders();
        let leads = |node: &usize| leaders.contains(&(*node, shard));
        let Some(at) = rest.iter().position(leads) else {
            return Some(if now < until {
                Scenario::Split { until, shard, cut, rest }
            } else {
                Scenario::Last { at: now }
            });
        };
        // The new leader's first entries have not been replicated yet, and will reach only the old leader.
        let new = rest.swap_remove(at);
        for other in &rest {
            self.crash(sim, *other);
        }
        sim.release(name(cut[0]), name(new));
        Some(Scenario::Overwrites { at: now + self.rng.random_range(30..400), cut, new, rest })
    }
}
