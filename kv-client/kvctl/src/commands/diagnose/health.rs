//! `kvctl health`: checks that an endpoint responds, that every shard can serve requests, and that no disk hangs. `doctor` reuses its
//! probes.
//!
//! Not here: the verdict (kv-view's `assessment`); remedies (`doctor`).

use std::time::Duration;

use futures::future::join_all;
use kv_net::dial::{Settings, dial};
use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::GetNodeStatusRequest;
use kv_proto::pb::admin::v1::admin_service_client::AdminServiceClient;
use kv_view::assessment::Assessment;
use kv_view::doctor::NO_ANSWER_IN_TIME;
use kv_view::gather::Sample;
use kv_view::human;
use kv_view::shards::{ShardState, full_disks};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::context::Context;
use crate::io::exit::{Exit, Failure};
use crate::io::output::{Grid, Text, toned};
use crate::io::style::{Style, Tone};

/// An endpoint that takes longer counts as unreachable, unless all do.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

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
        let (probes, sample) = tokio::join!(self.probes(), self.sample("", 0));
        check_access(&probes)?;
        let (sample, unknown) = match sample {
            Ok(sample) => (sample, None),
            Err(failure) if failure.is_access_denied() => return Err(failure),
            Err(failure) => (Sample::default(), Some(failure.to_string())),
        };
        let assessment = sample.assess();
        let healthy = probes.iter().any(|probe| probe.answer.is_ok()) && assessment.is_healthy();
        let json = json!({
            "healthy": healthy,
            "endpoints": probes.iter().map(probe_json).collect::<Vec<_>>(),
            "shards": sample.shards.len(),
            "leaderless_shards": assessment.leaderless_shards,
            "no_quorum_shards": assessment.no_quorum_shards,
            "read_only_shards": assessment.read_only_shards,
            "catalog_lacks_voters": assessment.catalog_lacks_voters,
            "empty_voter_shards": assessment.empty_voter_shards,
            "joint_shards": assessment.joint_shards,
            "full_nodes": assessment.full_nodes,
            "sick_nodes": assessment.sick_nodes(),
            "error": unknown,
        });
        self.output.show(json, |style| {
            let verdict = if healthy {
                good_verdict(&sample, &assessment, style)
            } else {
                bad_verdict(&sample, &assessment, unknown.as_deref(), style)
            };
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

fn good_verdict(sample: &Sample, assessment: &Assessment, style: Style) -> String {
    let shards = sample.shards.len();
    // The exit code stays 0, because scripts wait for it before they add a node or change a setting.
    if !assessment.read_only_shards.is_empty() {
        let sick = assessment.sick_nodes().into_iter().map(|sick| sick.description);
        let causes = std::iter::once(full_disks(&sample.shards)).chain(sick).collect::<Vec<_>>().join(", and ");
        return read_only_verdict(assessment.read_only_shards.len(), shards, &causes, style);
    }
    let verdict = style.paint(&format!("healthy: all {} have a leader", human::count(shards, "shard")), Tone::Good);
    match defects(sample, assessment).join(", and ").as_str() {
        "" => verdict,
        defects => verdict + &style.paint(&format!(", but {defects}: run kvctl doctor"), Tone::Warn),
    }
}

/// Describes the defects of a cluster that serves all requests.
fn defects(sample: &Sample, assessment: &Assessment) -> Vec<String> {
    let degraded = assessment.degraded_shards.len();
    let down = (degraded > 0).then(|| format!("a replica is down in {}", human::count(degraded, "shard")));
    let of = |shards: &[u64], what: &str| (!shards.is_empty()).then(|| format!("{what} {}", human::shards(shards)));
    let empty = of(&assessment.empty_voter_shards, "a voter has no data yet in");
    let joint = of(&assessment.joint_shards, "a change of voters is unfinished in");
    let outdated = of(&sample.outdated_shards, "the node that answered has an outdated record of");
    let full = match assessment.full_nodes.as_slice() {
        [] => None,
        [node] => Some(format!("the disk of node {node} is full")),
        nodes => Some(format!("the disks of nodes {} are full", human::list(nodes))),
    };
    let sick = assessment.sick_nodes().into_iter().map(|sick| sick.description);
    sick.chain([down, empty, joint, outdated, full].into_iter().flatten()).collect()
}

/// `unknown` is the reason why the cluster's state could not be read.
fn bad_verdict(sample: &Sample, assessment: &Assessment, unknown: Option<&str>, style: Style) -> String {
    let of = |shards: &[u64], what: &str| match shards {
        [] => None,
        [only] => Some(format!("shard {only} has {what}")),
        several => Some(format!("shards {} have {what}", human::list(several))),
    };
    let full = full_disks(sample.shards.iter().filter(|listing| assessment.state(listing) == ShardState::NoQuorum));
    let reasons = [
        unknown.map(str::to_owned),
        of(&assessment.leaderless_shards, "no leader"),
        of(&assessment.no_quorum_shards, &format!("no quorum{full}")),
        assessment.catalog_lacks_voters.then(|| "the catalog does not have its three voters yet".to_owned()),
    ];
    let sick = assessment.sick_nodes().into_iter().map(|sick| sick.description);
    let mut why = reasons.into_iter().flatten().chain(sick).collect::<Vec<_>>().join(", ");
    if why.is_empty() {
        "there is no keyspace for data yet; a new cluster waits for its first nodes".clone_into(&mut why);
    }
    let read_only = &assessment.read_only_shards;
    let blocked =
        (!read_only.is_empty()).then(|| format!("full disks block the writes to {}\n", human::shards(read_only)));
    let verdict = format!("{}not healthy: {why}", blocked.unwrap_or_default());
    format!("{}\nrun kvctl doctor for a diagnosis", style.paint(&verdict, Tone::Bad))
}

fn read_only_verdict(read_only: usize, shards: usize, causes: &str, style: Style) -> String {
    let text = format!("read-only: {read_only} of {shards} shards lack the disk space for writes{causes}");
    let advice = "health exits with 0 while reads are served: run kvctl doctor, which exits with 5 for a full disk";
    format!("{}\n{advice}", style.paint(&text, Tone::Bad))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_verdict_names_the_shards_without_a_leader_and_those_without_a_quorum() {
        let sample = Sample { shards: vec![Default::default(); 7], ..Sample::default() };
        let mut assessment = Assessment { leaderless_shards: vec![4, 6], ..Assessment::default() };
        let text = bad_verdict(&sample, &assessment, None, Style::default());
        assert_eq!(text, "not healthy: shards 4 and 6 have no leader\nrun kvctl doctor for a diagnosis");
        assessment.no_quorum_shards = vec![5];
        let text = bad_verdict(&sample, &assessment, None, Style::default());
        assert!(text.starts_with("not healthy: shards 4 and 6 have no leader, shard 5 has no quorum\n"), "{text}");
        let text = good_verdict(&sample, &Assessment::default(), Style::default());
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
