//! `kvctl replicate`: asynchronous replication from a primary cluster to a standby, with planned switchover and
//! failover.
//!
//! Invariants: replication ends only if it is stopped, has no valid token, or has no keyspace left.
//!
//! Not here: the replication and switchover protocols (kv-mirror); connecting to the primary (`source_cluster`).

mod discovery;
mod promote;
mod view;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::ops::ControlFlow;
use std::time::Duration;

use futures::future::{TryFutureExt as _, join_all};
use futures::stream::{FuturesUnordered, StreamExt as _};
use kv_client::latest::admin::LinkRole;
use kv_mirror::error::MirrorError;
use kv_mirror::follower::{Follower, FollowerEvent, can_copy_leases};
use kv_mirror::pair::{LinkOptions, Pair, PrimaryKeyspaces, Site, merge_obstacle};
use kv_mirror::standby::{Standby, check_recreated, standbys, tidy_up};
use kv_mirror::state::Phase;
use kv_mirror::switch::switch;
use kv_proto::timestamp;
use kv_view::human;
use serde_json::json;
use tokio::time::{sleep, timeout};

use self::discovery::Discovered;
use self::promote::PromoteArgs;
use self::view::{end_note, table, to_json, word};
use crate::commands::transfer::source_cluster::SourceArgs;
use crate::context::{Context, client, signals};
use crate::io::duration;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::progress::Progress;
use crate::io::values;

/// Interval between checks for new keyspaces on the primary, and between attempts for refused ones.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(30);

/// Delay before a retry when a cluster is unavailable.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// How long a stopping process tries to release its keyspaces to the next replicator.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(2);

/// Subcommands of `replicate`.
#[derive(Clone, Debug, clap::Subcommand)]
pub(crate) enum ReplicateCommand {
    /// Replicate keyspaces from a primary cluster to this standby, until stopped
    Run(RunArgs),
    /// Show the state and lag of replicated keyspaces
    Status(OnlyArgs),
    /// Make this cluster the primary without data loss; the old primary stops accepting writes
    #[command(visible_alias = "switch")]
    Switchover(SwitchoverArgs),
    /// Fail over without contacting the primary; writes that were not replicated yet are lost
    ///
    /// On a primary that has handed keyspaces over, --only aborts their switchover. That needs the standby, which is
    /// then the cluster of the --from options. By default it is reached at the address that the switchover used.
    Promote(PromoteArgs),
}

/// The `--only` option of the `replicate` commands.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct OnlyArgs {
    /// Only these keyspaces. Default: all
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    only: Vec<String>,
}

/// Arguments of `replicate run`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    keyspaces: OnlyArgs,
    /// How often changes are replicated; losing the primary may lose the changes of one interval
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = duration::parse_timer)]
    interval: Duration,
    /// Policy for writes to the standby: refuse them, or accept them and let later changes on the primary overwrite
    /// them
    #[arg(long, value_name = "POLICY", hide_possible_values = true, default_value = "refuse")]
    conflicts: Conflicts,
    /// Also replicate into keyspaces that already contain keys; those keys are lost
    #[arg(long)]
    overwrite: bool,
}

/// The values of `--conflicts`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Conflicts {
    /// The standby refuses writes
    Refuse,
    /// Changes from the primary overwrite writes to the standby
    Overwrite,
}

/// Arguments of `replicate switchover`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct SwitchoverArgs {
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    keyspaces: OnlyArgs,
    /// Proceed even if nodes of the primary are unreachable; writes that they still acknowledge are lost
    #[arg(long)]
    force: bool,
}

/// The latest status of each keyspace, by name.
type KeyspaceStatuses = RefCell<BTreeMap<String, FollowerEvent>>;

/// The replicator of each keyspace, by name.
type Followers = RefCell<BTreeMap<String, Follower>>;

/// The most recently reported error; cleared when replication makes progress.
type LastError = RefCell<String>;

impl Context {
    /// Runs `replicate`.
    pub(crate) async fn replicate(&self, command: &ReplicateCommand) -> Result<Exit, Failure> {
        match command {
            ReplicateCommand::Run(args) => {
                let followers = Followers::default();
                let pair = self.pair(&args.source)?;
                let ended = self.follow_cluster(args, &pair, &followers).await;
                // If this fails, the next process only waits longer.
                let _ = timeout(RESIGN_TIMEOUT, join_all(followers.into_inner().values().map(Follower::resign))).await;
                pair.source.client.finish_releases().await;
                ended
            }
            ReplicateCommand::Status(args) => {
                let found = standbys(&self.client, &self.chosen(&args.only)?).await.map_err(failed)?;
                let now_ms = timestamp::now_ms();
                let json = json!({ "keyspaces": found.iter().map(|one| to_json(one, now_ms)).collect::<Vec<_>>() });
                self.output.show(json, |style| {
                    let nothing = "no keyspace is replicated from another cluster".to_owned();
                    if found.is_empty() { nothing } else { table(&found, now_ms).render(style) }
                })?;
                Ok(Exit::Ok)
            }
            ReplicateCommand::Switchover(args) => self.switch_over(args).await,
            ReplicateCommand::Promote(args) => self.promote(args).await,
        }
    }

    fn pair(&self, source: &SourceArgs) -> Result<Pair, Failure> {
        let client = client(&self.replication_options(), &self.tls, self.credentials.clone())?;
        let target = Site { client, address: self.global.endpoints.join(",") };
        Ok(Pair { source: self.source(source)?, target })
    }

    async fn follow_cluster(&self, args: &RunArgs, pair: &Pair, followers: &Followers) -> Result<Exit, Failure> {
        let only = self.chosen(&args.keyspaces.only)?;
        let terms = LinkOptions { merges: args.conflicts == Conflicts::Overwrite, overwrites: args.overwrite };
        if !terms.merges && !terms.overwrites && std::io::stdin().is_terminal() {
            self.confirm_end_of_local_writes(&only).await?;
        }
        let bar = Progress::endless(&self.output);
        let statuses = KeyspaceStatuses::default();
        let last_error = LastError::default();
        let mut known = Discovered::default();
        let mut following = FuturesUnordered::new();
        let mut pause = Duration::ZERO;
        let mut failure = None;
        let mut stopped = std::pin::pin!(signals::requested(self.session));
        loop {
            let rest = sleep(pause);
            let is_idle = following.is_empty();
            let discovery = async {
                rest.await;
                self.start_new_keyspaces(pair, &only, terms, &mut known, &last_error, is_idle).await
            };
            let mut discovery = std::pin::pin!(discovery);
            let found = loop {
                tokio::select! {
                    found = &mut discovery => break found?,
                    Some(ended) = following.next() => {
                        match ended {
                            // The others might get a new token in time, and would hide that this keyspace has stopped.
                            Err(ended) if Failure::is_unauthenticated(&ended) => return Err(ended),
                            Err(ended) => failure = Some(ended),
                            Ok(()) => {}
                        }
                        if following.is_empty() {
                            self.output.note("no keyspace is left to replicate");
                            return failure.map_or(Ok(Exit::Ok), Err);
                        }
                    }
                    // The standby holds only complete writes, and the next run resumes after them.
                    _ = &mut stopped => return Ok(Exit::Ok),
                }
            };
            let bring = |follower| self.replicate_keyspace(pair, follower, followers, args.interval, &bar, &statuses);
            following.extend(found.into_iter().map(bring));
            pause = if following.is_empty() { RETRY_BACKOFF } else { DISCOVERY_INTERVAL };
        }
    }

    /// Prompts if standby keyspaces accept local writes, which a run without `--conflicts overwrite` discards.
    async fn confirm_end_of_local_writes(&self, only: &[String]) -> Result<(), Failure> {
        let mut found = standbys(&self.client, &[]).await.map_err(failed)?;
        found.retain(|one| one.link.role() == LinkRole::Merges && (only.is_empty() || only.contains(&one.name)));
        if found.is_empty() {
            return Ok(());
        }
        let names: Vec<_> = found.iter().map(|standby| values::show(standby.name.as_bytes())).collect();
        let danger = format!("without --conflicts overwrite, the local writes to {} are deleted", names.join(", "));
        self.confirm_that(&format!("Warning: {danger}. Type yes to continue:"), &danger, "nothing was changed").await
    }

    /// Starts replicating the keyspaces that `known` has not settled. Fails if the first round refuses all of them.
    ///
    /// A refused token is fatal only if no keyspace is replicating (`is_idle`). Otherwise their requests show whether
    /// the token has expired or just has not reached one node yet.
    async fn start_new_keyspaces(
        &self,
        pair: &Pair,
        only: &[String],
        terms: LinkOptions,
        known: &mut Discovered,
        last_error: &LastError,
        is_idle: bool,
    ) -> Result<Vec<Follower>, Failure> {
        let is_first = known.is_empty();
        let found = match pair.followed(only).await {
            Ok(found) => found,
            Err(error) if (is_idle && error.is_unauthenticated()) || (is_first && !error.is_transient()) => {
                return Err(failed(error));
            }
            Err(error) => {
                self.report_once(last_error, &error);
                return Ok(Vec::new());
            }
        };
        for name in found.sealed {
            if known.settle((name.clone(), 0)) {
                let name = values::show(name.as_bytes());
                self.output.note(&format!("keyspace {name} is encrypted and is not replicated"));
            }
        }
        let mut followers = Vec::new();
        let mut refused = None;
        let mut waiting = None;
        for keyspace in found.keyspaces {
            let id = (keyspace.name.clone(), keyspace.keyspace_id);
            if known.is_settled(&id) {
                continue;
            }
            // A local keyspace that the standby once refused to give up may be empty now, but still be in use.
            if known.is_protected(&id) && pair.has_local_keyspace(&keyspace.name).await.unwrap_or(true) {
                continue;
            }
            match check_recreated(pair, &keyspace, terms).and_then(|()| pair.follow(&keyspace, terms)).await {
                Ok(follower) => {
                    if let Some(why) = merge_obstacle(&keyspace).filter(|_| terms.merges) {
                        self.output.note(&format!("keyspace {} refuses other writes: {why}", keyspace.name));
                    }
                    followers.push(follower);
                    known.settle(id);
                }
                Err(error) if is_idle && error.is_unauthenticated() => return Err(failed(error)),
                Err(error) if error.is_transient() || error.is_unauthenticated() => {
                    // Keep the first error, so that every retry reports the same one.
                    waiting.get_or_insert(error);
                }
                Err(error) => {
                    let advice = match &error {
                        MirrorError::Refused { advice, .. } if !advice.is_empty() => format!(" ({advice})"),
                        MirrorError::Refused { .. }
                        | MirrorError::Cluster { .. }
                        | MirrorError::NotYet(_)
                        | MirrorError::Overtaken(_) => String::new(),
                    };
                    if matches!(error, MirrorError::Refused { .. }) {
                        known.protect(id.clone());
                    }
                    if known.refuse(id, &cause(&error)) {
                        self.output.note(&format!("{error}: the keyspace is not replicated{advice}"));
                    }
                    refused = Some(error);
                }
            }
        }
        if let Some(error) = &waiting {
            self.report_once(last_error, error);
        }
        match refused.filter(|_| is_first && followers.is_empty() && waiting.is_none()) {
            Some(error) => Err(failed(error)),
            None => Ok(followers),
        }
    }

    /// Replicates one keyspace until its link to the primary ends or a permanent error occurs.
    async fn replicate_keyspace(
        &self,
        pair: &Pair,
        mut follower: Follower,
        followers: &Followers,
        interval: Duration,
        bar: &Progress,
        statuses: &KeyspaceStatuses,
    ) -> Result<(), Failure> {
        let name = values::show(follower.name().as_bytes());
        let last_error = LastError::default();
        let is_switching = Cell::new(false);
        let show = |status| {
            last_error.take();
            let before = statuses.borrow_mut().insert(name.clone(), status);
            if status == FollowerEvent::Waits && before != Some(status) {
                let why = if is_switching.get() {
                    "a switchover has begun; this process waits for its result"
                } else {
                    "another process is replicating it; this one waits"
                };
                self.output.note(&format!("keyspace {name}: {why}"));
            }
            if let FollowerEvent::Shows(phase, _) = status
                && !matches!(before, Some(FollowerEvent::Shows(known, _)) if known == phase)
            {
                self.output.note(&format!("keyspace {name}: {}", word(phase)));
            }
            is_switching.set(is_switching.get() && status == FollowerEvent::Waits);
            bar.set(0, summary(&statuses.borrow()));
        };
        loop {
            followers.borrow_mut().insert(name.clone(), follower.clone());
            let Err(error) = follower.follow(interval, show).await else { return Ok(()) };
            match pair.next_follower(&follower).await {
                Ok(ControlFlow::Continue(successor)) => {
                    let is_relinked = successor.link() != follower.link();
                    follower = successor;
                    if is_relinked {
                        // A switchover has started, so the error is expected.
                        is_switching.set(true);
                        continue;
                    }
                }
                Ok(ControlFlow::Break(cause)) => {
                    self.output.note(&end_note(&name, cause));
                    return Ok(());
                }
                // Either cluster may be unavailable; the retry below waits for it.
                Err(_) => {}
            }
            if !error.is_transient() {
                self.output.note(&format!("{error}: replication of keyspace {name} has stopped"));
                return Err(failed(error));
            }
            self.report_once(&last_error, &error);
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// Prints a transient error unless it repeats the previous one.
    fn report_once(&self, last_error: &LastError, error: &MirrorError) {
        let what = cause(error);
        if last_error.replace(what.clone()) != what {
            self.output.note(&format!("{error}; retrying"));
        }
    }

    async fn switch_over(&self, args: &SwitchoverArgs) -> Result<Exit, Failure> {
        let pair = self.pair(&args.source)?;
        let only = self.chosen(&args.keyspaces.only)?;
        let linked = standbys(&self.client, &only).await.map_err(failed)?;
        let is_tidied = self.end_takeovers(&linked).await?;
        if only.is_empty() && !linked.iter().any(Standby::follows) {
            return if is_tidied {
                Ok(Exit::Ok)
            } else {
                Err(Failure::no("REFUSED", "no keyspace is replicated from another cluster"))
            };
        }
        // Default to all keyspaces of the primary, so that an unreplicated one causes an error instead of being left
        // behind.
        let PrimaryKeyspaces { keyspaces: sources, sealed } = pair.followed(&only).await.map_err(failed)?;
        for name in sealed {
            self.output.note(&format!("keyspace {name} is encrypted and stays on the old primary"));
        }
        let has_store = sources.iter().any(|keyspace| keyspace.etcd.is_some());
        if has_store && !can_copy_leases([&pair.source.client, &self.client]).await.map_err(failed)? {
            self.output.note("etcd keyspaces lose their leases and locks: a cluster is below feature level 23");
        }
        let frozen = || {
            let why = "interrupted: the primary may be refusing writes now";
            let advice =
                "rerun the command to finish, or run kvctl replicate promote --only against the primary to roll back";
            self.if_stopped(Failure::interrupted(why).advise(advice));
        };
        let reached = switch(&pair, &sources, args.force, frozen).await.map_err(failed)?;
        for earlier in sources.iter().filter(|source| reached.iter().all(|(name, _)| *name != source.name)) {
            let name = values::show(earlier.name.as_bytes());
            self.output.note(&format!("keyspace {name} had already taken over; if by a promotion, it may lack writes"));
        }
        let one = |(name, at): &(String, kv_client::Timestamp)| json!({ "name": name, "timestamp": at.0.to_string() });
        self.output.show(json!({ "keyspaces": reached.iter().map(one).collect::<Vec<_>>() }), |_| {
            let names: Vec<_> = sources.iter().map(|keyspace| values::show(keyspace.name.as_bytes())).collect();
            let names = names.join(", ");
            format!(
                "this cluster is now the primary for {names} and has all the data; the old primary refuses \
                 writes"
            )
        })?;
        Ok(Exit::Ok)
    }

    /// Completes the cleanup of interrupted promotions. Returns whether there was any to do.
    async fn end_takeovers(&self, found: &[Standby]) -> Result<bool, Failure> {
        let mut is_tidied = false;
        for standby in found.iter().filter(|standby| standby.link.role() == LinkRole::TookOver) {
            is_tidied |= tidy_up(&self.client, &standby.name).await.map_err(failed)?;
        }
        Ok(is_tidied)
    }
}

/// Returns the progress message for all keyspaces that this process replicates.
fn summary(statuses: &BTreeMap<String, FollowerEvent>) -> String {
    let mut oldest = None;
    for status in statuses.values() {
        match status {
            FollowerEvent::Shows(Phase::Following, at) => {
                oldest = Some(oldest.map_or(*at, |other| at.min(&other).to_owned()))
            }
            FollowerEvent::Shows(phase, _) => return word(*phase).to_owned(),
            FollowerEvent::Waits => {}
        }
    }
    let text = |at: kv_client::Timestamp| format!("replicated all commits up to {}", human::datetime(at.millis()));
    oldest.map_or_else(|| "waiting".to_owned(), text)
}

/// Returns the part of an error that stays the same when a retry reaches another node.
fn cause(error: &MirrorError) -> String {
    if let MirrorError::Cluster { doing, .. } = error { doing.clone() } else { error.to_string() }
}

fn failed(error: MirrorError) -> Failure {
    match error {
        MirrorError::Cluster { doing, error } => error.read(&doing),
        MirrorError::Refused { why, advice } => Failure::no("REFUSED", why).advise(advice),
        MirrorError::NotYet(_) | MirrorError::Overtaken(_) => {
            Failure::unavailable(error.to_string()).advise("try again")
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_client::Timestamp;

    use super::*;

    #[test]
    fn the_keyspace_that_is_furthest_behind_is_shown() {
        let follows = |ms| FollowerEvent::Shows(Phase::Following, Timestamp::from_millis(ms));
        let statuses = |status: &[FollowerEvent]| {
            summary(&status.iter().enumerate().map(|(n, status)| (n.to_string(), *status)).collect())
        };
        assert_eq!(statuses(&[follows(9000), follows(5000)]), statuses(&[follows(5000), FollowerEvent::Waits]));
        assert_eq!(statuses(&[follows(9000), FollowerEvent::Shows(Phase::Copying, Timestamp(0))]), "copying");
        assert_eq!(statuses(&[FollowerEvent::Waits]), "waiting");
    }
}
