//! `kvctl doctor`: collects the cluster's state, runs the diagnostic checks on it, and prints the findings.
//!
//! Invariants: unavailable information is omitted, so that doctor can report on a cluster in any state.
//!
//! Not here: gathering the state, and the checks themselves (kv-view's `gather` and `doctor`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::Duration;

use kv_mirror::standby::standbys;
use kv_proto::ids::SYSTEM_KEYSPACE;
use kv_proto::pb::access::v1::GetCallerRequest;
use kv_proto::pb::admin::v1::{ListShardsRequest, NodeListing, NodeState};
use kv_proto::timestamp;
use kv_view::access::may_read_all;
use kv_view::assessment::Assessment;
use kv_view::doctor::standbys::is_standby;
use kv_view::doctor::{DiagnosisView, Endpoint, Facts, Finding, Severity, Standby, diagnose, has_problems};
use kv_view::{gather, human};
use serde_json::json;

use crate::commands::diagnose::health::check_access;
use crate::context::Context;
use crate::io::exit::{Exit, Failure};
use crate::io::layout::wrap;
use crate::io::local;
use crate::io::progress::Progress;
use crate::io::style::{Style, Tone};

mod encrypted_values;
mod redis_values;
mod references;
pub(crate) mod restores;

/// Time limit for checking values without `--all-values`.
const VALUE_CHECK_LIMIT: Duration = Duration::from_secs(5);

/// Interval between the two samples of shard state. A replica that is catching up advances within it.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments of `doctor`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct DoctorArgs {
    /// Sample the shards only once; this cannot distinguish a stalled replica from one that is catching up, and finds no
    /// unfinished restore
    #[arg(long)]
    quick: bool,
    /// Check all values of Redis databases and encrypted tenants for damage, instead of stopping after 5 s
    #[arg(long)]
    all_values: bool,
}

impl Context {
    /// Runs `doctor`.
    pub(crate) async fn doctor(&self, args: &DoctorArgs) -> Result<Exit, Failure> {
        let facts = self.facts(args.quick).await?;
        let mut findings = diagnose(&facts);
        let limit = if args.all_values { Duration::MAX } else { VALUE_CHECK_LIMIT };
        let readable = self.readable_keyspaces(&facts).await;
        let (redis, encrypted, dangling) = tokio::join!(
            redis_values::findings(&self.client, &facts, &readable, limit),
            encrypted_values::findings(&self.client, &facts, &readable, limit),
            self.dangling_references(&facts)
        );
        findings.extend([redis, encrypted, dangling].concat());
        if !args.quick {
            findings.extend(restores::of_cluster(&self.client, &readable, &facts).await);
        }
        findings.sort_by_key(|finding| finding.severity);
        let problems = has_problems(&findings);
        let json = json!(DiagnosisView::of(&findings));
        self.output.show(json, |style| render(&facts, &findings, &self.global.connection_variables, style))?;
        Ok(if problems { Exit::Problems } else { Exit::Ok })
    }

    /// Returns the keyspaces that serve requests and that the caller may read. A denied read would go to the audit log.
    async fn readable_keyspaces(&self, facts: &Facts) -> Vec<String> {
        let mut names: Vec<String> = served_keyspaces(facts).into_iter().map(str::to_owned).collect();
        if !names.is_empty()
            && let Ok(caller) = self.admin().get_caller(GetCallerRequest {}).await
        {
            names.retain(|name| may_read_all(&caller, name));
        }
        names
    }

    /// Collects the cluster's state. Unless `quick` is set, the shards are sampled twice.
    pub(super) async fn facts(&self, quick: bool) -> Result<Facts, Failure> {
        let progress = Progress::endless(&self.output);
        progress.set(0, "probing the endpoints");
        let probes = self.probes().await;
        check_access(&probes)?;
        let endpoints = probes
            .into_iter()
            .map(|probe| Endpoint { address: probe.address, answer: probe.answer.map(|(cluster, _)| cluster) })
            .collect::<Vec<_>>();
        let mut facts = Facts { now_ms: timestamp::now_ms(), ..Facts::default() };
        if endpoints.iter().any(|endpoint| endpoint.answer.is_ok()) {
            let mut earlier = Vec::new();
            if !quick {
                progress.set(0, "sampling the shards");
                earlier = self.shards("", 0).await.unwrap_or_default();
                tokio::time::sleep(SAMPLE_INTERVAL).await;
            }
            progress.set(0, "checking nodes, shards and actions");
            let source = self.admin_source();
            match gather::sample(&source, &ListShardsRequest::default()).await {
                Ok(sample) => facts = Facts { earlier, ..gather::facts(&source, sample).await },
                Err(failure) if failure.is_access_denied() => return Err(failure),
                Err(failure) => facts.unanswered.push(failure.to_string()),
            }
        }
        let members = facts.nodes.iter().filter_map(|listing| Some(listing.node.as_ref()?.address.as_str()));
        facts.script_nodes = started_here(members.chain(endpoints.iter().map(|endpoint| endpoint.address.as_str())));
        facts.endpoints = endpoints;
        facts.standbys = self.read_standbys(&facts).await;
        Ok(facts)
    }

    /// Reads the state of the standby keyspaces that serve requests. Nodes of earlier releases do not report it.
    async fn read_standbys(&self, facts: &Facts) -> Option<Result<Vec<Standby>, String>> {
        let served = served_keyspaces(facts);
        let names = facts.keyspaces.iter().filter(|keyspace| is_standby(keyspace)).map(|keyspace| &keyspace.name);
        let names: Vec<String> = names.filter(|name| served.contains(name.as_str())).cloned().collect();
        if names.is_empty() {
            return None;
        }
        Some(standbys(&self.client, &names).await.map(following).map_err(|error| error.to_string()))
    }
}

/// Returns the names of the data keyspaces that can be read: all their shards are available, and their tenant was not
/// erased.
fn served_keyspaces(facts: &Facts) -> BTreeSet<&str> {
    // Without its shards, nothing is known about a keyspace.
    if facts.shards.is_empty() {
        return BTreeSet::new();
    }
    let assessment = Assessment::of(&facts.nodes, &facts.shards);
    let keyspaces = facts.keyspaces.iter().filter(|one| one.keyspace_id != SYSTEM_KEYSPACE.0 && !facts.is_erased(one));
    let mut names: BTreeSet<&str> = keyspaces.map(|keyspace| keyspace.name.as_str()).collect();
    for listing in facts.shards.iter().filter(|listing| assessment.outage(listing).is_some()) {
        names.remove(listing.keyspace.as_str());
    }
    names
}

fn following(linked: Vec<kv_mirror::standby::Standby>) -> Vec<Standby> {
    let copies = linked.into_iter().filter(|standby| standby.follows());
    copies
        .map(|copy| Standby {
            reached_ms: copy.reached().map(|at| at.millis()),
            name: copy.name,
            address: copy.link.address,
        })
        .collect()
}

/// Returns the node number of each address whose node was started by `scripts/cluster`.
fn started_here<'a>(addresses: impl Iterator<Item = &'a str>) -> BTreeMap<String, u32> {
    addresses.filter_map(|address| Some((address.to_owned(), local::script_node(address)?))).collect()
}

fn render(facts: &Facts, findings: &[Finding], variables: &[String], style: Style) -> String {
    let mut text = String::new();
    for finding in findings {
        let tone = match finding.severity {
            Severity::Critical => Tone::Bad,
            Severity::Warning => Tone::Warn,
            Severity::Note => Tone::Dim,
        };
        let label = format!("{:<8}", finding.severity.name());
        let what = wrap(&finding.what, style.width, 10).join("\n          ");
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{}  {what}", style.paint(&label, tone));
        for help in &finding.help {
            let when = wrap(&format!("{}:", help.when), style.width, 12).join("\n            ");
            let command = style.paint(&help.command, Tone::Strong);
            let _ = writeln!(text, "          - {when}\n            {command}");
        }
        text.push('\n');
    }
    // Without doctor's own options, the commands would act on another cluster.
    let suggests_kvctl =
        findings.iter().flat_map(|finding| &finding.help).any(|help| help.command.starts_with("kvctl"));
    if suggests_kvctl && !variables.is_empty() && !facts.nodes.is_empty() {
        let export = style.paint(&format!("export {}", variables.join(" ")), Tone::Strong);
        let _ = writeln!(text, "Before these commands, select this cluster:\n  {export}\n");
    }
    let problems = findings.iter().filter(|finding| finding.severity < Severity::Note).count();
    let remains = |listing: &&NodeListing| listing.node.as_ref().is_some_and(|n| n.state() != NodeState::Removed);
    let members = facts.nodes.iter().filter(remains).count();
    let seen = format!("{}, {}", human::count(members, "node"), human::count(facts.shards.len(), "shard"));
    let verdict = match problems {
        0 if findings.iter().any(Finding::is_incomplete_check) => {
            style.paint(&format!("no problems found ({seen}), but some checks are incomplete"), Tone::Warn)
        }
        0 => style.paint(&format!("no problems found ({seen})"), Tone::Good),
        number => style.paint(&format!("{} found ({seen})", human::count(number, "problem")), Tone::Bad),
    };
    text + &verdict
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_view::doctor::Help;

    #[test]
    fn a_finding_is_shown_with_its_remedy_and_fits_the_terminal() {
        let finding = Finding {
            severity: Severity::Critical,
            problem: "node-down",
            subject: "node 3".into(),
            nodes: vec![],
            what: "node 3 (127.0.0.1:7003) does not answer (connection refused): 6 shards have one replica fewer than wanted".into(),
            help: vec![Help { when: "start kv-node there again".into(), command: "scripts/cluster start 3".into() }],
            parts: vec![],
        };
        let expected = "\
critical  node 3 (127.0.0.1:7003) does not answer (connection refused): 6 shards
          have one replica fewer than wanted
          - start kv-node there again:
            scripts/cluster start 3

1 problem found (0 nodes, 0 shards)";
        assert_eq!(render(&Facts::default(), &[finding], &[], Style { width: Some(80), colour: false }), expected);
    }

    #[test]
    fn programs_get_a_finding_for_each_node() {
        let finding = |nodes: &[u64], subject: &str| Finding {
            severity: Severity::Note,
            problem: "disk-low",
            subject: subject.into(),
            nodes: nodes.to_vec(),
            what: String::new(),
            help: vec![],
            parts: vec![],
        };
        let subjects = |finding: Finding| {
            finding
                .views()
                .iter()
                .map(|view| json!(view))
                .collect::<Vec<_>>()
                .iter()
                .map(|json| json["subject"].clone())
                .collect::<Vec<_>>()
        };
        let parts = vec![finding(&[1], "node 1"), finding(&[2], "node 2")];
        assert_eq!(subjects(Finding { parts, ..finding(&[1, 2], "nodes 1 and 2") }), ["node 1", "node 2"]);
        assert_eq!(subjects(finding(&[], "shards 2 and 3")), ["shards 2 and 3"]);
    }

    #[test]
    fn a_healthy_cluster_gets_one_line() {
        assert_eq!(render(&Facts::default(), &[], &[], Style::default()), "no problems found (0 nodes, 0 shards)");
    }
}
