//! Keyspaces that are tied to those of other clusters: which writes they take, and how a tie changes.
//!
//! Invariants: of a keyspace that follows another one only writes under the number of its link are taken, and under any other number never: so
//! whoever brings changes cannot go on after somebody has ended that, or begun anew. Whoever switches ends only links that it knows by their number.
//!
//! Not here: bringing the changes (kv-mirror).

use std::collections::BTreeMap;

use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::{Keyspace, KeyspaceLink, LinkRole};

/// Of all keyspaces that have one, by id.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Links {
    by_keyspace: BTreeMap<u32, KeyspaceLink>,
}

impl Links {
    /// Of these records.
    #[must_use]
    pub fn new(keyspaces: &[Keyspace]) -> Self {
        let link = |keyspace: &Keyspace| Some((keyspace.keyspace_id, keyspace.link.clone()?));
        Self { by_keyspace: keyspaces.iter().filter_map(link).collect() }
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_none(&self) -> bool {
        self.by_keyspace.is_empty()
    }

    /// Why a keyspace does not take a write that carries the number of a link, or 0; None if it does.
    #[must_use]
    pub fn refusal(&self, keyspace: u32, number: u64) -> Option<String> {
        match self.by_keyspace.get(&keyspace) {
            Some(link) => refusal(link, number),
            None => (number != 0).then(ended),
        }
    }
}

fn ended() -> String {
    "it does not follow another cluster any more, and this write is a change from there".to_owned()
}

/// Why a write under this number is not taken.
fn refusal(link: &KeyspaceLink, number: u64) -> Option<String> {
    let place = place(link);
    match link.role() {
        LinkRole::Follows | LinkRole::Merges if number == link.number => None,
        LinkRole::Unspecified | LinkRole::TookOver | LinkRole::Merges if number == 0 => None,
        LinkRole::Follows if number == 0 => Some(format!(
            "it follows the one of {place}: write there, or have this one take over (`kvctl replicate switch` or `promote`)"
        )),
        LinkRole::HandedOver => Some(format!(
            "the one of {place} has taken over: write there (`kvctl replicate promote` takes it back, if that one was not written to)"
        )),
        LinkRole::Unspecified | LinkRole::TookOver | LinkRole::Merges | LinkRole::Follows => Some(ended()),
    }
}

/// The other cluster, for people.
fn place(link: &KeyspaceLink) -> String {
    let KeyspaceLink { cluster_id, address, .. } = link;
    if address.is_empty() { format!("cluster {cluster_id}") } else { format!("cluster {cluster_id} at {address}") }
}

/// What becomes of a keyspace's link by a request; None: it has none any more.
pub fn tie(keyspace: &Keyspace, asked: &KeyspaceLink) -> Result<Option<KeyspaceLink>, ServiceError> {
    let known = keyspace.link.clone().unwrap_or_default();
    let role = LinkRole::try_from(asked.role).map_err(|_| ServiceError::invalid("link.role", "is not known"))?;
    if role == LinkRole::Unspecified && keyspace.link.is_none() {
        return Ok(None);
    }
    if asked.number != 0 && asked.number != known.number {
        let why = format!("keyspace {:?} was tied to another cluster anew, or is not any more", keyspace.name);
        return Err(ServiceError::Refused { why, force: String::new() });
    }
    if role == LinkRole::Unspecified {
        return Ok(None);
    }
    if asked.cluster_id.is_empty() {
        return Err(ServiceError::invalid("link.cluster_id", "is needed"));
    }
    let is_same = known.cluster_id == asked.cluster_id;
    if is_copy(known.role()) && (!is_same || role == LinkRole::HandedOver) {
        let why = format!(
            "keyspace {:?} follows the one of {}: `kvctl replicate promote` ends that",
            keyspace.name,
            place(&known)
        );
        return Err(ServiceError::Refused { why, force: String::new() });
    }
    let number = if keeps_number(&known, role, asked.number) { known.number } else { keyspace.epoch + 1 };
    Ok(Some(KeyspaceLink { number, ..asked.clone() }))
}

/// Whether the link goes on. Who asks for a copy again, without a number, is told the same one; but where others have written, nobody may go on as
/// if they had not. Each time that a keyspace is handed over is another one.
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
    fn each_role_takes_the_writes_that_it_should_and_says_who_takes_the_others() {
        let takes = |role, number| Links::new(&[keyspace(role, 5)]).refusal(2, number).is_none();
        let all = |role| [0, 5, 4].map(|number| takes(role, number));
        assert_eq!(all(LinkRole::Follows), [false, true, false]);
        assert_eq!(all(LinkRole::Merges), [true, true, false]);
        assert_eq!(all(LinkRole::TookOver), [true, false, false]);
        assert_eq!(all(LinkRole::HandedOver), [false, false, false]);
        let links = Links::new(&[keyspace(LinkRole::Follows, 5)]);
        assert!(links.refusal(3, 0).is_none() && links.refusal(3, 5).is_some(), "it is another keyspace's");
        let refused = links.refusal(2, 0).unwrap();
        assert!(refused.contains("follows the one of cluster there at x:1"), "{refused}");
    }

    #[test]
    fn a_link_keeps_its_number_until_it_ends_and_each_has_a_higher_one() {
        let asked = |role: LinkRole, cluster: &str| KeyspaceLink {
            role: role.into(),
            cluster_id: cluster.into(),
            ..KeyspaceLink::default()
        };
        let tied = |known: &Keyspace, role, cluster| {
            tie(known, &asked(role, cluster)).map(|link| link.map(|link| link.number))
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
    fn whoever_names_a_number_changes_that_link_or_none() {
        let tied = |known: &Keyspace, role: LinkRole, number| {
            let asked =
                KeyspaceLink { role: role.into(), cluster_id: "there".into(), number, ..KeyspaceLink::default() };
            tie(known, &asked).map(|link| link.map(|link| link.number)).ok()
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
