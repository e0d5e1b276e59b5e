//! Planned switchover: a standby takes over from its primary without losing a write.
//!
//! 1. The primary's keyspaces are frozen: every node refuses writes to them.
//! 2. The standby replicates up to a later timestamp.
//! 3. The standby becomes writable.
//!
//! A failure before the last step unfreezes the primary, and the command can be repeated. Each switchover gives the
//! standby a new link number, which acts as a fencing token: of concurrent switchovers only the last can make the
//! standby writable, and each undoes only its own freeze. A freeze that has replaced another one is undone only after
//! the standby is fenced, because the other switchover may be about to make it writable.
//!
//! Invariants: the clusters never both accept writes; the standby has every write that the primary acknowledged before
//! it becomes writable.
//!
//! Not here: refusing writes (kv-node's catalog); failover without the primary (`standby`); an operator's abort
//! (`abort`).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{join, join_all, try_join, try_join_all};
use kv_client::latest::admin::{
    GetCatalogRequest, Keyspace, KeyspaceLink, LinkRole, ListNodesRequest, NodeListing, NodeState,
};
use kv_client::{Client, Timestamp};
use tokio::sync::Barrier;
use tokio::time::{Instant, sleep, timeout};

use crate::abort::FencedStandby;
use crate::error::{ErrorContext as _, MirrorError, Result};
use crate::follower::{Follower, Replication};
use crate::pair::{LinkOptions, Pair, STANDBY_ROLES, current_keyspace, is_linked, keyspaces, set_link};
use crate::standby::{check_recreated, make_writable, tidy_up, with_retries};
use crate::state::{Phase, State};
use crate::writer::read;

/// The time for all of the primary's nodes to learn of the freeze, and for the standby to catch up afterwards.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// The time for all of the primary's nodes to respond before the switchover starts.
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(5);

/// The time for a cluster to list its promoted keyspaces. A rollback waits for it while the primary is frozen.
const PROMOTION_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// How often the nodes' catalog versions are checked.
const CATALOG_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The advice if the primary may have been left frozen.
const FROZEN_ADVICE: &str =
    "run the same command again to continue, or undo it with kvctl replicate promote --only on the primary";

/// The advice if another process has interfered.
const CHECK_ADVICE: &str = "check kvctl replicate status on both clusters";

/// A standby keyspace that is about to take over.
struct Successor {
    follower: Follower,
    standby: FencedStandby,
}

/// A keyspace of the primary that this switchover has frozen.
struct FrozenKeyspace {
    name: String,
    /// Its record after the freeze.
    keyspace: Keyspace,
    number: u64,
    /// The link to restore if the switchover is rolled back.
    before: KeyspaceLink,
    /// Whether the keyspace certainly accepted writes until this freeze, so that no other switchover can complete.
    was_writable: bool,
}

/// Switches keyspaces over to the standby, and returns the final timestamp of each. Calls `on_freeze` when the primary
/// is about to refuse writes.
///
/// `force` ignores unreachable nodes of the primary. Writes that they still acknowledge are lost.
///
/// # Errors
/// If a keyspace is not a standby or its copy is incomplete, or if a cluster does not respond. The primary then accepts
/// writes again, unless the error says otherwise.
pub async fn switch(
    pair: &Pair,
    sources: &[Keyspace],
    force: bool,
    on_freeze: impl Fn(),
) -> Result<Vec<(String, Timestamp)>> {
    let source = &pair.source.client;
    let target = &pair.target.client;
    await_nodes(source, &[], Instant::now() + PREFLIGHT_TIMEOUT, force).await?;
    let successors = successors(pair, sources).await?;
    // Catch up while the primary still accepts writes, to keep the freeze short.
    let all = Barrier::new(successors.len());
    let mut copies = try_join_all(successors.iter().map(|successor| take_over(successor, &all))).await?;
    on_freeze();
    let mut frozen = Vec::new();
    if let Err(error) = hand_over(pair, &mut copies, &mut frozen, force).await {
        return Err(roll_back(pair, &successors, &frozen, error).await);
    }
    let opening = successors.iter().map(|successor| open(target, successor));
    let names = successors.iter().map(|successor| successor.follower.name());
    if let Some((names, error)) = failed(names.zip(join_all(opening).await)) {
        return Err(if error.is_refused() {
            let why = format!("another process has aborted or repeated the switchover of {names}: {error}");
            MirrorError::refused(why, CHECK_ADVICE)
        } else {
            let why = format!("{error}; these keyspaces may now refuse writes in both clusters: {names}");
            MirrorError::refused(why, "run the same command again to continue")
        });
    }
    check_still_closed(source, &frozen).await?;
    let reached = |copy: Replication<'_>| copy.writer.state.place.reached;
    Ok(successors
        .iter()
        .map(|successor| successor.follower.name().to_owned())
        .zip(copies.into_iter().map(reached))
        .collect())
}

/// Makes a standby writable, unless another process has fenced it.
async fn open(target: &Client, successor: &Successor) -> Result<()> {
    let name = successor.follower.name();
    make_writable(target, &successor.standby.keyspace, &successor.standby.link()).await?;
    tidy_up(target, name).await.map(drop)
}

/// Fails if the primary was unfrozen without a fence: with `--force`, or by kvctl 0.1.1 or earlier.
async fn check_still_closed(source: &Client, frozen: &[FrozenKeyspace]) -> Result<()> {
    let reopened = reopened(source, frozen).await;
    if reopened.is_empty() {
        return Ok(());
    }
    let why = format!(
        "both clusters accept writes to {}: the old primary was promoted during the switchover",
        reopened.join(", ")
    );
    Err(MirrorError::refused(why, "stop the clients of one cluster, and export the writes that only that cluster has"))
}

/// Returns the keyspaces of the primary that another process has unfrozen.
async fn reopened<'f>(source: &Client, frozen: &'f [FrozenKeyspace]) -> Vec<&'f str> {
    let promoted = promoted(source).await;
    // A lower number is from a node that lags.
    let is_reopened = |one: &&FrozenKeyspace| promoted.get(&one.name).is_some_and(|number| *number > one.number);
    frozen.iter().filter(is_reopened).map(|one| one.name.as_str()).collect()
}

/// Returns the link number of each keyspace that has taken over, or nothing if the cluster does not respond.
async fn promoted(client: &Client) -> BTreeMap<String, u64> {
    let Ok(Ok(listed)) = timeout(PROMOTION_CHECK_TIMEOUT, keyspaces(client)).await else { return BTreeMap::new() };
    let number = |link: KeyspaceLink| (link.role() == LinkRole::TookOver).then_some(link.number);
    listed.into_iter().filter_map(|keyspace| Some((keyspace.name, number(keyspace.link?)?))).collect()
}

/// Returns the names of the keyspaces that failed, and one of their errors.
fn failed<'a, T>(ended: impl Iterator<Item = (&'a str, Result<T>)>) -> Option<(String, MirrorError)> {
    let (names, mut errors): (Vec<_>, Vec<_>) = ended.filter_map(|(name, ended)| Some((name, ended.err()?))).unzip();
    errors.pop().map(|error| (names.join(", "), error))
}

/// Checks the standbys of these keyspaces, and gives each a new link.
async fn successors(pair: &Pair, sources: &[Keyspace]) -> Result<Vec<Successor>> {
    let target = &pair.target.client;
    let id = pair.source.id().await?;
    let listed = keyspaces(target).await?;
    let target_id = pair.target.id().await?;
    let mut following = Vec::new();
    for keyspace in sources {
        let name = &keyspace.name;
        let linked = listed.iter().find(|other| other.name == *name);
        refuse_other_successor(keyspace, &target_id)?;
        match linked.filter(|linked| is_linked(linked, &STANDBY_ROLES, &id)) {
            Some(linked) => {
                let state = read(&target.keyspace(name)).await?.map(|stored| stored.state);
                refuse_partial(name, state.as_ref())?;
                let options = LinkOptions { merges: is_linked(linked, &[LinkRole::Merges], &id), overwrites: false };
                check_recreated(pair, keyspace, options).await?;
                following.push((keyspace, linked));
            }
            None if is_done(keyspace, linked) => {}
            None => {
                let why = format!("keyspace {name} is not a standby of the primary");
                return Err(MirrorError::refused(
                    why,
                    "kvctl replicate run starts replicating it within 30 seconds; use --only to switch over \
                     without it",
                ));
            }
        }
    }
    let mut successors = Vec::new();
    for (keyspace, linked) in following {
        let standby = FencedStandby::fence(target, linked).await?;
        successors.push(Successor { follower: pair.follower(keyspace, &standby.keyspace), standby });
    }
    Ok(successors)
}

/// Returns whether an earlier switchover succeeded, perhaps without its caller learning of it.
fn is_done(source: &Keyspace, target: Option<&Keyspace>) -> bool {
    let role = |keyspace: &Keyspace| keyspace.link.as_ref().map(KeyspaceLink::role);
    role(source) == Some(LinkRole::HandedOver) && target.and_then(role) == Some(LinkRole::TookOver)
}

/// Refuses a keyspace that was handed over to another standby, which may have taken over.
fn refuse_other_successor(source: &Keyspace, target_id: &str) -> Result<()> {
    let is_other = |link: &&KeyspaceLink| link.role() == LinkRole::HandedOver && link.cluster_id != target_id;
    let Some(KeyspaceLink { cluster_id, address, .. }) = source.link.as_ref().filter(is_other) else { return Ok(()) };
    let why = format!("keyspace {} was already handed over to cluster {cluster_id} at {address}", source.name);
    Err(MirrorError::refused(why, "abort that switchover first, with kvctl replicate promote --only on the primary"))
}

fn refuse_partial(name: &str, state: Option<&State>) -> Result<()> {
    if state.is_some_and(|state| state.compared.is_none()) {
        return Ok(());
    }
    let why = format!("the copy of keyspace {name} is not complete yet");
    Err(MirrorError::refused(why, "kvctl replicate run completes it, and replicate status shows the progress"))
}

/// Catches a standby up, then sends heartbeats until all others have caught up.
async fn take_over<'a>(successor: &'a Successor, all: &Barrier) -> Result<Replication<'a>> {
    // The standby's nodes may not have learned of the new link yet.
    let mut copy = with_retries(|| successor.follower.take_over(successor.standby.replaced)).await?;
    refuse_partial(successor.follower.name(), Some(&copy.writer.state))?;
    // The replicating process may be of an earlier release, or have stopped before the clusters were upgraded.
    copy.include_leases().await?;
    while copy.writer.state.compared.is_some() {
        copy.compare_some().await?;
    }
    copy.catch_up().await?;
    copy.writer.with_heartbeats(all.wait()).await?;
    Ok(copy)
}

/// Freezes the primary and replicates its last changes.
async fn hand_over(
    pair: &Pair,
    copies: &mut [Replication<'_>],
    frozen: &mut Vec<FrozenKeyspace>,
    force: bool,
) -> Result<()> {
    let source = &pair.source.client;
    freeze(pair, copies, frozen).await?;
    let until = Instant::now() + HANDOVER_TIMEOUT;
    let known = Barrier::new(copies.len() + 1);
    let all = Barrier::new(copies.len());
    let knowing = async {
        await_nodes(source, frozen, until, force).await?;
        known.wait().await;
        Ok(())
    };
    let finishing = copies.iter_mut().map(|copy| finish(copy, &known, &all, until));
    try_join(knowing, try_join_all(finishing)).await?;
    // Another process may have unfrozen the primary meanwhile.
    let listed = keyspaces(source).await?;
    frozen.iter().try_for_each(|one| one.check(&listed))
}

/// Freezes the primary's keyspaces. Records each success in `frozen`, even if others fail.
async fn freeze(pair: &Pair, copies: &[Replication<'_>], frozen: &mut Vec<FrozenKeyspace>) -> Result<()> {
    let source = &pair.source.client;
    let link = pair.target.link(LinkRole::HandedOver).await?;
    let listed = keyspaces(source).await?;
    let find = |name: &str| {
        let found = listed.iter().find(|keyspace| keyspace.name == name).cloned();
        found.unwrap_or_else(|| Keyspace { name: name.to_owned(), ..Keyspace::default() })
    };
    let linked = copies.iter().map(|copy| freeze_one(source, find(copy.name()), &link));
    let mut ended = Ok(());
    for (copy, linked) in copies.iter().zip(join_all(linked).await) {
        let name = copy.name().to_owned();
        let before = find(&name);
        match linked {
            Ok(linked) => {
                let number = linked.link.as_ref().map_or(0, |link| link.number);
                let was_writable = was_writable_until(&before, number);
                frozen.push(FrozenKeyspace {
                    name,
                    keyspace: linked,
                    number,
                    before: rollback_link(before.link),
                    was_writable,
                });
            }
            Err(error) if error.is_transient() => {
                let why = format!("{error}; keyspace {name} of the primary may now refuse writes");
                ended = Err(MirrorError::refused(why, FROZEN_ADVICE));
            }
            Err(error) => ended = ended.and(Err(error)),
        }
    }
    ended
}

/// Freezes the keyspace `seen`. An attempt with an unknown outcome is not repeated if an operator has undone it.
async fn freeze_one(source: &Client, seen: Keyspace, link: &KeyspaceLink) -> Result<Keyspace> {
    let name = seen.name.as_str();
    let is_retry = AtomicBool::new(false);
    with_retries(|| async {
        if is_retry.swap(true, Ordering::Relaxed)
            && let Some(current) = current_keyspace(source, name).await?.and_then(|keyspace| keyspace.link)
            && current.role() == LinkRole::TookOver
            && current.number > seen.epoch
        {
            return Err(aborted(name));
        }
        set_link(source, &seen, link.clone()).await
    })
    .await
}

fn aborted(names: &str) -> MirrorError {
    MirrorError::refused(format!("another process has aborted the switchover of {names}"), CHECK_ADVICE)
}

/// Returns whether the freeze with this link number has directly replaced the record `before`, and no other freeze. The
/// number of a new link is the keyspace's next epoch.
fn was_writable_until(before: &Keyspace, number: u64) -> bool {
    number == before.epoch + 1 && before.link.as_ref().is_none_or(|link| link.role() != LinkRole::HandedOver)
}

/// Returns the link that unfreezes a keyspace. If an interrupted switchover had already frozen it, this is the link
/// that a manual promotion would set.
fn rollback_link(before: Option<KeyspaceLink>) -> KeyspaceLink {
    let mut link = before.unwrap_or_default();
    if link.role() == LinkRole::HandedOver {
        link.set_role(LinkRole::TookOver);
    }
    link
}

/// Replicates the last changes once all of the primary's nodes know of the freeze, then sends heartbeats until all
/// standbys are finished.
async fn finish(copy: &mut Replication<'_>, known: &Barrier, all: &Barrier, until: Instant) -> Result<()> {
    copy.writer.with_heartbeats(known.wait()).await?;
    // Every write from before the freeze is earlier than a timestamp taken now.
    copy.catch_up().await?;
    while copy.writer.state.phase() != Phase::Following {
        if Instant::now() > until {
            let why = format!("keyspace {} did not catch up within {HANDOVER_TIMEOUT:?}", copy.name());
            return Err(MirrorError::refused(why, ""));
        }
        copy.catch_up().await?;
    }
    copy.writer.with_heartbeats(all.wait()).await.map(drop)
}

impl FrozenKeyspace {
    /// Fails if the keyspace has been unfrozen, or frozen again by another switchover.
    fn check(&self, listed: &[Keyspace]) -> Result<()> {
        let keyspace = listed.iter().find(|keyspace| keyspace.name == self.name);
        let link = keyspace.and_then(|keyspace| keyspace.link.as_ref());
        if link.is_some_and(|link| link.role() == LinkRole::HandedOver && link.number == self.number) {
            return Ok(());
        }
        let why = format!("another process has switched over or promoted keyspace {} in the meantime", self.name);
        Err(MirrorError::refused(why, CHECK_ADVICE))
    }
}

/// Waits until every node of the primary knows of the freeze, since each node admits writes by its own copy of the
/// catalog.
async fn await_nodes(source: &Client, frozen: &[FrozenKeyspace], until: Instant, force: bool) -> Result<()> {
    let admin = source.admin().latest();
    loop {
        let catalog = admin.get_catalog(GetCatalogRequest {}).await.doing(|| "read the catalog".to_owned())?;
        let catalog = catalog.catalog.unwrap_or_default();
        let nodes = admin.list_nodes(ListNodesRequest {}).await.doing(|| "list nodes".to_owned())?.nodes;
        let behind: Vec<_> = nodes.iter().filter_map(|node| behind(node, catalog.version, force)).collect();
        let checked = frozen.iter().try_for_each(|one| one.check(&catalog.keyspaces));
        if behind.is_empty() && checked.is_ok() {
            return Ok(());
        }
        if Instant::now() > until {
            checked?;
            let why = format!(
                "nodes {behind:?} of the primary may still accept writes: they have not confirmed the latest \
                 catalog"
            );
            let advice = "start or remove them; --force ignores unreachable nodes, but writes that they still acknowledge \
             are lost";
            return Err(MirrorError::refused(why, advice));
        }
        sleep(CATALOG_POLL_INTERVAL).await;
    }
}

/// Returns the node's ID if it may have an older catalog. An unreachable node may, unless `force` is set.
fn behind(NodeListing { node, status, .. }: &NodeListing, version: u64, force: bool) -> Option<u64> {
    let node = node.as_ref().filter(|node| !matches!(node.state(), NodeState::Removed | NodeState::Lost))?;
    let knows = status.as_ref().map_or(force, |status| status.catalog_version >= version);
    (!knows).then_some(node.node_id)
}

/// Unfreezes the keyspaces that this switchover froze, and returns the error to report.
async fn roll_back(
    pair: &Pair,
    successors: &[Successor],
    frozen: &[FrozenKeyspace],
    error: MirrorError,
) -> MirrorError {
    // An operator may have promoted the standby while this process was stalled.
    let (promoted, reopened) = join(promoted(&pair.target.client), reopened(&pair.source.client, frozen)).await;
    let error = if reopened.is_empty() { error } else { aborted(&reopened.join(", ")) };
    let unfreezing = successors.iter().filter_map(|successor| {
        let one = frozen.iter().find(|one| one.name == successor.follower.name())?;
        Some(async { (one.name.as_str(), unfreeze(pair, successor, one, promoted.contains_key(&one.name)).await) })
    });
    let Some((names, cause)) = failed(join_all(unfreezing).await.into_iter()) else { return error };
    let why = format!("{error}; and writes could not be re-enabled on the primary for: {names} ({cause})");
    MirrorError::refused(why, format!("{CHECK_ADVICE}; unless the standby has taken over, {FROZEN_ADVICE}"))
}

/// Unfreezes a keyspace, unless its standby has taken over or still can.
async fn unfreeze(pair: &Pair, successor: &Successor, frozen: &FrozenKeyspace, is_promoted: bool) -> Result<()> {
    let FrozenKeyspace { keyspace, number, before, was_writable, .. } = frozen;
    if is_promoted {
        return Err(MirrorError::refused("the standby has taken over", ""));
    }
    let fenced = if *was_writable {
        None
    } else {
        Some(FencedStandby::fence(&pair.target.client, &successor.standby.keyspace).await?)
    };
    let link = KeyspaceLink { number: *number, ..before.clone() };
    let unfrozen = with_retries(|| set_link(&pair.source.client, keyspace, link.clone())).await;
    if let Some(fenced) = fenced {
        // A failure costs only a comparison of all keys, and must not hide the cause of the rollback.
        let _ = fenced.resume_replication().await;
    }
    match unfrozen {
        // A refusal means that another process has replaced the link, which is then not ours to restore.
        Err(error) if !error.is_refused() => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use kv_client::latest::admin::{Node, NodeSilence, NodeStatus};

    use super::*;

    #[test]
    fn a_node_counts_as_writable_until_it_reports_the_new_catalog_version() {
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
    fn a_freeze_is_the_only_one_if_it_directly_follows_a_writable_record() {
        let record = |role: Option<LinkRole>| {
            let link = role.map(|role| KeyspaceLink { role: role.into(), ..KeyspaceLink::default() });
            Keyspace { epoch: 7, link, ..Keyspace::default() }
        };
        assert!(was_writable_until(&record(None), 8) && was_writable_until(&record(Some(LinkRole::TookOver)), 8));
        assert!(!was_writable_until(&record(None), 9), "another freeze may lie between them");
        assert!(!was_writable_until(&record(Some(LinkRole::HandedOver)), 8));
    }

    #[test]
    fn a_rollback_restores_the_previous_protection_of_a_keyspace() {
        let link =
            |role: LinkRole| KeyspaceLink { role: role.into(), cluster_id: "there".into(), ..KeyspaceLink::default() };
        assert_eq!(rollback_link(None), KeyspaceLink::default());
        assert_eq!(rollback_link(Some(link(LinkRole::TookOver))), link(LinkRole::TookOver));
        assert_eq!(rollback_link(Some(link(LinkRole::HandedOver))), link(LinkRole::TookOver));
    }
}
