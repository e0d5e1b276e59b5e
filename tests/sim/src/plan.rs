//! The choices that a seed makes before it runs: the cluster, its disks and links, the load, and the kinds of fault.
//!
//! Faults are drawn as a swarm (Groce et al., 2012): each seed disables some kinds, so that the remaining ones coincide
//! more often.
//!
//! Not here: when a fault happens (faults).

use std::time::Duration;

use kv_proto::levels::{FIRST, NEWEST};
use kv_workloads::environment::named_rng;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use crate::focus::Focus;
use crate::limits::Limits;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// A node crashes, loses its unsynced data, and restarts.
    Crash,
    /// All nodes crash at once.
    PowerLoss,
    /// A node shuts down gracefully and restarts.
    Restart,
    /// All nodes shut down gracefully at once, and restart after the last has stopped. No node may wait for another.
    StopAll,
    /// Nodes and clients are partitioned into two groups.
    Partition,
    /// The messages from one node to another are dropped, but not those in the other direction.
    OneWay,
    /// The messages between two nodes are held back, and later arrive all at once.
    Hold,
    /// The messages between all nodes are held back for longer than a lease lasts, so no election can succeed. Only seeds
    /// with the lease workload have this fault.
    HoldAll,
    /// A link gets slow.
    SlowLink,
    /// A link drops messages, which stalls the affected streams.
    Loss,
    /// A node's disk gets slow.
    SlowDisk,
    /// A leader's disk completes nothing for seconds. This and the next four kinds are the [`Kind::SICKNESSES`].
    HungDisk,
    /// The connections that the other nodes open to a leader are silent. Its own connections to them work.
    DropInbound,
    /// The connections that a leader opens to the other nodes are silent. Their connections to it work.
    DropOutbound,
    /// All packets from the other nodes to a leader are dropped.
    Deafen,
    /// All packets from a leader to the other nodes are dropped.
    Mute,
    /// The compactions of two nodes fall behind, so flow control limits writes. Only full seeds have this fault.
    Backlog,
    /// A node's wall clock jumps, by up to ten minutes.
    Clock,
    /// A node boots with a wall clock that is days off, and the clock is stepped later. Only seeds from [`WRONG_BOOTS`]
    /// on draw it.
    ClockBoot,
    /// A node's clocks run up to 10% faster than those of the others.
    Drift,
    /// The leader of a shard crashes.
    CrashLeader,
    /// The leader of a shard is partitioned from all other nodes, but not from clients.
    CutLeader,
    /// The connections between a leader and one follower are closed, and cannot be reopened for a while.
    ResetOne,
    /// Like [`Kind::ResetOne`], with all other nodes. Clients still reach the leader.
    ResetPeers,
    /// Like [`Kind::ResetOne`], with all other nodes and all gRPC clients.
    ResetAll,
    /// A leader is replaced after a false reset, while it gets lease reads: see `scenarios`.
    Depose,
    /// Followers restart at once while their leader holds a lease: see `scenarios`.
    FastRestart,
    /// An uncommitted entry is truncated at one replica and committed by another: see `scenarios`.
    FigureEight,
    /// A node's disk is rolled back to an older copy, and emptied later: see `copies`.
    OldDisk,
    /// A second process runs on a copy of a node's disk: see `copies`.
    CopiedDisk,
    /// All machines lose power, and every disk moves to another machine.
    NewAddresses,
    /// A shard's leadership is transferred.
    Transfer,
    /// A replica moves to another node.
    Move,
    /// A shard gets more or fewer voters for a while. Only seeds with a [`Focus`] draw this fault.
    Voters,
    /// A node is drained of leaders and replicas, and undrained later.
    Drain,
    /// The clients pause for long enough that shards hibernate.
    Silence,
    /// A shard is split. Only seeds of [`Shape::Splits`] draw this fault.
    Split,
    Merge,
}

impl Kind {
    /// The kinds that any seed may draw.
    pub(crate) const ALL: [Self; 23] = [
        Self::Crash,
        Self::PowerLoss,
        Self::Restart,
        Self::StopAll,
        Self::Partition,
        Self::OneWay,
        Self::Hold,
        Self::SlowLink,
        Self::Loss,
        Self::SlowDisk,
        Self::Clock,
        Self::Drift,
        Self::CrashLeader,
        Self::CutLeader,
        Self::FastRestart,
        Self::FigureEight,
        Self::OldDisk,
        Self::CopiedDisk,
        Self::NewAddresses,
        Self::Transfer,
        Self::Move,
        Self::Drain,
        Self::Silence,
    ];

    /// The faults that close the connections of a live leader.
    pub(crate) const FALSE_RESETS: [Self; 3] = [Self::ResetOne, Self::ResetPeers, Self::ResetAll];

    /// The faults that leave a node running but unable to work, as often as they are drawn.
    pub(crate) const SICKNESSES: [Self; 8] = [
        Self::HungDisk,
        Self::HungDisk,
        Self::DropInbound,
        Self::DropInbound,
        Self::DropOutbound,
        Self::DropOutbound,
        Self::Deafen,
        Self::Mute,
    ];

    /// The name in a seed's record.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Crash => "crash",
            Self::PowerLoss => "power_loss",
            Self::Restart => "restart",
            Self::StopAll => "stop_all",
            Self::Partition => "partition",
            Self::OneWay => "one_way",
            Self::Hold => "hold",
            Self::HoldAll => "hold_all",
            Self::SlowLink => "slow_link",
            Self::Loss => "loss",
            Self::SlowDisk => "slow_disk",
            Self::HungDisk => "hung_disk",
            Self::DropInbound => "drop_inbound",
            Self::DropOutbound => "drop_outbound",
            Self::Deafen => "deafen",
            Self::Mute => "mute",
            Self::Backlog => "backlog",
            Self::Clock => "clock",
            Self::ClockBoot => "clock_boot",
            Self::Drift => "drift",
            Self::CrashLeader => "crash_leader",
            Self::CutLeader => "cut_leader",
            Self::ResetOne => "reset_one",
            Self::ResetPeers => "reset_peers",
            Self::ResetAll => "reset_all",
            Self::Depose => "depose",
            Self::FastRestart => "fast_restart",
            Self::FigureEight => "figure_eight",
            Self::OldDisk => "old_disk",
            Self::CopiedDisk => "copied_disk",
            Self::NewAddresses => "new_addresses",
            Self::Transfer => "transfer",
            Self::Move => "move",
            Self::Voters => "voters",
            Self::Drain => "drain",
            Self::Silence => "silence",
            Self::Split => "split",
            Self::Merge => "merge",
        }
    }
}

/// The scenario of a seed, which its last digit selects. Four seeds in ten draw from all faults; the others target
/// known bugs of similar stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    /// Figure 8 of the Raft paper (Ongaro and Ousterhout, 2014): an entry of an earlier term is on a majority, and must
    /// not count as committed. Also, a client must get an unknown outcome for a write that only one replica truncated.
    FigureEight,
    /// Replicas move while others lag behind and need snapshots (openraft#1808: a stale membership survived one).
    Churn,
    /// Slow disks lose many unsynced writes at power cuts.
    LostTail,
    /// Leases against fast restarts, false resets and clocks that run at different speeds.
    Leases,
    /// Clocks that jump by minutes and run at different speeds.
    Clocks,
    /// Shards split and merge while nodes crash, disks lose unsynced writes and replicas move.
    Splits,
    /// Any fault.
    Any,
    /// One node at a time is sick while replicas move, and every shard must keep committing. These seeds have a range of
    /// their own instead of a digit, and a light load.
    Sick,
}

impl Shape {
    /// The shape of a seed.
    pub(crate) fn of(seed: u64) -> Self {
        match seed % 10 {
            _ if (SICK..SICK + FULL).contains(&seed) => Self::Sick,
            0 => Self::FigureEight,
            1 => Self::Churn,
            2 => Self::LostTail,
            3 => Self::Leases,
            4 => Self::Clocks,
            5 => Self::Splits,
            _ => Self::Any,
        }
    }

    /// The last digit of the seeds of the shape with this name.
    pub(crate) fn digit(name: &str) -> Option<u64> {
        ["figure-8", "churn", "lost-tail", "leases", "clocks", "splits", "any"]
            .iter()
            .position(|shape| *shape == name)
            .and_then(|at| u64::try_from(at).ok())
    }

    /// Adapts a plan to this shape.
    fn apply(self, plan: &mut Plan) {
        let millis = Duration::from_millis;
        match self {
            Self::Any => {}
            Self::Sick => {
                (plan.nodes, plan.clients, plan.upgrades, plan.lease_one_in) = (5, 2, false, 1);
                plan.replicas = if plan.rng("replicas").random_bool(0.15) { 5 } else { 3 };
                plan.watchers = plan.watchers.min(1);
                plan.pace = millis(400);
                // A healed node must catch up before the next one falls sick.
                plan.snapshot_bytes_per_second = 64 << 20;
                plan.kinds = vec![Kind::Move, Kind::Move, Kind::Transfer];
                plan.gap = plan.gap.max(millis(2_000));
            }
            Self::FigureEight => {
                (plan.nodes, plan.replicas, plan.clients, plan.plain_clients) = (5, 5, 4, 3);
                plan.pace = plan.pace.min(millis(20));
                plan.kinds = vec![Kind::CrashLeader, Kind::CutLeader, Kind::FigureEight, Kind::FigureEight];
            }
            Self::Churn => {
                plan.nodes = 5;
                plan.log_entries_kept %= 10;
                plan.flush_interval = plan.flush_interval.min(millis(1_000));
                plan.kinds = vec![Kind::Move, Kind::Move, Kind::Drain, Kind::SlowLink, Kind::Crash, Kind::CutLeader];
                plan.gap = plan.gap.min(millis(800));
                plan.snapshot_bytes_per_second = plan.snapshot_bytes_per_second.min(8 << 10);
            }
            Self::LostTail => {
                plan.pace = plan.pace.min(millis(10));
                plan.fsync *= 20;
                plan.kinds = vec![Kind::PowerLoss, Kind::Crash, Kind::CrashLeader, Kind::SlowDisk];
            }
            Self::Leases => {
                plan.nodes = 3;
                plan.pace = plan.pace.min(millis(10));
                plan.lease_one_in = 1;
                plan.kinds = vec![Kind::FastRestart, Kind::FastRestart, Kind::Drift, Kind::CutLeader];
            }
            Self::Splits => {
                (plan.shards, plan.upgrades, plan.keys) = (1, false, plan.keys.max(6));
                plan.gap = plan.gap.min(millis(900));
                plan.kinds =
                    vec![Kind::Split, Kind::Split, Kind::Split, Kind::CrashLeader, Kind::PowerLoss, Kind::CutLeader];
                plan.kinds.extend([Kind::Merge, Kind::Merge]);
                plan.kinds.extend([Kind::Move, Kind::Transfer, Kind::SlowDisk, Kind::Crash]);
            }
            Self::Clocks => {
                plan.lease_one_in = 2;
                plan.kinds = vec![Kind::Clock, Kind::Drift, Kind::CutLeader, Kind::Crash, Kind::Transfer];
            }
        }
    }
}

/// The parameters of one seed's run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// Determines all other fields.
    pub(crate) seed: u64,
    /// The simulated milliseconds with faults.
    pub(crate) ticks: u64,
    pub(crate) nodes: usize,
    pub(crate) clients: usize,
    /// This many clients write without kv-client: they send each write once, without a session, and record the
    /// response.
    pub(crate) plain_clients: usize,
    /// This many further clients write batches across shards, without reading first.
    pub(crate) batch_clients: usize,
    /// The number of watchers.
    pub(crate) watchers: usize,
    pub(crate) shards: u32,
    /// The replicas of each shard that the register clients use. With 3, they use the default keyspace.
    pub(crate) replicas: u32,
    /// The number of contended keys.
    pub(crate) keys: u32,
    /// The longest pause of a client between two requests.
    pub(crate) pace: Duration,
    /// One in this many reads is a lease read; 0 means none.
    pub(crate) lease_one_in: u32,
    /// The longest latency of a message.
    pub(crate) latency: Duration,
    /// The longest fsync of a healthy disk.
    pub(crate) fsync: Duration,
    pub(crate) flush_interval: Duration,
    pub(crate) log_entries_kept: u64,
    pub(crate) hibernate_after: Duration,
    pub(crate) kinds: Vec<Kind>,
    /// The mean time between two faults.
    pub(crate) gap: Duration,
    /// Often so low that the log grows for seconds during a snapshot transfer.
    pub(crate) snapshot_bytes_per_second: u64,
    /// The bytes that logs keep for replicas that catch up. With 0, lagging replicas get snapshots.
    pub(crate) log_bytes_held: u64,
    /// The bytes that each log normally keeps, unless that is the default. A lagging replica is served from these too.
    pub(crate) log_bytes_kept: Option<u64>,
    /// The cluster begins at `old_level`. A node that starts may run the old build or the new one, until the level is
    /// raised.
    pub(crate) upgrades: bool,
    /// The highest feature level that the old build supports.
    pub(crate) old_level: u32,
    /// Nodes boot with wrong clocks, and clients check that no key expires early.
    pub(crate) wrong_boots: bool,
    /// Only a seed with a focus has stalls, and faults that react to events.
    pub(crate) focus: Option<Focus>,
    /// Random faults pause after a reaction, because they would mostly undo the state that it has created.
    pub(crate) has_respites: bool,
    /// Logs are purged after every flush, however few entries that frees.
    pub(crate) purges_eagerly: bool,
    /// The wall clock of each machine is this many milliseconds ahead throughout the run.
    pub(crate) skews_ms: Vec<i64>,
    /// Only a seed with a focus lowers any, once its workloads are chosen.
    pub(crate) limits: Limits,
}

/// Seeds from here on may have watchers. Lower seeds have none, because another client would change their runs.
const WATCHED: u64 = 1 << 48;

/// Seeds from here on may boot nodes with wrong clocks. Lower seeds keep their plans.
const WRONG_BOOTS: u64 = 1 << 49;

/// Seeds from here on are [full](Plan::is_full). Lower seeds keep their plans.
pub(crate) const FULL: u64 = 1 << 50;

/// Seeds from here on [have resets](Plan::has_resets), and are full from `RESETS + FULL` on. Lower seeds keep their
/// plans.
const RESETS: u64 = 1 << 51;

/// Seeds from here on have a [`Focus`] if they are full, which they are from `STALLS + FULL` on, or if their shape is
/// [`Shape::Splits`]. Lower seeds keep their plans.
pub(crate) const STALLS: u64 = 1 << 52;

/// Seeds from here on have [`Shape::Sick`]. From `SICK + FULL` on they are full instead, and may have a sick node. Fresh
/// seeds are drawn from there. Lower seeds keep their plans.
pub(crate) const SICK: u64 = STALLS + RESETS;

/// Two clocks with opposite skews still agree within `clock_offset_max`.
const SKEW_MS_MAX: i64 = 220;

/// The range keyspace of a full seed.
pub(crate) const RANGE_KEYSPACE: &str = "ordered";

/// The workload that needs nodes with a cluster secret.
pub(crate) const ENCRYPTION: &str = "encryption";
pub(crate) const ENCRYPTION_SHARE: f64 = 0.2;

/// The workload of sorted loads and large range deletions, and its keyspace.
pub(crate) const BULK: &str = "bulk";
pub(crate) const BULK_SHARE: f64 = 0.3;

impl Plan {
    /// The keyspace of the register clients.
    pub(crate) fn keyspace(&self) -> &'static str {
        if self.replicas == 3 { "default" } else { "wide" }
    }

    /// Whether the seed has workloads, an upgrade, splits, merges, and the required faults besides its shape.
    pub(crate) fn is_full(&self) -> bool {
        (FULL..RESETS).contains(&self.seed)
            || (RESETS + FULL..STALLS).contains(&self.seed)
            || self.seed >= STALLS + FULL && self.shape() != Shape::Sick
    }

    pub(crate) fn shape(&self) -> Shape {
        Shape::of(self.seed)
    }

    /// Whether the seed may have false resets and silent crashes, and switches fast failover. An upgrade ends only in a
    /// full seed, so other seeds with one never reach the feature level.
    pub(crate) fn has_resets(&self) -> bool {
        self.seed >= RESETS && (self.is_full() || !self.upgrades)
    }

    /// Whether encryption at rest is turned on during the run.
    pub(crate) fn encrypts(&self) -> bool {
        self.draws(ENCRYPTION, ENCRYPTION_SHARE)
    }

    /// A source of randomness that depends only on the seed and the name.
    pub(crate) fn rng(&self, name: &str) -> StdRng {
        named_rng(self.seed, name)
    }

    /// Whether this seed is among the given share of full seeds that have the named feature.
    pub(crate) fn draws(&self, name: &str, share: f64) -> bool {
        self.is_full() && self.rng(name).random_bool(share)
    }

    pub(crate) fn draw(seed: u64, ticks: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let millis = Duration::from_millis;
        let mut kinds = Kind::ALL.to_vec();
        kinds.shuffle(&mut rng);
        kinds.truncate(rng.random_range(3..=9));
        kinds.sort();
        let mut plan = Self {
            seed,
            ticks,
            nodes: if rng.random_bool(0.4) { 3 } else { rng.random_range(4..=5) },
            clients: rng.random_range(2..=4),
            plain_clients: rng.random_range(0..=1),
            batch_clients: 0,
            watchers: 0,
            shards: rng.random_range(1..=3),
            replicas: 3,
            keys: rng.random_range(2..=8),
            pace: millis(rng.random_range(5..=60)),
            lease_one_in: if rng.random_bool(0.5) { 3 } else { 0 },
            latency: millis(rng.random_range(1..=10)),
            fsync: Duration::from_micros(rng.random_range(200..=5_000)),
            flush_interval: millis(rng.random_range(500..=4_000)),
            log_entries_kept: if rng.random_bool(0.7) { rng.random_range(0..=50) } else { 10_000 },
            hibernate_after: millis(rng.random_range(700..=2_000)),
            kinds,
            gap: millis(rng.random_range(200..=2_500)),
            snapshot_bytes_per_second: if rng.random_bool(0.5) { rng.random_range(1..=32) << 10 } else { 64 << 20 },
            log_bytes_held: if rng.random_bool(0.3) { 0 } else { 64 << 20 },
            log_bytes_kept: None,
            upgrades: rng.random_bool(0.4),
            old_level: FIRST,
            wrong_boots: false,
            focus: None,
            purges_eagerly: false,
            has_respites: false,
            skews_ms: Vec::new(),
            limits: Limits::default(),
        };
        if seed >= WATCHED {
            plan.watchers = rng.random_range(0..=2);
        }
        let shape = Shape::of(seed);
        shape.apply(&mut plan);
        plan.wrong_boots =
            seed >= WRONG_BOOTS && (shape == Shape::Clocks || shape == Shape::Any && rng.random_bool(0.5));
        if plan.wrong_boots {
            plan.kinds.push(Kind::ClockBoot);
        }
        if plan.is_full() {
            plan.upgrades = true;
            // From the previous level, most features are in use during the upgrade.
            plan.old_level = if rng.random_bool(0.6) { NEWEST - 1 } else { rng.random_range(FIRST..NEWEST) };
        }
        if plan.has_resets() {
            if shape == Shape::Leases {
                plan.kinds.extend([Kind::Depose; 3]);
                plan.kinds.extend(Kind::FALSE_RESETS);
            } else if matches!(shape, Shape::Clocks | Shape::Any) {
                let kinds = Kind::FALSE_RESETS.into_iter().chain([Kind::Depose]);
                plan.kinds.extend(kinds.filter(|_| rng.random_bool(0.25)));
            }
        }
        if plan.encrypts() {
            // A node with an empty disk needs TLS to join, which is not simulated.
            plan.kinds.retain(|kind| *kind != Kind::OldDisk);
        }
        if seed >= STALLS && (plan.is_full() || shape == Shape::Splits) {
            plan.draw_focus();
        }
        plan
    }

    /// Chooses a focus, and adapts the plan to it.
    fn draw_focus(&mut self) {
        let mut rng = self.rng("focus");
        let focus = Focus::ALL.choose(&mut rng).copied().unwrap_or(Focus::Mixed);
        self.focus = Some(focus);
        self.has_respites = focus != Focus::Mixed && rng.random_bool(0.75);
        let mut has = |other| rng.random_bool(focus.weight(other));
        let [has_absence, has_voters, has_merges] = [Focus::Absence, Focus::Voters, Focus::Merges].map(&mut has);
        self.purges_eagerly = has_absence || rng.random_bool(0.3);
        if has_absence {
            (self.log_entries_kept, self.log_bytes_kept, self.log_bytes_held) = (0, Some(1), 0);
            self.flush_interval = self.flush_interval.min(Duration::from_millis(700));
        }
        if has_voters {
            // A shard with two voters cannot lose a disk.
            self.kinds.retain(|kind| *kind != Kind::OldDisk);
            self.kinds.extend(vec![Kind::Voters; self.kinds.len()]);
        }
        if has_merges {
            self.watchers = 2;
            self.keys = self.keys.max(6);
            self.batch_clients = 4;
            // Two catalogs divide a batch differently, and both across shards, only around a merge of three shards.
            self.shards = self.shards.max(2);
        } else if rng.random_bool(0.5) {
            self.skews_ms = (0..self.nodes).map(|_| rng.random_range(-SKEW_MS_MAX..=SKEW_MS_MAX)).collect();
        }
    }
}
