//! The rule about keyspaces that follow those of another cluster.

use kv_mirror::standby::Standby;

use super::{Finding, Picture, Severity, finding};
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
    let Standby { name, link, .. } = standby;
    let lack = match standby.reached().map(|at| at.millis()) {
        _ if !standby.follows() => return None,
        Some(at) if now_ms.saturating_sub(at) <= BEHIND_MS => return None,
        Some(at) => format!("lacks the changes of the last {}", human::age(now_ms, at)),
        None => "has got nothing yet".to_owned(),
    };
    let what = format!("keyspace {name} follows the cluster at {} and {lack}", link.address);
    let found = finding(Severity::Warning, "standby-behind", format!("keyspace {name}"), what);
    // No command to start it is named: with other options than before it may delete what was written here.
    Some(found.help("see that `replicate run` runs and reaches both clusters, then", "kvctl replicate status"))
}

#[cfg(test)]
mod tests {
    use kv_client::Timestamp;
    use kv_mirror::state::State;
    use kv_proto::pb::admin::v1::{KeyspaceLink, LinkRole};

    use super::*;

    #[test]
    fn a_keyspace_that_nobody_brings_changes_is_named() {
        let said = |role: LinkRole, reached_ms: Option<u64>| {
            let place = |ms| State::default().place.with_all_up_to(Timestamp::from_millis(ms));
            let state = reached_ms.map(|ms| State { place: place(ms), ..State::default() });
            let link = KeyspaceLink { role: role.into(), address: "a1:7001".into(), ..KeyspaceLink::default() };
            behind(&Standby { name: "orders".into(), link, state }, 400_000).map(|found| found.what)
        };
        assert_eq!(said(LinkRole::Follows, Some(390_000)), None);
        assert_eq!(said(LinkRole::TookOver, None), None);
        assert!(said(LinkRole::Follows, Some(100_000)).unwrap().contains("lacks the changes of the last 5m"));
        assert!(said(LinkRole::Merges, None).unwrap().ends_with("at a1:7001 and has got nothing yet"));
    }
}
