//! The focus of a seed with stalls: the faults that react to events of the cluster.
//!
//! A fault at a random time rarely falls between two steps of a split, a merge or a change of voters, and several
//! such faults almost never do. A [`Rule`] therefore starts a fault at an event, with some probability.
//!
//! Not here: reporting the events (stalls); starting the faults (`faults::reactions`).

/// An event of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cue {
    /// A leader is about to propose a split.
    SplitProposed,
    /// The first follower has logged a split.
    SplitLogged,
    /// The first replica has applied a split.
    SplitApplied,
    /// A leader is about to freeze the source of a merge.
    FreezeProposed,
    /// A leader has logged a joint configuration.
    JointLogged,
    /// A replica has installed a snapshot.
    SnapshotInstalled,
}

/// A fault that concerns the replica of a [`Cue`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reaction {
    /// The replica stops applying, while it still appends and votes.
    Lag,
    /// The replica's node stalls when it creates replicas or receives snapshots.
    StallCatchUp,
    /// All nodes stall briefly between the steps of a merge.
    StallMerge,
    /// A random node keeps its old catalog, while it still serves clients.
    StallCatalog,
    /// The clock of the replica's node steps ahead for a while, within `clock_offset_max`.
    StepClock,
    /// The replica's node crashes within a round trip.
    Crash,
    /// The replica's node receives nothing from the other nodes, which still receive its messages.
    Deafen,
    /// Another node with a replica of the shard crashes.
    CrashPeer,
    /// Soon afterwards, the replica is asked to lead.
    Lead,
    /// Soon afterwards, a random replica is asked to lead.
    Transfer,
    /// Soon afterwards, the catalog's leadership moves, and with it the controller.
    MoveController,
    /// Soon afterwards, the shard is merged with the next one.
    Merge,
}

/// With this probability, the cue starts all of the reactions.
pub(crate) struct Rule {
    pub(crate) cue: Cue,
    pub(crate) probability: f64,
    pub(crate) reactions: &'static [Reaction],
}

/// What a seed with stalls concentrates on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Focus {
    /// Replicas apply range changes late, while leaders move and shards merge.
    LateApply,
    /// Replicas miss range changes, and return when the logs are purged.
    Absence,
    /// Voters are added and removed, and those changes are interrupted.
    Voters,
    /// Watched shards merge slowly, beside transactions and between nodes whose clocks and catalogs differ.
    Merges,
    /// The rules of all other foci, each less often.
    Mixed,
}

impl Focus {
    pub(crate) const ALL: [Self; 5] = [Self::LateApply, Self::Absence, Self::Voters, Self::Merges, Self::Mixed];

    /// The probability with which a seed of this focus follows a rule of `other`.
    pub(crate) fn weight(self, other: Self) -> f64 {
        match self {
            Self::Mixed => 0.25,
            Self::LateApply | Self::Absence | Self::Voters | Self::Merges => f64::from(self == other),
        }
    }

    pub(crate) fn rules(self) -> &'static [Rule] {
        use Reaction::{
            Crash, CrashPeer, Deafen, Lag, Lead, Merge, MoveController, StallCatalog, StallCatchUp, StallMerge,
            StepClock, Transfer,
        };
        match self {
            Self::LateApply => &[
                Rule { cue: Cue::SplitLogged, probability: 0.9, reactions: &[Lag, Lead] },
                Rule { cue: Cue::FreezeProposed, probability: 0.7, reactions: &[MoveController] },
                Rule { cue: Cue::SplitApplied, probability: 0.9, reactions: &[Merge] },
            ],
            Self::Absence => &[
                Rule { cue: Cue::SplitProposed, probability: 0.9, reactions: &[CrashPeer] },
                Rule { cue: Cue::SplitLogged, probability: 0.9, reactions: &[Deafen] },
                Rule { cue: Cue::SplitLogged, probability: 0.1, reactions: &[Crash] },
                Rule { cue: Cue::SnapshotInstalled, probability: 0.8, reactions: &[StallCatchUp] },
            ],
            Self::Voters => &[
                Rule { cue: Cue::JointLogged, probability: 0.3, reactions: &[Crash] },
                Rule { cue: Cue::JointLogged, probability: 0.15, reactions: &[Lag] },
                Rule { cue: Cue::JointLogged, probability: 0.15, reactions: &[Deafen] },
            ],
            Self::Merges => &[
                Rule { cue: Cue::SplitApplied, probability: 0.9, reactions: &[Transfer, Merge] },
                Rule { cue: Cue::FreezeProposed, probability: 0.9, reactions: &[StallMerge, StepClock] },
                Rule { cue: Cue::FreezeProposed, probability: 0.6, reactions: &[StallCatalog] },
                Rule { cue: Cue::SplitProposed, probability: 0.2, reactions: &[StallCatalog] },
            ],
            Self::Mixed => &[],
        }
    }
}
