//! Replication links between a keyspace and its counterpart in another cluster (primary and standby): which writes a
//! linked keyspace accepts, and how a link changes.
//!
//! Invariants: the link number is a fencing token. A standby keyspace accepts only writes that carry its current link
//! number, so a replicator cannot continue after the link was ended or recreated. A switchover ends only links whose
//! number it knows. No late request reverts a takeover, and a keyspace is handed over to one cluster at a time.
//!
//! Not here: replicating the changes (kv-mirror).

use std::collections::BTreeMap;

use kv_node_base::refusals::refused;
use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::{Keyspace, KeyspaceLink, LinkRole};

/// The links of all linked keyspaces, by keyspace id.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Links {
    by_keyspace: BTreeMap<u32, KeyspaceLink>,
}

impl Links {
    /// Builds the index from catalog records.
    #[must_use]
    pub fn new(keyspaces: &[Keyspace]) -> Self {
        let link = |keyspace: &Keyspace| Some((keyspace.keyspace_id, keyspace.link.clone()?));
        Self { by_keyspace: keyspaces.iter().filter_map(link).collect() }
    }

    /// Whether no keyspace is linked.
    #[must_use]
    #[inline]
    pub fn is_none(&self) -> bool {
        self.by_keyspace.is_empty()
    }

    /// Returns why the keyspace refuses a write with this link number (0 for a client's write), or `None` if it accepts
    /// it.
    #[must_use]
    pub fn refusal(&self, keyspace: u32, number: u64) -> Option<String> {
        match self.by_keyspace.get(&keyspace) {
            Some(link) => refusal(link, number),
            None => (number != 0).then(ended),
        }
    }
}

fn ended() -> String {
    "it no longer replicates another cluster, and this write is a replicated change".to_owned()
}

/// Returns why the link refuses a write with this link number.
fn refusal(link: &KeyspaceLink, number: u64) -> Option<String> {
    let other_cluster = other_cluster(link);
    match link.role() {
        LinkRole::Follows | LinkRole::Merges if number == link.number => None,
        LinkRole::Unspecified | LinkRole::TookOver | LinkRole::Merges if number == 0 => None,
        LinkRole::Follows if number == 0 => Some(format!(
            "it is a standby of {other_cluster}: write there, or make this cluster the primary (`kvctl replicate \
             switchover` or `promote`)"
        )),
        LinkRole::HandedOver => Some(format!(
            "{other_cluster} has taken over: write there (`kvctl replicate promote --only` aborts the switchover if \
             it is unfinished)"
        )),
        LinkRole::Unspecified | LinkRole::TookOver | LinkRole::Merges | LinkRole::Follows => Some(ended()),
    }
}

/// Describes the other cluster for messages.
fn other_cluster(link: &KeyspaceLink) -> String {
    let KeyspaceLink { cluster_id, address, .. } = link;
    if address.is_empty() { format!("cluster {cluster_id}") } else { format!("cluster {cluster_id} at {address}") }
}

/// Returns the keyspace's link after a request to change it; `None` if the keyspace is then unlinked.
pub fn update_link(keyspace: &Keyspace, asked: &KeyspaceLink) -> Result<Option<KeyspaceLink>, ServiceError> {
    let known = keyspace.link.clone().unwrap_or_default();
    let role = LinkRole::try_from(asked.role).map_err(|_| ServiceError::invalid("link.role", "is not known"))?;
    if role == LinkRole::Unspecified && keyspace.link.is_none() {
        return Ok(None);
    }
    if asked.number != 0 && asked.number != known.number {
        let why = format!("the replication link of keyspace {:?} was recreated or removed", keyspace.name);
        return Err(refused(why));
    }
    if role == LinkRole::Unspecified {
        return Ok(None);
    }
    if asked.cluster_id.is_empty() {
        return Err(ServiceError::invalid("link.cluster_id", "is required"));
    }
    let is_same = known.cluster_id == asked.cluster_id;
    if is_copy(known.role()) && (!is_same || role == LinkRole::HandedOver) {
        let why = format!(
            "keyspace {:?} is a standby of {}: end the replication with `kvctl replicate promote`",
            keyspace.name,
            other_cluster(&known)
        );
        return Err(refused(why));
    }
    // A takeover keeps the link's number, so the number does not stop a request that was sent before it.
    if known.role() == LinkRole::TookOver && is_same && is_copy(role) {
        let why = format!(
            "keyspace {:?} has taken over from {}, and would lose its writes as a standby",
            keyspace.name,
            other_cluster(&known)
        );
        return Err(refused(why));
    }
    if known.role() == LinkRole::HandedOver && role == LinkRole::HandedOver && !is_same {
        return Err(refused(format!(
            "keyspace {:?} was already handed over to {}",
            keyspace.name,
            other_cluster(&known)
        )));
    }
    let number = if keeps_number(&known, role, asked.number) { known.number } else { keyspace.epoch + 1 };
    Ok(Some(KeyspaceLink { number, ..asked.clone() }))
}

/// Whether the link keeps its number. A repeated request to replicate, without a number, gets the same number. But once
/// clients may have written to the keyspace, a replicator must not resume as if they had not. Every switchover gets a
/// new number.
fn keeps_number(known: &KeyspaceLink, role: LinkRole, asked: u64) -> bool {
    match role {
        LinkRole::Merges => asked == 0 && is_copy(known.role()),
        LinkRole::Follows => asked == 0 && known.role() == LinkRole::Follows,
        LinkRole::HandedOver => false,
        LinkRole::TookOver | LinkRole::Unspecified => known.role() != LinkRole::HandedOver,
    }
}

fn is_copy(role: LinkRole) -> bool {
    matches!(role, LinkRole::Follows | LinkRole::Merges)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keyspace(role: LinkRole, number: u64) -> Keyspace {
        let link = KeyspaceLink { role: role.into(), cluster_id: "there".into(), address: "x:1".into(), number };
        Keyspace { keyspace_id: 2, name: "a".into(), epoch: 7, link: Some(link), ..Keyspace::default() }
    }

    #[test]
    fn each_link_role_accepts_only_its_writes_and_names_the_cluster_for_the_others() {
        let takes = |role, number| Links::new(&[keyspace(role, 5)]).refusal(2, number).is_none();
        let all = |role| [0, 5, 4].map(|number| takes(role, number));
        assert_eq!(all(LinkRole::Follows), [false, true, false]);
        assert_eq!(all(LinkRole::Merges), [true, true, false]);
        assert_eq!(all(LinkRole::TookOver), [true, false, false]);
        assert_eq!(all(LinkRole::HandedOver), [false, false, false]);
        let links = Links::new(&[keyspace(LinkRole::Follows, 5)]);
        assert!(links.refusal(3, 0).is_none() && links.refusal(3, 5).is_some(), "it is another keyspace's");
        let refused = links.refusal(2, 0).unwrap();
        assert!(refused.contains("is a standby of cluster there at x:1"), "{refused}");
    }

    #[test]
    fn a_link_keeps_its_number_until_it_ends_and_each_has_a_higher_one() {
        let asked = |role: LinkRole, cluster: &str| KeyspaceLink {
            role: role.into(),
            cluster_id: cluster.into(),
            ..KeyspaceLink::default()
        };
        let tied = |known: &Keyspace, role, cluster| {
            update_link(known, &asked(role, cluster)).map(|link| link.map(|link| link.number))
        };
        let following = keyspace(LinkRole::Follows, 5);
        assert_eq!(tied(&following, LinkRole::Merges, "there"), Ok(Some(5)));
        assert_eq!(
            tied(&keyspace(LinkRole::Merges, 5), LinkRole::Follows, "there"),
            Ok(Some(8)),
            "others have written"
        );
        assert_eq!(tied(&following, LinkRole::TookOver, "there"), Ok(Some(5)));
        assert_eq!(tied(&following, LinkRole::Unspecified, ""), Ok(None));
        assert!(tied(&following, LinkRole::Follows, "elsewhere").is_err());
        assert!(tied(&following, LinkRole::HandedOver, "there").is_err());
        assert_eq!(tied(&keyspace(LinkRole::HandedOver, 0), LinkRole::Follows, "there"), Ok(Some(8)));
        assert!(tied(&Keyspace::default(), LinkRole::Follows, "").is_err());
    }

    #[test]
    fn a_takeover_is_final_and_a_keyspace_has_one_successor() {
        let is_allowed = |known: LinkRole, role: LinkRole, cluster: &str, number| {
            let asked = KeyspaceLink { role: role.into(), cluster_id: cluster.into(), number, address: String::new() };
            update_link(&keyspace(known, 5), &asked).is_ok()
        };
        for number in [0, 5] {
            assert!(!is_allowed(LinkRole::TookOver, LinkRole::Follows, "there", number));
            assert!(!is_allowed(LinkRole::TookOver, LinkRole::Merges, "there", number));
            assert!(is_allowed(LinkRole::TookOver, LinkRole::HandedOver, "there", number));
            assert!(!is_allowed(LinkRole::HandedOver, LinkRole::HandedOver, "elsewhere", number));
        }
    }

    #[test]
    fn an_update_with_a_link_number_changes_only_that_link() {
        let tied = |known: &Keyspace, role: LinkRole, number| {
            let asked =
                KeyspaceLink { role: role.into(), cluster_id: "there".into(), number, ..KeyspaceLink::default() };
            update_link(known, &asked).map(|link| link.map(|link| link.number)).ok()
        };
        let handed_over = keyspace(LinkRole::HandedOver, 5);
        assert_eq!(tied(&handed_over, LinkRole::HandedOver, 0), Some(Some(8)), "by another switch");
        assert_eq!(tied(&handed_over, LinkRole::Unspecified, 4), None);
        assert_eq!(tied(&handed_over, LinkRole::TookOver, 4), None);
        assert_eq!(tied(&handed_over, LinkRole::Unspecified, 5), Some(None));
        assert_eq!(
            tied(&handed_over, LinkRole::TookOver, 5),
            Some(Some(8)),
            "whoever had closed it has no say any more"
        );
        assert_eq!(tied(&Keyspace { link: None, ..handed_over }, LinkRole::Unspecified, 5), Some(None), "asked again");
        let following = keyspace(LinkRole::Follows, 5);
        assert_eq!(tied(&following, LinkRole::Follows, 5), Some(Some(8)), "whoever brought changes does not any more");
        assert_eq!(tied(&following, LinkRole::TookOver, 5), Some(Some(5)));
        assert_eq!(tied(&keyspace(LinkRole::TookOver, 5), LinkRole::TookOver, 5), Some(Some(5)), "asked again");
    }
}
