//! A schedule lists the faults of a storm, with their start times and durations. It has a text format:
//!
//! ```text
//! kv-nemesis 1
//! seed 42
//! nodes 4
//! seconds 60
//! # seconds since the start, the fault, its target, its duration
//! 2.0 kill leader for 3.0
//! 3.5 isolate 2 for 4.0
//! 9.0 kill-all for 1.0
//! 12.0 transfer
//! ```
//!
//! Invariants: parsing a printed schedule yields the same schedule; faults may overlap; all end before `seconds`.
//!
//! Not here: the implementation of each fault (action).

use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

/// The format's version.
const VERSION: u32 = 1;

/// A schedule ends with this time without faults, which exposes any lasting effect of the last one.
const QUIET_END: Duration = Duration::from_secs(2);

/// The mean interval between the starts of two faults. A minute must have room for every kind.
const MEAN_INTERVAL_SECONDS: f64 = 1.5;

/// In a schedule that checks progress, the longest time until every shard has accepted a write.
pub const PROGRESS_TIMEOUT: Duration = Duration::from_secs(8);
/// By how much a sickness outlasts [`PROGRESS_TIMEOUT`].
const OVERRUN_SECONDS: f64 = 1.5;
/// The time in which a healed node reconnects and catches up, before the next one falls sick.
const REST_SECONDS: f64 = 4.0;
/// How often an alternating node falls sick, and how long it then stays sick and well.
const FLAPS: u32 = 3;
const FLAP_SICK_SECONDS: f64 = 4.5;
const FLAP_WELL_SECONDS: f64 = 1.5;

/// The faults of one storm.
#[derive(Clone, Debug, PartialEq)]
pub struct Schedule {
    /// The seed of the schedule and of the load.
    pub seed: u64,
    /// The size of the cluster.
    pub nodes: usize,
    /// How long the load runs.
    pub length: Duration,
    /// The keyspace whose leaders and shards the faults hit, from the line `keyspace NAME`. Empty for all keyspaces.
    pub keyspace: String,
    /// Whether every shard must keep accepting writes, from the line `check progress`. The faults must then leave each
    /// shard a healthy majority.
    pub checks_progress: bool,
    /// Sorted by start time.
    pub steps: Vec<Step>,
}

/// One fault.
#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    /// The time since the start of the storm.
    pub at: Duration,
    /// The kind of fault.
    pub kind: Kind,
    /// The node, for the kinds that need one.
    pub target: Option<Target>,
    /// The duration; zero for an instantaneous fault.
    pub lasts: Duration,
}

/// The node that a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The node with this number.
    Node(usize),
    /// The node that leads most shards when the fault begins.
    Leader,
}

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident $name:literal $target:literal $lasts:literal;)+) => {
        /// A kind of fault.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Kind {
            $($(#[$doc])* $kind,)+
        }

        impl Kind {
            /// All kinds.
            pub const ALL: &'static [Self] = &[$(Self::$kind),+];

            /// The name in the text format.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)+
                }
            }

            /// Whether the fault hits one node.
            #[must_use]
            pub fn has_target(self) -> bool {
                match self {
                    $(Self::$kind => $target,)+
                }
            }

            /// The longest duration in seconds; 0 for an instantaneous fault.
            #[must_use]
            pub fn lasts_max(self) -> f64 {
                match self {
                    $(Self::$kind => $lasts,)+
                }
            }
        }
    };
}

kinds! {
    /// SIGKILL, and a start afterwards.
    Kill "kill" true 5.0;
    /// SIGKILL to all nodes at once, and a start of all.
    KillAll "kill-all" false 1.5;
    /// SIGSTOP and SIGCONT.
    Pause "pause" true 5.0;
    /// SIGSTOP to all nodes, which then continue with the same leaders. No other fault begins or ends meanwhile, so
    /// random schedules do not draw it.
    PauseAll "pause-all" false 0.0;
    /// SIGTERM, and a start at once.
    Restart "restart" true 0.0;
    /// SIGKILL, and a start with a wall clock ten minutes ahead or behind. A second restart restores the clock.
    ClockJump "clock-jump" true 6.0;
    /// SIGKILL, and a start with a wall clock more than a day off. The clock is later stepped, without a restart.
    ClockBoot "clock-boot" true 8.0;
    /// SIGKILL, and a start with clocks that run 5% too fast or too slow. A second restart restores them.
    ClockDrift "clock-drift" true 6.0;
    /// The node is partitioned from all other nodes, in both directions. Clients still reach every node.
    Isolate "isolate" true 6.0;
    /// The node's messages to other nodes are dropped.
    Mute "mute" true 5.0;
    /// The messages of other nodes to the node are dropped.
    Deafen "deafen" true 5.0;
    /// The node is unreachable for clients, but not for other nodes.
    CutClients "cut-clients" true 5.0;
    /// The node is partitioned from all other nodes and from clients.
    CutOff "cut-off" true 5.0;
    /// The connections that other nodes open to the node are silent, while its own connections to them work.
    DropInbound "drop-inbound" true 5.0;
    /// The connections that the node opens to other nodes are silent, while their connections to it work.
    DropOutbound "drop-outbound" true 5.0;
    /// All syncs of the node wait. A schedule cannot combine this with faults of clocks, so random ones do not draw it.
    HangDisk "hang-disk" true 5.0;
    /// All traffic to and from the node is delayed by 60 ms.
    Slow "slow" true 6.0;
    /// The node's links to other nodes are limited to 256 KiB/s.
    Throttle "throttle" true 6.0;
    /// Each chunk on every link is delayed by up to 40 ms at random, so that streams overtake each other.
    Jitter "jitter" false 6.0;
    /// All connections to the node stay open, but no longer carry data.
    HalfOpen "half-open" true 0.0;
    /// All connections to the node are closed.
    Reset "reset" true 0.0;
    /// New connections to the node are closed at once.
    Refuse "refuse" true 4.0;
    /// A false reset: the connections between the node and one of its followers are closed in both directions. New ones
    /// are closed at once or get no answer.
    ResetOne "reset-one" true 3.0;
    /// A false reset between all other nodes and the leader that serves the workload `lease_reads`, or the busiest
    /// leader of the schedule's keyspace. Clients still reach it.
    ResetPeers "reset-peers" false 2.0;
    /// A false reset between the node and all other nodes and clients.
    ResetAll "reset-all" true 2.0;
    /// Every keyspace with fast failover turns it off, and every other turns it on.
    SwitchFailover "switch-failover" false 0.0;
    /// The node's filesystem is filled until it takes no writes.
    FillDisk "fill-disk" true 4.0;
    /// A shard's leadership is transferred to another replica.
    Transfer "transfer" false 0.0;
    /// A replica moves to a node without one of that shard: learner, snapshot, joint consensus, removal.
    Move "move" false 0.0;
    /// A shard is split.
    Split "split" false 0.0;
    /// A shard is merged with the next one.
    Merge "merge" false 0.0;
}

impl Kind {
    /// The faults that leave a node running but unable to work.
    pub const SICKNESSES: [Self; 5] = [Self::HangDisk, Self::DropInbound, Self::DropOutbound, Self::Deafen, Self::Mute];

    /// The faults that [`Schedule::random`] leaves out.
    const NOT_RANDOM: [Self; 4] = [Self::PauseAll, Self::HangDisk, Self::DropInbound, Self::DropOutbound];
}

impl Schedule {
    /// Draws a schedule from a seed: overlapping faults of nearly all kinds, each about as often.
    #[must_use]
    pub fn random(seed: u64, nodes: usize, length: Duration) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let (mut steps, mut at, mut bag) = (vec![], 1.0, vec![]);
        while at + QUIET_END.as_secs_f64() < length.as_secs_f64() {
            if bag.is_empty() {
                bag = Kind::ALL.iter().copied().filter(|kind| !Kind::NOT_RANDOM.contains(kind)).collect();
            }
            let kind = bag.swap_remove(random.random_range(0..bag.len()));
            let target = kind.has_target().then(|| match random.random_range(0..10) {
                0..5 => Target::Leader,
                _ => Target::Node(random.random_range(1..=nodes)),
            });
            let left = length.as_secs_f64() - QUIET_END.as_secs_f64() - at;
            let lasts = (kind.lasts_max() * random.random_range(0.3..1.0)).min(left);
            steps.push(Step { at: tenths(at), kind, target, lasts: tenths(lasts) });
            at += random.random_range(0.2..2.0 * MEAN_INTERVAL_SECONDS);
        }
        Self { seed, nodes, length, keyspace: String::new(), checks_progress: false, steps }
    }

    /// Draws a schedule in which one node at a time is sick for longer than [`PROGRESS_TIMEOUT`], or alternates between
    /// sick and well. Meanwhile replicas move and fast failover is switched. It checks progress.
    #[must_use]
    pub fn sick_nodes(seed: u64, nodes: usize, length: Duration) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let step = |at, kind, target, lasts| Step { at: tenths(at), kind, target, lasts: tenths(lasts) };
        let mut steps: Vec<Step> = Vec::new();
        let mut bag: Vec<(Kind, u32)> = Vec::new();
        let mut at = REST_SECONDS;
        loop {
            if bag.is_empty() {
                let flapping = Kind::SICKNESSES.choose(&mut random).map(|kind| (*kind, FLAPS));
                bag = Kind::SICKNESSES.into_iter().map(|kind| (kind, 1)).chain(flapping).collect();
            }
            let (kind, times) = bag.swap_remove(random.random_range(0..bag.len()));
            let (target, sick, well) = if times == 1 {
                (Target::Leader, PROGRESS_TIMEOUT.as_secs_f64() + OVERRUN_SECONDS, 0.0)
            } else {
                (Target::Node(random.random_range(1..=nodes)), FLAP_SICK_SECONDS, FLAP_WELL_SECONDS)
            };
            let end = at + f64::from(times) * (sick + well) - well;
            if end + QUIET_END.as_secs_f64() > length.as_secs_f64() {
                break;
            }
            steps.extend(random.random_bool(0.5).then(|| step(at - 1.0, Kind::SwitchFailover, None, 0.0)));
            steps.extend((0..times).map(|turn| step(at + f64::from(turn) * (sick + well), kind, Some(target), sick)));
            // One move is under way when the node falls sick, and another begins soon after. A request may take seconds,
            // and must not delay the end of the sickness.
            steps.extend([at - 0.2, at + random.random_range(1.0..3.0)].map(|at| step(at, Kind::Move, None, 0.0)));
            at = end + REST_SECONDS;
        }
        steps.sort_by_key(|step| step.at);
        Self { seed, nodes, length, keyspace: String::new(), checks_progress: true, steps }
    }

    /// Parses the text format.
    ///
    /// # Errors
    /// Names the first invalid line.
    pub fn parse(text: &str) -> Result<Self> {
        let mut schedule = Self {
            seed: 0,
            nodes: 3,
            length: Duration::ZERO,
            keyspace: String::new(),
            checks_progress: false,
            steps: vec![],
        };
        let lines = text.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
        let mut lines = lines.enumerate().filter(|(_, line)| !line.is_empty());
        let (_, first) = lines.next().context("the schedule is empty")?;
        ensure!(first == format!("kv-nemesis {VERSION}"), "the first line is {first:?}, not kv-nemesis {VERSION}");
        for (number, line) in lines {
            schedule.line(line).with_context(|| format!("line {}: {line:?}", number + 1))?;
        }
        ensure!(!schedule.length.is_zero(), "the line `seconds` is missing");
        schedule.steps.sort_by_key(|step| step.at);
        Ok(schedule)
    }

    fn line(&mut self, line: &str) -> Result<()> {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words.as_slice() {
            ["seed", seed] => self.seed = seed.parse()?,
            ["nodes", nodes] => self.nodes = nodes.parse()?,
            ["seconds", seconds] => self.length = Duration::try_from_secs_f64(seconds.parse()?)?,
            ["keyspace", name] => self.keyspace = (*name).to_owned(),
            ["check", "progress"] => self.checks_progress = true,
            [at, kind, rest @ ..] => self.steps.push(step(at, kind, rest)?),
            [_] | [] => bail!("the line has only one word"),
        }
        Ok(())
    }
}

fn step(at: &str, kind: &str, rest: &[&str]) -> Result<Step> {
    let at = Duration::try_from_secs_f64(at.parse()?)?;
    let kind = Kind::ALL.iter().copied().find(|known| known.name() == kind).context("no such fault")?;
    let (target, lasts) = match rest {
        [] => (None, None),
        ["for", lasts] => (None, Some(lasts)),
        [target] => (Some(target), None),
        [target, "for", lasts] => (Some(target), Some(lasts)),
        _ => bail!("not `TIME FAULT [NODE] [for SECONDS]`"),
    };
    let target = target.map(|name| match *name {
        "leader" => Ok(Target::Leader),
        number => number.parse().map(Target::Node),
    });
    let (target, lasts) = (target.transpose()?, lasts.map_or(Ok(0.0), |lasts| lasts.parse())?);
    ensure!(
        target.is_some() == kind.has_target(),
        "this fault {} node",
        if kind.has_target() { "needs a" } else { "takes no" }
    );
    Ok(Step { at, kind, target, lasts: Duration::try_from_secs_f64(lasts)? })
}

fn tenths(seconds: f64) -> Duration {
    Duration::from_millis(100) * ((seconds.max(0.0) * 10.0).round() as u32)
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "kv-nemesis {VERSION}\nseed {}\nnodes {}", self.seed, self.nodes)?;
        writeln!(f, "seconds {}", self.length.as_secs_f64())?;
        if !self.keyspace.is_empty() {
            writeln!(f, "keyspace {}", self.keyspace)?;
        }
        if self.checks_progress {
            writeln!(f, "check progress")?;
        }
        self.steps.iter().try_for_each(|step| writeln!(f, "{:.1} {step}", step.at.as_secs_f64()))
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.kind.name())?;
        match self.target {
            Some(Target::Leader) => write!(f, " leader")?,
            Some(Target::Node(number)) => write!(f, " {number}")?,
            None => {}
        }
        if self.lasts.is_zero() { Ok(()) } else { write!(f, " for {:.1}", self.lasts.as_secs_f64()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn a_random_schedule_follows_its_seed_and_round_trips_through_text() {
        let schedule = Schedule::random(7, 4, Duration::from_secs(60));
        assert_eq!(schedule, Schedule::random(7, 4, Duration::from_secs(60)));
        assert_ne!(schedule, Schedule::random(8, 4, Duration::from_secs(60)));
        assert_eq!(Schedule::parse(&schedule.to_string()).unwrap(), schedule);
        let aimed = Schedule { keyspace: "etcd".to_owned(), ..schedule };
        assert_eq!(Schedule::parse(&aimed.to_string()).unwrap(), aimed);
    }

    #[test]
    fn a_schedule_of_a_minute_has_every_kind_and_overlapping_faults() {
        for seed in 0..50 {
            let steps = Schedule::random(seed, 4, Duration::from_secs(60)).steps;
            let kinds: BTreeSet<Kind> = steps.iter().map(|step| step.kind).collect();
            assert_eq!(kinds.len(), Kind::ALL.len() - Kind::NOT_RANDOM.len(), "seed {seed}");
            let overlaps = steps.iter().zip(steps.iter().skip(1)).filter(|(one, next)| next.at < one.at + one.lasts);
            assert!(overlaps.count() >= 5, "seed {seed}");
            assert!(steps.iter().all(|step| step.at + step.lasts <= Duration::from_secs(58)), "seed {seed}");
        }
    }

    #[test]
    fn a_schedule_of_sick_nodes_has_every_sickness_and_one_at_a_time() {
        for seed in 0..50 {
            let schedule = Schedule::sick_nodes(seed, 5, Duration::from_secs(90));
            assert_eq!(Schedule::parse(&schedule.to_string()).unwrap(), schedule);
            let sick: Vec<&Step> = schedule.steps.iter().filter(|step| Kind::SICKNESSES.contains(&step.kind)).collect();
            let lasting = sick.iter().filter(|step| step.lasts > PROGRESS_TIMEOUT).map(|step| step.kind);
            assert_eq!(lasting.collect::<BTreeSet<_>>(), BTreeSet::from(Kind::SICKNESSES), "seed {seed}");
            assert_eq!(sick.len(), Kind::SICKNESSES.len() + FLAPS as usize, "seed {seed}");
            assert!(
                sick.iter().zip(sick.iter().skip(1)).all(|(one, next)| one.at + one.lasts < next.at),
                "seed {seed}"
            );
        }
    }

    #[test]
    fn an_invalid_schedule_is_refused() {
        for bad in [
            "",
            "kv-nemesis 2\nseconds 1",
            "kv-nemesis 1",
            "kv-nemesis 1\nseconds 1\n1.0 explode 1",
            "kv-nemesis 1\nseconds 1\n1.0 kill",
            "kv-nemesis 1\nseconds 1\n1.0 kill-all 2",
            "kv-nemesis 1\nseconds 1\n1.0 kill 1 until 3",
        ] {
            assert!(Schedule::parse(bad).is_err(), "{bad:?}");
        }
    }
}
