//! A copy takes over by agreement with its source.
//!
//! The source takes no more writes, on any node; a moment after that is brought over; then the copy is opened. Until then all of it is taken back if
//! anything fails, and done again by whoever asks again. Of several that switch, the last one to begin has the copy under a new link, so that the
//! others cannot open it; and each ends only what it closed itself.
//!
//! Invariants: never do both take writes; what the source has acknowledged is in the copy when that is opened.
//!
//! Not here: which writes a keyspace takes (kv-node, catalog, links); taking over alone (standby).

use std::time::Duration;

use futures::future::{join_all, try_join, try_join_all};
use kv_client::latest::admin::{
    GetCatalogRequest, Keyspace, KeyspaceLink, LinkRole, ListNodesRequest, NodeListing, NodeState,
};
use kv_client::{Client, Timestamp};
use tokio::sync::Barrier;
use tokio::time::{Instant, sleep};

use crate::chain::read;
use crate::error::{Doing as _, MirrorError, Result};
use crate::follower::{Bringing, Follower};
use crate::pair::{COPIES, Pair, is_tied, keyspaces, tie};
use crate::standby::{open, patiently};
use crate::state::{Phase, State};

/// For all nodes of the source to know that it takes no more writes, and for what it has to come over then.
const WITHIN: Duration = Duration::from_secs(60);

/// For all nodes of the source to answer before that.
const ANSWER: Duration = Duration::from_secs(5);

/// Between two looks at what nodes know.
const LOOK: Duration = Duration::from_millis(100);

/// What helps if the source was left closed.
const AGAIN: &str =
    "the same command again goes on; kvctl replicate promote --only, asked of the source, takes it back";

/// A copy that is to take over.
struct Heir {
    follower: Follower,
    link: KeyspaceLink,
    /// The number of the link before.
    replaced: u64,
}

/// A keyspace of the source that takes no more writes.
struct Closed {
    name: String,
    number: u64,
    /// What it is tied by if it is taken back.
    before: KeyspaceLink,
}

/// Has copies take over from the source, which takes no more writes; tells as of which moment. `frozen` is told when that begins. `force`: also if
/// nodes of the source do not answer, which then may still acknowledge writes that are lost.
///
/// # Errors
/// If one of them is not complete or does not follow, or if a cluster does not answer. Then the source takes writes again, if it can be told;
/// if not, the error says so.
pub async fn switch(
    pair: &Pair,
    sources: &[Keyspace],
    force: bool,
    frozen: impl Fn(),
) -> Result<Vec<(String, Timestamp)>> {
    let source = &pair.source.client;
    let target = &pair.target.client;
    await_nodes(source, &[], (Instant::now() + ANSWER, force)).await?;
    let heirs = heirs(pair, sources).await?;
    // Most of it comes while the source still takes writes.
    let all = Barrier::new(heirs.len());
    let mut copies = try_join_all(heirs.iter().map(|heir| take_over(heir, &all))).await?;
    frozen();
    let mut closed = Vec::new();
    if let Err(error) = hand_over(pair, &mut copies, &mut closed, force).await {
        return Err(take_back(source, &closed, error).await);
    }
    let opening = heirs.iter().map(|heir| open(target, heir.follower.name(), &heir.link));
    let names = heirs.iter().map(|heir| heir.follower.name());
    if let Some((names, error)) = failed(names.zip(join_all(opening).await)) {
        let why = format!("{error}; keyspaces that may take no writes in either cluster now: {names}");
        return Err(MirrorError::refused(why, "the same command again goes on"));
    }
    let reached = |copy: Bringing<'_>| copy.chain.state.place.reached;
    Ok(heirs.iter().map(|heir| heir.follower.name().to_owned()).zip(copies.into_iter().map(reached)).collect())
}

/// The names of those that failed, and why one of them did.
fn failed<'a, T>(ended: impl Iterator<Item = (&'a str, Result<T>)>) -> Option<(String, MirrorError)> {
    let (names, mut errors): (Vec<_>, Vec<_>) = ended.filter_map(|(name, ended)| Some((name, ended.err()?))).unzip();
    errors.pop().map(|error| (names.join(", "), error))
}

/// The copies of these keyspaces, each under a new link.
async fn heirs(pair: &Pair, sources: &[Keyspace]) -> Result<Vec<Heir>> {
    let target = &pair.target.client;
    let id = pair.source.id().await?;
    let there = keyspaces(target).await?;
    let mut following = Vec::new();
    for keyspace in sources {
        let name = &keyspace.name;
        let tied = there.iter().find(|other| other.name == *name);
        match tied.filter(|tied| is_tied(tied, &COPIES, &id)).and_then(|tied| tied.link.clone()) {
            Some(link) => {
                let state = read(&target.keyspace(name)).await?.map(|(state, _)| state);
                refuse_partial(name, state.as_ref())?;
                following.push((keyspace, link));
            }
            None if is_done(keyspace, tied) => {}
            None => {
                let why = format!("keyspace {name} does not follow the one of the source");
                return Err(MirrorError::refused(
                    why,
                    "kvctl replicate run has it follow within half a minute; --only switches others without it",
                ));
            }
        }
    }
    let mut heirs = Vec::new();
    for (keyspace, link) in following {
        let replaced = link.number;
        let tied = tie(target, &keyspace.name, link).await?;
        heirs.push(Heir { follower: pair.follower(keyspace, &tied), link: tied.link.unwrap_or_default(), replaced });
    }
    Ok(heirs)
}

/// Whether somebody has switched before, and was not told.
fn is_done(source: &Keyspace, target: Option<&Keyspace>) -> bool {
    let role = |keyspace: &Keyspace| keyspace.link.as_ref().map(KeyspaceLink::role);
    role(source) == Some(LinkRole::HandedOver) && target.and_then(role) == Some(LinkRole::TookOver)
}

fn refuse_partial(name: &str, state: Option<&State>) -> Result<()> {
    if state.is_some_and(|state| state.compared.is_none()) {
        return Ok(());
    }
    let why = format!("the copy of keyspace {name} is not complete yet");
    Err(MirrorError::refused(why, "kvctl replicate run completes it, and replicate status shows how far it is"))
}

/// Brings a copy to now, and keeps it until all are there.
async fn take_over<'a>(heir: &'a Heir, all: &Barrier) -> Result<Bringing<'a>> {
    // Nodes of the copy may not have heard of the new link yet.
    let mut copy = patiently(|| heir.follower.take_over(heir.replaced)).await?;
    refuse_partial(heir.follower.name(), Some(&copy.chain.state))?;
    copy.come_to_now().await?;
    copy.chain.beating(all.wait()).await?;
    Ok(copy)
}

/// Has the source take no more writes, and brings over what it has.
async fn hand_over(pair: &Pair, copies: &mut [Bringing<'_>], closed: &mut Vec<Closed>, force: bool) -> Result<()> {
    let source = &pair.source.client;
    close(pair, copies, closed).await?;
    let until = Instant::now() + WITHIN;
    let known = Barrier::new(copies.len() + 1);
    let all = Barrier::new(copies.len());
    let knowing = async {
        await_nodes(source, closed, (until, force)).await?;
        known.wait().await;
        Ok(())
    };
    let finishing = copies.iter_mut().map(|copy| finish(copy, (&known, &all), until));
    try_join(knowing, try_join_all(finishing)).await?;
    // Somebody may have taken it back meanwhile.
    let there = keyspaces(source).await?;
    closed.iter().try_for_each(|one| one.check(&there))
}

/// Notes in `closed` what takes no more writes, also if others fail.
async fn close(pair: &Pair, copies: &[Bringing<'_>], closed: &mut Vec<Closed>) -> Result<()> {
    let source = &pair.source.client;
    let link = pair.target.link(LinkRole::HandedOver).await?;
    let there = keyspaces(source).await?;
    let link = &link;
    let tied = copies.iter().map(|copy| patiently(move || tie(source, copy.name(), link.clone())));
    let mut ended = Ok(());
    for (copy, tied) in copies.iter().zip(join_all(tied).await) {
        let name = copy.name().to_owned();
        let before = there.iter().find(|keyspace| keyspace.name == name).and_then(|keyspace| keyspace.link.clone());
        match tied {
            Ok(tied) => {
                let number = tied.link.unwrap_or_default().number;
                closed.push(Closed { name, number, before: given_back(before) });
            }
            Err(error) if error.is_passing() => {
                let why = format!("{error}; keyspace {name} of the source may take no writes now");
                ended = Err(MirrorError::refused(why, AGAIN));
            }
            Err(error) => ended = ended.and(Err(error)),
        }
    }
    ended
}

/// What a keyspace is tied by that was closed and is taken back. If it was closed before, by a switch that was cut short, it is what it becomes when
/// somebody takes it back by hand.
fn given_back(before: Option<KeyspaceLink>) -> KeyspaceLink {
    let mut link = before.unwrap_or_default();
    if link.role() == LinkRole::HandedOver {
        link.set_role(LinkRole::TookOver);
    }
    link
}

/// Brings over the last that the source has, once all nodes know that it takes no more writes; and keeps the copy until all are there.
async fn finish(copy: &mut Bringing<'_>, (known, all): (&Barrier, &Barrier), until: Instant) -> Result<()> {
    copy.chain.beating(known.wait()).await?;
    // What was committed before the source took no more writes is before any moment of now.
    copy.come_to_now().await?;
    while copy.chain.state.phase() != Phase::Following {
        if Instant::now() > until {
            let why = format!("keyspace {} did not come over within {WITHIN:?}", copy.name());
            return Err(MirrorError::refused(why, ""));
        }
        copy.come_to_now().await?;
    }
    copy.chain.beating(all.wait()).await.map(drop)
}

impl Closed {
    /// Fails if it takes writes again, or was closed by somebody else since.
    fn check(&self, there: &[Keyspace]) -> Result<()> {
        let keyspace = there.iter().find(|keyspace| keyspace.name == self.name);
        let link = keyspace.and_then(|keyspace| keyspace.link.as_ref());
        if link.is_some_and(|link| link.role() == LinkRole::HandedOver && link.number == self.number) {
            return Ok(());
        }
        let why = format!("somebody else has switched keyspace {} meanwhile, or taken it back", self.name);
        Err(MirrorError::refused(why, "kvctl replicate status, asked of both clusters, shows what it is"))
    }
}

/// Waits until all nodes of the source know that these keyspaces take no writes: each judges by the catalog that it has.
async fn await_nodes(source: &Client, closed: &[Closed], (until, force): (Instant, bool)) -> Result<()> {
    let admin = source.admin().latest();
    loop {
        let catalog = admin.get_catalog(GetCatalogRequest {}).await.doing(|| "read the catalog".to_owned())?;
        let catalog = catalog.catalog.unwrap_or_default();
        let nodes = admin.list_nodes(ListNodesRequest {}).await.doing(|| "list nodes".to_owned())?.nodes;
        let behind: Vec<_> = nodes.iter().filter_map(|node| behind(node, catalog.version, force)).collect();
        let checked = closed.iter().try_for_each(|one| one.check(&catalog.keyspaces));
        if behind.is_empty() && checked.is_ok() {
            return Ok(());
        }
        if Instant::now() > until {
            checked?;
            let why =
                format!("nodes {behind:?} of the source may still take writes: they do not say that they know better");
            let advice = "start them, or remove them for good; --force goes on without those that do not answer: what \
                          they still acknowledge is lost";
            return Err(MirrorError::refused(why, advice));
        }
        sleep(LOOK).await;
    }
}

/// The node, if it may still act by an older catalog. One that does not answer may be about to; `force`: it is taken not to.
fn behind(NodeListing { node, status, .. }: &NodeListing, version: u64, force: bool) -> Option<u64> {
    let node = node.as_ref().filter(|node| !matches!(node.state(), NodeState::Removed | NodeState::Lost))?;
    let knows = status.as_ref().map_or(force, |status| status.catalog_version >= version);
    (!knows).then_some(node.node_id)
}

/// Has the source take writes again where this switch closed it.
async fn take_back(source: &Client, closed: &[Closed], error: MirrorError) -> MirrorError {
    let tied = closed.iter().map(|Closed { name, number, before }| {
        let link = KeyspaceLink { number: *number, ..before.clone() };
        patiently(move || tie(source, name, link.clone()))
    });
    // What somebody else has tied anew is not this one's any more.
    let tied = join_all(tied).await.into_iter().map(|tied| match tied {
        Err(error) if !error.is_refused() => Err(error),
        Ok(_) | Err(_) => Ok(()),
    });
    let Some((names, _)) = failed(closed.iter().map(|one| one.name.as_str()).zip(tied)) else { return error };
    let why = format!("{error}; and the source could not be told to take writes again of: {names}");
    MirrorError::refused(why, AGAIN)
}

#[cfg(test)]
mod tests {
    use kv_client::latest::admin::{Node, NodeSilence, NodeStatus};

    use super::*;

    #[test]
    fn a_node_may_take_writes_until_it_says_that_it_knows_better() {
        let behind = |state: NodeState, known: Option<u64>, force: bool| {
            let silence = Some(NodeSilence::default());
            let node = Some(Node { node_id: 3, state: state.into(), silence, ..Node::default() });
            let status = known.map(|catalog_version| NodeStatus { catalog_version, ..NodeStatus::default() });
            behind(&NodeListing { node, status, ..NodeListing::default() }, 7, force).is_some()
        };
        assert!(behind(NodeState::Active, Some(6), false) && behind(NodeState::Draining, None, false));
        assert!(!behind(NodeState::Active, Some(7), false) && !behind(NodeState::Removed, None, false));
        assert!(!behind(NodeState::Active, None, true), "somebody has said that it is gone");
        assert!(behind(NodeState::Active, Some(6), true), "it answers, and can be waited for");
    }

    #[test]
    fn what_is_taken_back_is_as_protected_as_it_was() {
        let link =
            |role: LinkRole| KeyspaceLink { role: role.into(), cluster_id: "there".into(), ..KeyspaceLink::default() };
        assert_eq!(given_back(None), KeyspaceLink::default());
        assert_eq!(given_back(Some(link(LinkRole::TookOver))), link(LinkRole::TookOver));
        assert_eq!(given_back(Some(link(LinkRole::HandedOver))), link(LinkRole::TookOver));
    }
}
