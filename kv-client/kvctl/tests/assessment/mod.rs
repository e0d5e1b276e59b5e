//! One table of cluster states tests `health`, `status`, `doctor`, `shard list`, `node list`, the checks of an upgrade,
//! REST, the console and the webhook.
//!
//! Not here: whether real nodes report these states (kv-tests, `operations::doctor`); the rules for Prometheus
//! (tests/deploy/alerts.yaml).

mod cluster;
mod states;
mod web;

use futures::{StreamExt as _, stream};
use serde_json::{Value, json};
use tokio::net::TcpSocket;
use tokio::time::Instant;

use self::cluster::{Cluster, SHARD};
use self::states::{STATES, State};
use crate::fake::{Fake, Lists};
use crate::run;

/// The states that are checked at the same time.
const CONCURRENT_STATES: usize = 6;

/// Like `assert!`, but returns the failure.
macro_rules! check {
    ($condition:expr, $shown:expr) => {
        if !$condition {
            return Err(format!("{} is false for:\n{}", stringify!($condition), $shown));
        }
    };
}

type Checked = Result<(), String>;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_outputs_agree_on_each_state_of_a_cluster() {
    let checks = stream::iter(STATES).map(|state| async move { (state.name, check_state(state).await) });
    let results: Vec<_> = checks.buffered(CONCURRENT_STATES).collect().await;
    let failures = results.into_iter().filter_map(|(name, result)| Some(format!("{name}: {}", result.err()?)));
    let failures: Vec<String> = failures.collect();
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

async fn check_state(state: &State) -> Checked {
    let mut cluster = Cluster::healthy();
    (state.arrange)(&mut cluster);
    // Bound without listening, so it refuses connections.
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let nodes = [Fake::start().await, Fake::start().await, Fake::start().await];
    let address = |(id, node): (u64, &Fake)| match cluster.statuses.get(&id) {
        Some(_) => node.address().to_owned(),
        None => closed.local_addr().unwrap().to_string(),
    };
    let addresses: Vec<String> = (1..).zip(&nodes).map(address).collect();
    for (id, node) in (1..).zip(&nodes) {
        node.show(cluster.lists(id, &addresses));
    }
    check_web(state, &cluster.lists(1, &addresses)).await?;
    // On a busy machine, a second opinion or the upgrade's sample can exceed its short timeout.
    let deadline = Instant::now() + kv_tier::HANG_TIMEOUT;
    loop {
        let checked = check_kvctl(state, &nodes[0]).await;
        if checked.is_ok() || Instant::now() > deadline {
            return checked;
        }
    }
}

async fn check_kvctl(state: &State, node: &Fake) -> Checked {
    let sick: Vec<Value> = state.sick.iter().map(|sick| json!([sick.node, sick.cause])).collect();
    for command in ["health", "status"] {
        let ran = run(node, &[command, "-o", "json"]).await;
        let summary = ran.json();
        check!(ran.code == if command == "health" && !state.is_healthy { 5 } else { 0 }, summary);
        check!(command == "status" || summary["healthy"] == state.is_healthy, summary);
        check!(summary["shards"] == 2, summary);
        let lists =
            [("no leader", "leaderless_shards"), ("no quorum", "no_quorum_shards"), ("read-only", "read_only_shards")];
        for (name, list) in lists {
            check!(array(&summary[list]).contains(&json!(SHARD)) == (state.shard == name), summary);
        }
        let named = array(&summary["sick_nodes"]).iter().map(|sick| json!([sick["node"], sick["cause"]]));
        check!(named.collect::<Vec<_>>() == sick, summary);
    }
    check_shard(state, &run(node, &["shard", "list", "-o", "json"]).await.json()["shards"][1])?;

    let doctor = run(node, &["doctor", "--quick", "-o", "json"]).await;
    check_findings(state, state.findings, &doctor.json())?;
    check!((doctor.code == 0) == state.findings.iter().all(|found| found.starts_with("note")), doctor.text());

    for sick in state.sick {
        for command in [&["health"][..], &["status"], &["shard", "list"], &["shard", "describe", "4"]] {
            let shown = run(node, command).await;
            let is_named =
                |line: &str| line.contains(&format!("node {} is sick", sick.node)) && line.contains(sick.text);
            check!(shown.text().lines().any(is_named), shown.text());
        }
        let shown = run(node, &["node", "list"]).await;
        check!(shown.text().contains(sick.word), shown.text());
    }

    let upgrade =
        run(node, &["upgrade", "run", "--restart", "true", "--dry-run", "--no-finish", "--timeout", "500ms"]).await;
    check!(state.obstacle.map_or(upgrade.code == 0, |why| upgrade.err.contains(why)), upgrade.err);
    Ok(())
}

async fn check_web(state: &State, lists: &Lists) -> Checked {
    let findings = state.local_findings.unwrap_or(state.findings);
    check_findings(state, findings, &serde_json::from_str(&web::get(lists, "/v1/doctor").await).unwrap())?;

    let alerts = web::alerts(lists).await;
    let mut sent: Vec<String> = alerts.iter().map(|alert| format!("{} {}", alert.severity, alert.problem)).collect();
    sent.dedup();
    let problems: Vec<&str> = findings.iter().copied().filter(|found| !found.starts_with("note")).collect();
    check!(sent == problems, format!("{alerts:?}"));

    let page = web::get(lists, "/console/alerts").await;
    let nodes = web::get(lists, "/console/nodes").await;
    check!(page.contains("No problems found") == findings.is_empty(), page);
    check!(findings.iter().all(|found| page.contains(found.split_once(' ').unwrap().1)), page);
    for sick in state.sick {
        let subject = format!("node {}", sick.node);
        check!(
            alerts.iter().any(|it| it.subject == subject && it.description.contains(sick.text)),
            format!("{alerts:?}")
        );
        check!(page.contains(sick.text), page);
        check!(nodes.contains(&format!(">{}<", sick.word)), nodes);
    }

    let unavailable = web::get(lists, "/console/shards?q=unavailable").await;
    let is_listed = unavailable.contains(&format!("shards?shard={SHARD}"));
    check!(is_listed == (state.shard != "serving") && !unavailable.contains("shards?shard=5"), unavailable);
    check!(!is_listed || unavailable.contains(&format!(">{}<", state.shard)), unavailable);
    if state.local_findings.is_none() {
        let listed: Value = serde_json::from_str(&web::get(lists, "/v1/shards").await).unwrap();
        check_shard(state, &listed["shards"][1])?;
    }
    Ok(())
}

fn check_shard(state: &State, shard: &Value) -> Checked {
    check!(shard["shard"] == SHARD && shard["state"] == state.shard, shard);
    check!(shard["no_quorum"] == (state.shard == "no quorum"), shard);
    check!(shard["sick_nodes"] == json!(state.sick.iter().map(|sick| sick.node).collect::<Vec<_>>()), shard);
    Ok(())
}

fn check_findings(state: &State, expected: &[&str], diagnosis: &Value) -> Checked {
    let findings = array(&diagnosis["findings"]);
    let name = |found: &Value| format!("{} {}", found["severity"], found["problem"]).replace('"', "");
    let mut names: Vec<String> = findings.iter().map(name).collect();
    names.dedup();
    check!(names == expected, diagnosis);
    for sick in state.sick {
        let subject = format!("node {}", sick.node);
        let is_named = |found: &Value| found["subject"] == subject && found["what"].to_string().contains(sick.text);
        check!(findings.iter().any(is_named), diagnosis);
    }
    let text = diagnosis.to_string();
    check!((text.contains("node remove") || text.contains("unsafe-recover")) == state.gives_up_a_node, diagnosis);
    Ok(())
}

fn array(value: &Value) -> &[Value] {
    value.as_array().unwrap_or_else(|| panic!("{value} is not a list"))
}
