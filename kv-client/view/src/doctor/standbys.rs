//! The rule about keyspaces that follow those of another cluster.

use super::{Finding, Picture, Severity, Standby, finding};
use crate::human;

/// With the usual interval a moment is noted every ten seconds at least, and another process goes on after twelve.
const BEHIND_MS: u64 = 60_000;

pub(super) fn findings(picture: &Picture<'_>) -> Vec<Finding> {
    match &picture.facts.standbys {
        None => Vec::new(),
        Some(Ok(standbys)) => standbys.iter().filter_map(|standby| behind(standby, picture.facts.now_ms)).collect(),
        Some(Err(why)) => {
            let what = format!("it is not known how far keyspaces have followed another cluster: {why}");
            let found = finding(Severity::Note, "standby-unknown", "cluster", what);
            vec![found.help("ask as somebody who may read them", "kvctl replicate status")]
        }
    }
}

fn behind(standby: &Standby, now_ms: u64) -> Option<Finding> {
    let Standby { name, address, reached_ms } = standby;
    let lack = match *reached_ms {
        Some(at) if now_ms.saturating_sub(at) <= BEHIND_MS => return None,
        Some(at) => format!("lacks the changes of the last {}", human::age(now_ms, at)),
        None => "has got nothing yet".to_owned(),
    };
    let what = format!("keyspace {name} follows the cluster at {address} and {lack}");
    let found = finding(Severity::Warning, "standby-behind", format!("keyspace {name}"), what);
    // No command to start it is named: with other options than before it may delete what was written here.
    Some(found.help("see that `replicate run` runs and reaches both clusters, then", "kvctl replicate status"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_that_is_far_behind_or_empty_is_named() {
        let said = |reached_ms| {
            behind(&Standby { name: "orders".into(), address: "a1:7001".into(), reached_ms }, 400_000)
                .map(|found| found.what)
        };
        assert_eq!(said(Some(390_000)), None);
        assert!(said(Some(100_000)).unwrap().ends_with("at a1:7001 and lacks the changes of the last 5m 0s"));
        assert!(said(None).unwrap().ends_with("has got nothing yet"));
    }
}
