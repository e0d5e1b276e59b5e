//! The capacity report: its JSON document, and the wording that kvctl and the console share.
//!
//! Not here: computing the figures (`failure`, `growth`).

use std::fmt;

use schemars::JsonSchema;
use serde::Serialize;

use crate::human;

/// A cluster's headroom, and the nodes that it needs for more load.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct CapacityView {
    /// The factor by which requests, data and connections grow in `grown` and `sizing`.
    pub times: f64,
    /// The measured reads and writes.
    pub requests_per_second: f64,
    /// The measured use.
    pub now: CapacityScenario,
    /// For each resource, the worst result of losing one node.
    pub node_lost: CapacityScenario,
    /// For each resource, the worst result of losing one zone; null if no node has a zone.
    pub zone_lost: Option<CapacityScenario>,
    /// The grown load on the present nodes.
    pub grown: CapacityScenario,
    /// The nodes needed for the grown load.
    pub sizing: Sizing,
    /// The limits of this report.
    pub notes: Vec<CapacityNote>,
    /// How each resource was measured.
    pub basis: Vec<CapacityBasis>,
}

impl CapacityView {
    /// Returns the scenarios in display order, each with its field name and its title.
    pub fn scenarios(&self) -> impl Iterator<Item = (&'static str, String, &CapacityScenario)> {
        let now = format!("Now, at {} requests per second", human::rate(self.requests_per_second));
        let all = [
            ("now", now, Some(&self.now)),
            ("node_lost", "Worst node lost".to_owned(), Some(&self.node_lost)),
            ("zone_lost", "Worst zone lost".to_owned(), self.zone_lost.as_ref()),
            ("grown", format!("{} times the load on the same nodes", self.times), Some(&self.grown)),
        ];
        all.into_iter().filter_map(|(name, title, scenario)| Some((name, title, scenario?)))
    }
}

/// A resource that limits a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "the names are self-explanatory")]
pub enum Resource {
    Disk,
    Cpu,
    Memory,
    Connections,
}

impl Resource {
    pub(super) const ALL: [Self; 4] = [Self::Disk, Self::Cpu, Self::Memory, Self::Connections];

    /// Returns the resource's name for display.
    pub fn name(self) -> &'static str {
        match self {
            Self::Disk => "disk",
            Self::Cpu => "CPU",
            Self::Memory => "memory",
            Self::Connections => "connections",
        }
    }

    fn amount(self, amount: f64) -> String {
        match self {
            Self::Disk | Self::Memory => human::size(human::whole(amount)),
            Self::Cpu => format!("{amount:.2}"),
            Self::Connections => human::grouped(human::whole(amount)),
        }
    }
}

/// The use of resources in one situation.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
pub struct CapacityScenario {
    /// One figure for each resource whose use is known.
    pub figures: Vec<CapacityFigure>,
    /// The number of shards without a quorum.
    pub unavailable_shards: usize,
    /// Describes the loss of quorum, if there is one.
    pub outage: Option<String>,
}

/// Whether a resource stays below the planning target (ok), below its limit (tight), or neither.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "the type's comment explains them")]
pub enum Pressure {
    Ok,
    Tight,
    Exceeded,
}

impl Pressure {
    /// Returns the state's name for display.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Tight => "tight",
            Self::Exceeded => "exceeded",
        }
    }
}

/// The use of one resource where its headroom is smallest, in bytes, cores or connections.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct CapacityFigure {
    /// The resource.
    pub resource: Resource,
    /// The expected use.
    pub used: f64,
    /// The pessimistic estimate. It differs from `used` only for predictions of CPU.
    pub used_max: f64,
    /// The available amount.
    pub limit: f64,
    /// The unused fraction of the limit; negative if the limit is exceeded.
    pub headroom: f64,
    /// The verdict on the expected use.
    pub state: Pressure,
    /// The node that has this limit, or the nodes that share it.
    pub nodes: Vec<NodeUse>,
    /// The failure that leads to this figure, such as "node 2" or "zone east".
    pub lost: Option<String>,
}

/// One node's part of a figure.
#[derive(Clone, Copy, Debug, Serialize, JsonSchema)]
pub struct NodeUse {
    /// The node's ID.
    pub node: u64,
    /// The expected use.
    pub used: f64,
    /// The pessimistic estimate.
    pub used_max: f64,
}

impl CapacityFigure {
    /// Describes the use: `1.20 (up to 2.40) of 4.00 cores`.
    pub fn usage(&self) -> String {
        let [used, most, limit] = [self.used, self.used_max, self.limit].map(|amount| self.resource.amount(amount));
        let range = if most == used { String::new() } else { format!(" (up to {most})") };
        let unit = if self.resource == Resource::Cpu { " cores" } else { "" };
        format!("{used}{range} of {limit}{unit}")
    }

    /// Describes where the figure applies: `node 1, without zone east`.
    pub fn location(&self) -> String {
        let nodes = node_names(self.nodes.iter().map(|part| part.node));
        self.lost.as_ref().map(|lost| format!("{nodes}, without {lost}")).unwrap_or(nodes)
    }
}

/// Names a few nodes, and counts the rest.
pub(super) fn node_names(ids: impl Iterator<Item = u64>) -> String {
    const NAMED_MAX: usize = 6;
    let mut names: Vec<String> = ids.map(|id| id.to_string()).collect();
    if names.len() > NAMED_MAX {
        let rest = names.split_off(NAMED_MAX);
        names.push(format!("{} more", rest.len()));
    }
    human::nodes(&names)
}

/// The nodes needed for the grown load.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Sizing {
    /// The result in one sentence.
    pub summary: String,
    /// The conditions under which the counts hold.
    pub assumptions: String,
    /// The highest counts of all resources; null if the CPU cost of the load is unknown.
    pub needed: Option<NodeCount>,
    /// The counts for each resource that grows with the load and was measured.
    pub resources: Vec<ResourceSizing>,
    /// The counts for CPU by kind of client; empty if the CPU cost of the load is unknown.
    pub clients: Vec<ClientSizing>,
}

impl Sizing {
    /// Returns the counts in display order, each with its title. Those by kind of client appear only if they differ.
    pub fn counts(&self) -> impl Iterator<Item = (&'static str, NodeCount)> {
        let differ = self.clients.iter().zip(self.clients.iter().skip(1)).any(|(one, next)| one.needed != next.needed);
        let clients = self.clients.iter().filter(move |_| differ).map(|one| (one.client.title(), one.needed));
        self.resources.iter().map(|one| (one.resource.name(), one.needed)).chain(clients)
    }
}

/// A way of sending requests. It decides how much more CPU time a request takes in a larger cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ClientKind {
    /// All callers share one client object of a kv library.
    SharedClient,
    /// The client objects grow with the nodes.
    ClientPerNode,
    /// Each caller makes unary gRPC calls to any node.
    Unary,
    /// Each caller sends Redis commands to any node.
    Redis,
    /// Each caller sends Redis commands to the key's leader, as Redis Cluster clients do.
    RedisToLeader,
}

impl ClientKind {
    fn title(self) -> &'static str {
        match self {
            Self::SharedClient => "CPU, shared client",
            Self::ClientPerNode => "CPU, client per node",
            Self::Unary => "CPU, unary gRPC",
            Self::Redis => "CPU, Redis",
            Self::RedisToLeader => "CPU, Redis to leader",
        }
    }
}

/// The nodes that provide the CPU time if all requests come from one kind of client.
#[derive(Clone, Copy, Debug, Serialize, JsonSchema)]
pub struct ClientSizing {
    /// The kind of client.
    pub client: ClientKind,
    /// The measured CPU time of a request on twelve nodes, divided by that on three.
    pub node_factor: f64,
    /// The number of nodes.
    pub needed: NodeCount,
}

/// The nodes that one resource needs.
#[derive(Clone, Copy, Debug, Serialize, JsonSchema)]
pub struct ResourceSizing {
    /// The resource.
    pub resource: Resource,
    /// The number of nodes.
    pub needed: NodeCount,
}

/// A number of nodes. Null means that adding nodes is not enough.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct NodeCount {
    /// For the expected use.
    pub nodes: Option<usize>,
    /// For the pessimistic estimate.
    pub nodes_max: Option<usize>,
}

impl fmt::Display for NodeCount {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(nodes) = self.nodes else { return formatter.write_str("more nodes are not enough") };
        formatter.write_str(&human::count(nodes, "node"))?;
        match self.nodes_max {
            Some(most) if most == nodes => Ok(()),
            Some(most) => write!(formatter, " (up to {most})"),
            None => formatter.write_str(" (no upper estimate)"),
        }
    }
}

/// A circumstance that limits the report.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct CapacityNote {
    /// A stable name, for programs.
    pub kind: &'static str,
    /// The circumstance and its effect.
    pub what: String,
}

/// How a resource was measured.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct CapacityBasis {
    /// The resource.
    pub resource: Resource,
    /// The period of the measurement.
    pub window: &'static str,
    /// The origin of the use and of the limit.
    pub source: String,
}
