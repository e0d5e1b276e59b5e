//! `kvctl health`: checks that an endpoint responds and that every shard can serve requests. `doctor` reuses its
//! probes.
//!
//! Not here: diagnosing the cause of a problem (`doctor`).

use std::time::Duration;

use futures::future::join_all;
use kv_net::dial::{Settings, dial};
use kv_proto::errors::ServiceError;
use kv_proto::ids::{SYSTEM_KEYSPACE, SYSTEM_SHARD};
use kv_proto::pb::admin::v1::admin_service_client::AdminServiceClient;
use kv_proto::pb::admin::v1::{GetNodeStatusRequest, NodeListing, NodeState, ReplicaRole, ShardListing};
use kv_view::doctor::{NO_ANSWER_IN_TIME, read_only_shards};
use kv_view::human;
use kv_view::shards::{full_disks, lacks_quorum};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::commands::diagnose::status::{joint, leaderless, with_empty_voters, without_quorum};
use crate::context::Context;
use crate::io::exit::{Exit, Failure};
use crate::io::output::{Grid, Text, toned};
use crate::io::style::{Style, Tone};

/// An endpoint that takes longer counts as unreachable, unless all do.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The number of voters that the catalog gets once that many nodes are active.
const CATALOG_VOTERS: usize = 3;

/// The result of probing one endpoint.
#[derive(Clone, Debug)]
pub(crate) struct Probe {
    /// The endpoint as the user gave it.
    pub(crate) address: String,
    /// The cluster ID and node ID, or the error.
    pub(crate) answer: Result<(String, u64), String>,
    took: Duration,
    /// Set if the endpoint refused the client's credentials or permissions.
    refusal: Option<Failure>,
}

/// Fails if access was denied and no probe succeeded, because the cluster's health is then unknown.
pub(crate) fn check_access(probes: &[Probe]) -> Result<(), Failure> {
    let refusal = probes.iter().find_map(|probe| probe.refusal.clone());
    refusal.filter(|_| probes.iter().all(|probe| probe.answer.is_err())).map_or(Ok(()), Err)
}

/// Shards that can serve neither writes nor linearizable reads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct UnavailableShards {
    /// Shards without a leader.
    leaderless: Vec<u64>,
    /// Shards whose leader cannot reach a quorum.
    no_quorum: Vec<u64>,
    /// The remark on the full disks that cost these shards their quorum, if any do.
    full_disks: String,
    /// The catalog of a new cluster still lacks voters, so it would stop serving with one node.
    catalog_lacks_voters: bool,
}

impl UnavailableShards {
    fn of(shards: &[ShardListing]) -> Self {
        let full_disks = full_disks(shards.iter().filter(|listing| lacks_quorum(listing)));
        Self {
            leaderless: leaderless(shards),
            no_quorum: without_quorum(shards),
            full_disks,
            catalog_lacks_voters: false,
        }
    }

    fn why(&self) -> Vec<String> {
        let of = |shards: &[u64], what: &str| match shards {
            [] => None,
            [only] => Some(format!("shard {only} has {what}")),
            several => Some(format!("shards {} have {what}", human::list(several))),
        };
        let quorum = of(&self.no_quorum, &format!("no quorum{}", self.full_disks));
        let catalog = self.catalog_lacks_voters.then(|| "the catalog does not have its three voters yet".to_owned());
        of(&self.leaderless, "no leader").into_iter().chain(quorum).chain(catalog).collect()
    }
}

/// The defects of a cluster that may still serve all requests.
#[derive(Clone, Debug, Default)]
struct Defects {
    /// The number of shards with a replica that is down.
    degraded_shards: usize,
    empty_voter_shards: Vec<u64>,
    joint_shards: Vec<u64>,
    full_nodes: Vec<u64>,
}

impl Defects {
    fn of(shards: &[ShardListing], nodes: &[NodeListing]) -> Self {
        let has_down_replica = |listing: &&ShardListing| listing.replicas.iter().any(|replica| replica.role == "down");
        let statuses = nodes.iter().filter_map(|listing| listing.status.as_ref());
        Self {
            degraded_shards: shards.iter().filter(has_down_replica).count(),
            empty_voter_shards: with_empty_voters(shards),
            joint_shards: joint(shards),
            full_nodes: statuses.filter(|status| status.read_only).map(|status| status.node_id).collect(),
        }
    }

    fn describe(&self) -> Option<String> {
        let degraded = self.degraded_shards;
        let down = (degraded > 0).then(|| format!("a replica is down in {}", human::count(degraded, "shard")));
        let of = |shards: &[u64], what: &str| (!shards.is_empty()).then(|| format!("{what} {}", human::shards(shards)));
        let empty = of(&self.empty_voter_shards, "a voter has no data yet in");
        let joint = of(&self.joint_shards, "a change of voters is unfinished in");
        let full = match self.full_nodes.as_slice() {
            [] => None,
            [node] => Some(format!("the disk of node {node} is full")),
            nodes => Some(format!("the disks of nodes {} are full", human::list(nodes))),
        };
        [down, empty, joint, full].into_iter().flatten().reduce(|all, next| format!("{all}, and {next}"))
    }
}

/// Returns whether the catalog has fewer than three voters although enough nodes answer and no operator forced that.
fn catalog_lacks_voters(shards: &[ShardListing], nodes: &[NodeListing]) -> bool {
    let mut descriptors = shards.iter().filter_map(|listing| listing.shard.as_ref());
    let Some(catalog) = descriptors.find(|shard| shard.shard_id == SYSTEM_SHARD.0) else { return false };
    let voters = catalog.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Voter).count();
    if voters >= CATALOG_VOTERS || catalog.fewer_voters {
        return false;
    }
    let answering = nodes.iter().filter(|listing| listing.status.is_some()).filter_map(|listing| listing.node.as_ref());
    answering.filter(|node| node.state() == NodeState::Active).count() >= CATALOG_VOTERS
}

impl Context {
    /// Probes all endpoints concurrently, each on its own connection. If all are slow, they get the rest of `--timeout`.
    pub(crate) async fn probes(&self) -> Vec<Probe> {
        let within = |limit: Duration| {
            join_all(self.global.endpoints.iter().map(move |address| self.probe(address.trim(), limit)))
        };
        let probes = within(self.global.timeout.min(PROBE_TIMEOUT)).await;
        let rest = self.global.timeout.saturating_sub(PROBE_TIMEOUT);
        let are_slow = probes.iter().all(|probe| probe.answer.is_err() && probe.took >= PROBE_TIMEOUT);
        if are_slow && rest > PROBE_TIMEOUT { within(rest).await } else { probes }
    }

    async fn probe(&self, address: &str, limit: Duration) -> Probe {
        let began = Instant::now();
        let answer = tokio::time::timeout(limit, self.identify_node(address)).await;
        let answer = answer.unwrap_or_else(|_| Err(Failure::unavailable(NO_ANSWER_IN_TIME)));
        let refusal = answer.as_ref().err().filter(|failure| failure.is_access_denied()).cloned();
        let answer = answer.map_err(|failure| failure.to_string());
        Probe { address: address.to_owned(), answer, took: began.elapsed(), refusal }
    }

    async fn identify_node(&self, address: &str) -> Result<(String, u64), Failure> {
        let settings = Settings { tls: Some(&self.tls), ..Settings::default() };
        let channel =
            dial(address, settings).await.map_err(|error| Failure::unavailable(error.to_string().to_lowercase()))?;
        let mut request = tonic::Request::new(GetNodeStatusRequest { brief: true, ..Default::default() });
        request.set_timeout(self.global.timeout.max(PROBE_TIMEOUT));
        let call = async {
            self.credentials.authorize(&channel, &mut request).await?;
            AdminServiceClient::new(channel).get_node_status(request).await
        };
        let refused = |status| Failure::service(&ServiceError::from_status(&status));
        let response = call.await.map_err(refused)?.into_inner();
        Ok((response.cluster_id, response.status.unwrap_or_default().node_id))
    }

    /// Runs `health`.
    pub(crate) async fn health(&self) -> Result<Exit, Failure> {
        let (probes, shards, nodes) = tokio::join!(self.probes(), self.shards("", 0), self.nodes());
        let nodes = nodes.unwrap_or_default();
        check_access(&probes)?;
        if let Err(failure) = &shards
            && failure.is_access_denied()
        {
            return Err(failure.clone());
        }
        let (count, unavailable, unknown) = match &shards {
            Ok(shards) => {
                let catalog_lacks_voters = catalog_lacks_voters(shards, &nodes);
                (shards.len(), UnavailableShards { catalog_lacks_voters, ..UnavailableShards::of(shards) }, None)
            }
            Err(failure) => (0, UnavailableShards::default(), Some(failure.to_string())),
        };
        let serves_data = shards
            .iter()
            .flatten()
            .any(|listing| listing.shard.as_ref().is_some_and(|shard| shard.keyspace_id != SYSTEM_KEYSPACE.0));
        let answers = probes.iter().any(|probe| probe.answer.is_ok());
        let healthy = answers && unknown.is_none() && unavailable == UnavailableShards::default() && serves_data;
        let listed = shards.as_deref().unwrap_or_default();
        let read_only = read_only_shards(listed, &nodes);
        let defects = Defects::of(listed, &nodes);
        let json = json!({
            "healthy": healthy,
            "endpoints": probes.iter().map(probe_json).collect::<Vec<_>>(),
            "shards": count,
            "leaderless_shards": unavailable.leaderless,
            "no_quorum_shards": unavailable.no_quorum,
            "read_only_shards": read_only,
            "catalog_lacks_voters": unavailable.catalog_lacks_voters,
            "empty_voter_shards": defects.empty_voter_shards,
            "joint_shards": defects.joint_shards,
            "full_nodes": defects.full_nodes,
            "error": unknown,
        });
        self.output.show(json, |style| {
            let mut verdict = verdict(healthy, count, &unavailable, unknown.as_deref(), style);
            // The exit code stays 0, because scripts wait for it before they add a node or change a setting.
            if healthy && !read_only.is_empty() {
                verdict = read_only_verdict(read_only.len(), count, &full_disks(shards.iter().flatten()), style);
            } else if let Some(defects) = defects.describe().filter(|_| healthy) {
                verdict += &style.paint(&format!(", but {defects}: run kvctl doctor"), Tone::Warn);
            } else if !read_only.is_empty() {
                let blocked = format!("full disks block the writes to {}", human::shards(&read_only));
                verdict = format!("{}\n{verdict}", style.paint(&blocked, Tone::Bad));
            }
            format!("{}\n\n{verdict}", table(&probes).render(style))
        })?;
        Ok(if healthy { Exit::Ok } else { Exit::Problems })
    }
}

fn probe_json(probe: &Probe) -> Value {
    json!({
        "endpoint": probe.address,
        "answers": probe.answer.is_ok(),
        "node": probe.answer.as_ref().ok().map(|(_, node)| node),
        "cluster_id": probe.answer.as_ref().ok().map(|(cluster, _)| cluster),
        "error": probe.answer.as_ref().err(),
        "took_ms": (probe.took.as_secs_f64() * 1e6).round() / 1e3,
    })
}

fn table(probes: &[Probe]) -> Grid {
    let mut grid = Grid::new(&["ENDPOINT", ">NODE", "ANSWER", ">TOOK"]);
    for probe in probes {
        let (node, answer) = match &probe.answer {
            Ok((_, node)) => (node.to_string(), toned("ok", Tone::Good)),
            Err(why) => (human::NOTHING.to_owned(), toned(why, Tone::Bad)),
        };
        grid.row(vec![Text::from(&probe.address), node.into(), answer, human::duration(probe.took).into()]);
    }
    grid
}

fn verdict(
    healthy: bool,
    shards: usize,
    unavailable: &UnavailableShards,
    unknown: Option<&str>,
    style: Style,
) -> String {
    if healthy {
        let text = format!("healthy: all {} have a leader", human::count(shards, "shard"));
        return style.paint(&text, Tone::Good);
    }
    let why = match (unknown, unavailable.why().as_slice()) {
        (Some(why), _) => why.to_owned(),
        (None, []) => "there is no keyspace for data yet; a new cluster waits for its first nodes".to_owned(),
        (None, reasons) => reasons.join(", "),
    };
    format!("{}\nrun kvctl doctor for a diagnosis", style.paint(&format!("not healthy: {why}"), Tone::Bad))
}

fn read_only_verdict(read_only: usize, shards: usize, full_disks: &str, style: Style) -> String {
    let text = format!("read-only: {read_only} of {shards} shards lack the disk space for writes{full_disks}");
    let advice = "health exits with 0 while reads are served: run kvctl doctor, which exits with 5 for a full disk";
    format!("{}\n{advice}", style.paint(&text, Tone::Bad))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_verdict_names_the_shards_without_a_leader_and_those_without_a_quorum() {
        let mut unavailable = UnavailableShards { leaderless: vec![4, 6], ..UnavailableShards::default() };
        let text = verdict(false, 7, &unavailable, None, Style::default());
        assert_eq!(text, "not healthy: shards 4 and 6 have no leader\nrun kvctl doctor for a diagnosis");
        unavailable.no_quorum = vec![5];
        let text = verdict(false, 7, &unavailable, None, Style::default());
        assert!(text.starts_with("not healthy: shards 4 and 6 have no leader, shard 5 has no quorum\n"), "{text}");
        let text = verdict(true, 7, &UnavailableShards::default(), None, Style::default());
        assert_eq!(text, "healthy: all 7 shards have a leader");
    }

    #[test]
    fn a_read_only_verdict_explains_its_exit_code_and_names_the_strict_check() {
        let text = read_only_verdict(2, 7, "", Style::default());
        assert!(text.starts_with("read-only: 2 of 7 shards"), "{text}");
        assert!(text.contains("health exits with 0") && text.contains("doctor, which exits with 5"), "{text}");
    }

    #[test]
    fn the_table_shows_which_nodes_respond_and_why_others_do_not() {
        let probe = |address: &str, answer| Probe {
            address: address.into(),
            answer,
            took: Duration::from_millis(3),
            refusal: None,
        };
        let probes = [probe("a:1", Ok(("c".into(), 1))), probe("b:2", Err("connection refused".into()))];
        let expected = "\
ENDPOINT  NODE  ANSWER               TOOK
a:1          1  ok                  3.0ms
b:2          -  connection refused  3.0ms";
        assert_eq!(table(&probes).render(Style::default()), expected);
    }
}
