//! The doctor rule for background jobs that make no progress.
//!
//! Not here: deciding that a job is stalled (kv-node-base, `stalls`); the controller's actions (`actions`).

use std::time::Duration;

use kv_proto::pb::admin::v1::{NodeStatus, StalledJob};
use kv_proto::phrases::REWRITE_JOB;

use super::{ClusterState, Finding, Severity, finding};
use crate::human;

pub(super) fn findings(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (&id, &(_, status)) in &cluster.nodes {
        let Some(status) = status else { continue };
        let jobs = status.stalled_jobs.iter().filter(|job| !is_encryption_problem(status, job));
        findings.extend(jobs.map(|job| finding_of(cluster, id, job)));
    }
    findings
}

/// Returns whether `encryption-stalled` already reports the cause.
fn is_encryption_problem(status: &NodeStatus, job: &StalledJob) -> bool {
    status.encryption.as_ref().is_some_and(|own| !own.problem.is_empty() && job.reason.contains(&own.problem))
}

fn finding_of(cluster: &ClusterState<'_>, id: u64, job: &StalledJob) -> Finding {
    let StalledJob { name, reason, stalled_seconds } = job;
    let time = human::duration(Duration::from_secs(*stalled_seconds));
    let what =
        format!("the background job \"{name}\" of {} has made no progress for {time}: {reason}", cluster.name(id));
    finding(Severity::Warning, "job-stalled", "", what)
        .of_nodes(&[id])
        .help_if(name == REWRITE_JOB, "see what uses its disk", format!("kvctl disk --node {id}"))
        .help("remove the cause, and check again; the node retries by itself", "kvctl doctor")
        .help("if that does not help, report it with the node's log and a support bundle", "kvctl debug bundle")
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::EncryptionStatus;

    use super::super::tests::{healthy, names, status, text};
    use super::*;

    #[test]
    fn a_stalled_job_is_reported_once_with_its_cause() {
        let mut facts = healthy();
        let job = StalledJob { name: REWRITE_JOB.into(), stalled_seconds: 90, reason: "no space".into() };
        status(&mut facts, 2).stalled_jobs.push(job);
        assert_eq!(names(&facts), ["warning job-stalled node 2"]);
        let (what, commands) = text(&facts, "job-stalled");
        assert!(what.ends_with("has made no progress for 1m 30s: no space"), "{what}");
        assert_eq!(commands[0], "kvctl disk --node 2");
        status(&mut facts, 2).encryption = Some(EncryptionStatus { problem: "no space".into(), ..Default::default() });
        assert_eq!(names(&facts), ["warning encryption-stalled node 2"]);
    }
}
