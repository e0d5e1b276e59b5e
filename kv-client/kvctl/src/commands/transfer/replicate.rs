//! `replicate`: keyspaces that follow those of another cluster, and take over from it.
//!
//! Invariants: replication ends only if it is stopped, has no valid token, or no keyspace is left to follow. An incomplete copy is
//! opened only on request.
//!
//! Not here: how changes are brought, and how a copy takes over (kv-mirror); the other cluster's connections (source).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use kv_client::latest::admin::LinkRole;
use kv_mirror::error::MirrorError;
use kv_mirror::follower::{Follower, News};
use kv_mirror::pair::{Found, NO_MERGED_DATABASE, Pair, Site, Terms};
use kv_mirror::standby::{Standby, promote, standbys, tidy_up};
use kv_mirror::state::{Phase, State};
use kv_mirror::switch::switch;
use kv_view::human;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::commands::transfer::source_cluster::SourceArgs;
use crate::context::Context;
use crate::context::signals;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::{Grid, Tone, toned};
use crate::io::progress::Progress;
use crate::io::values;

/// How often new keyspaces are looked for.
const LOOK: Duration = Duration::from_secs(30);

/// Before another try, if a cluster did not answer.
const PAUSE: Duration = Duration::from_secs(1);

/// Whoever is stopped tries for so long to tell the next one.
const RESIGN: Duration = Duration::from_secs(2);

/// `replicate`.
#[derive(Clone, Debug, clap::Subcommand)]
pub(crate) enum ReplicateCommand {
    /// Have keyspaces follow those of another cluster, and bring them what changes there until stopped
    Run(RunArgs),
    /// How far the keyspaces are that follow another cluster
    Status(OnlyArgs),
    /// Take over from the other cluster by agreement: it takes no more writes, and nothing is lost
    Switch(SwitchArgs),
    /// Take over without the other cluster, with what has come from it
    Promote(PromoteArgs),
}

/// Which keyspaces.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct OnlyArgs {
    /// Only these keyspaces; without it all
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    only: Vec<String>,
}

/// `replicate run`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    keyspaces: OnlyArgs,
    /// How often changes are brought: so much may be lost if the other cluster is
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = kv_proto::duration::parse_timer)]
    interval: Duration,
    /// What becomes of writes to a keyspace that follows: refuse them, or take them and overwrite what the other cluster changes later
    #[arg(long, value_name = "POLICY", hide_possible_values = true, default_value = "refuse")]
    conflicts: Conflicts,
    /// Also keyspaces that have keys of their own, which are lost
    #[arg(long)]
    overwrite: bool,
}

/// `--conflicts`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Conflicts {
    /// There are none
    Refuse,
    /// The source wins
    Overwrite,
}

/// `replicate switch`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct SwitchArgs {
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    keyspaces: OnlyArgs,
    /// Also if nodes of the other cluster do not answer: what these still acknowledge is lost
    #[arg(long)]
    force: bool,
}

/// `replicate promote`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PromoteArgs {
    #[command(flatten)]
    keyspaces: OnlyArgs,
    /// Also keyspaces that are no whole copy
    #[arg(long)]
    force: bool,
    /// Do not ask
    #[arg(long, short)]
    yes: bool,
}

/// What each keyspace shows.
type Shown = RefCell<BTreeMap<String, News>>;

/// Who brings the changes of each keyspace.
type Followers = RefCell<BTreeMap<String, Follower>>;

/// What failed last, as long as it does.
type Trouble = RefCell<String>;

impl Context {
    /// `replicate ...`.
    pub(crate) async fn replicate(&self, command: &ReplicateCommand) -> Result<Exit, Failure> {
        match command {
            ReplicateCommand::Run(args) => {
                let followers = Followers::default();
                let ended = self.follow_cluster(args, &followers).await;
                // If this fails, the next process only waits longer.
                let _ = timeout(RESIGN, join_all(followers.into_inner().values().map(Follower::resign))).await;
                ended
            }
            ReplicateCommand::Status(args) => {
                let found = standbys(&self.client, &self.chosen(&args.only)?).await.map_err(failed)?;
                let now_ms = human::now_ms();
                let json = json!({ "keyspaces": found.iter().map(|one| to_json(one, now_ms)).collect::<Vec<_>>() });
                self.output.show(json, |look| {
                    let nothing = "no keyspace follows another cluster".to_owned();
                    if found.is_empty() { nothing } else { table(&found, now_ms).render(look) }
                })?;
                Ok(Exit::Ok)
            }
            ReplicateCommand::Switch(args) => self.switch_over(args).await,
            ReplicateCommand::Promote(args) => self.promote(args).await,
        }
    }

    fn pair(&self, source: &SourceArgs) -> Result<Pair, Failure> {
        let target = Site { client: self.client.clone(), address: self.global.endpoints.join(",") };
        Ok(Pair { source: self.source(source)?, target })
    }

    async fn follow_cluster(&self, args: &RunArgs, followers: &Followers) -> Result<Exit, Failure> {
        let (pair, only) = (self.pair(&args.source)?, self.chosen(&args.keyspaces.only)?);
        let terms = Terms { merges: args.conflicts == Conflicts::Overwrite, overwrites: args.overwrite };
        let (bar, shown, trouble) = (Progress::endless(&self.output), Shown::default(), Trouble::default());
        let (mut known, mut following, mut pause) = (BTreeSet::new(), FuturesUnordered::new(), Duration::ZERO);
        let mut failure = None;
        let mut stopped = std::pin::pin!(signals::requested(self.session));
        loop {
            let rest = sleep(pause);
            let is_idle = following.is_empty();
            let looking = async {
                rest.await;
                self.begin_to_follow((&pair, &only), terms, &mut known, &trouble, is_idle).await
            };
            let mut looking = std::pin::pin!(looking);
            let found = loop {
                tokio::select! {
                    found = &mut looking => break found?,
                    Some(ended) = following.next() => {
                        match ended {
                            // The others might get a new token in time, and would hide that this keyspace has stopped.
                            Err(ended) if Failure::is_unauthenticated(&ended) => return Err(ended),
                            Err(ended) => failure = Some(ended),
                            Ok(()) => {}
                        }
                        if following.is_empty() {
                            self.output.note("nothing is left that follows");
                            return failure.map_or(Ok(Exit::Ok), Err);
                        }
                    }
                    // What was written is whole, and the next one goes on after it.
                    _ = &mut stopped => return Ok(Exit::Ok),
                }
            };
            let bring = |follower| self.bring_changes(&pair, (follower, followers), args.interval, (&bar, &shown));
            following.extend(found.into_iter().map(bring));
            pause = if following.is_empty() { PAUSE } else { LOOK };
        }
    }

    /// Has keyspaces follow that are not known yet. Fails if none can, and waiting does not help.
    ///
    /// A refused token fails it only if no keyspace is following (`is_idle`). Otherwise their requests show whether the token has ended,
    /// or only one node does not know it yet.
    async fn begin_to_follow(
        &self,
        (pair, only): (&Pair, &[String]),
        terms: Terms,
        known: &mut BTreeSet<(String, u32)>,
        trouble: &Trouble,
        is_idle: bool,
    ) -> Result<Vec<Follower>, Failure> {
        let is_first = known.is_empty();
        let found = match pair.followed(only).await {
            Ok(found) => found,
            Err(error) if (is_idle && error.is_unauthenticated()) || (is_first && !error.is_passing()) => {
                return Err(failed(error));
            }
            Err(error) => {
                self.tell_once(trouble, &error);
                return Ok(Vec::new());
            }
        };
        for name in found.sealed {
            if known.insert((name.clone(), 0)) {
                let name = values::show(name.as_bytes());
                self.output.note(&format!("the values of keyspace {name} are sealed: it does not follow"));
            }
        }
        let (mut followers, mut refused, mut waiting) = (Vec::new(), None, None);
        for keyspace in found.keyspaces {
            let id = (keyspace.name.clone(), keyspace.keyspace_id);
            if known.contains(&id) {
                continue;
            }
            match pair.follow(&keyspace, terms).await {
                Ok(follower) => {
                    if terms.merges && kv_proto::redis_rows::database(&keyspace.name).is_some() {
                        self.output
                            .note(&format!("keyspace {} refuses other writes: {NO_MERGED_DATABASE}", keyspace.name));
                    }
                    followers.push(follower);
                }
                Err(error) if is_idle && error.is_unauthenticated() => return Err(failed(error)),
                Err(error) if error.is_passing() || error.is_unauthenticated() => {
                    // Of several the same one is told each time.
                    waiting.get_or_insert(error);
                    continue;
                }
                Err(error) => {
                    let advice = match &error {
                        MirrorError::Refused { advice, .. } if !advice.is_empty() => format!(" ({advice})"),
                        MirrorError::Refused { .. }
                        | MirrorError::Cluster { .. }
                        | MirrorError::NotYet(_)
                        | MirrorError::Overtaken(_) => String::new(),
                    };
                    self.output.note(&format!("{error}: it does not follow{advice}"));
                    refused = Some(error);
                }
            }
            known.insert(id);
        }
        if let Some(error) = &waiting {
            self.tell_once(trouble, error);
        }
        match refused.filter(|_| is_first && followers.is_empty() && waiting.is_none()) {
            Some(error) => Err(failed(error)),
            None => Ok(followers),
        }
    }

    /// Until the keyspace does not follow any more.
    async fn bring_changes(
        &self,
        pair: &Pair,
        (mut follower, followers): (Follower, &Followers),
        interval: Duration,
        (bar, shown): (&Progress, &Shown),
    ) -> Result<(), Failure> {
        let (name, trouble) = (values::show(follower.name().as_bytes()), Trouble::default());
        let show = |news| {
            trouble.take();
            let before = shown.borrow_mut().insert(name.clone(), news);
            if news == News::Waits && before != Some(news) {
                self.output.note(&format!("keyspace {name}: another process brings the changes; this one waits"));
            }
            if let News::Shows(phase, _) = news
                && !matches!(before, Some(News::Shows(known, _)) if known == phase)
            {
                self.output.note(&format!("keyspace {name}: {}", word(phase)));
            }
            bar.set(0, summary(&shown.borrow()));
        };
        loop {
            followers.borrow_mut().insert(name.clone(), follower.clone());
            let Err(error) = follower.follow(interval, show).await else { return Ok(()) };
            match pair.successor(&follower).await {
                Ok(Some(successor)) => {
                    let is_tied_anew = successor.link() != follower.link();
                    follower = successor;
                    if is_tied_anew {
                        // A switch has begun, which is no trouble.
                        continue;
                    }
                }
                Ok(None) => {
                    let why = "it has taken over, or the one of the source is gone";
                    self.output.note(&format!("keyspace {name} follows no more: {why}"));
                    return Ok(());
                }
                // Both clusters are waited for.
                Err(_) => {}
            }
            if !error.is_passing() {
                self.output.note(&format!("{error}: keyspace {name} is brought no more changes"));
                return Err(failed(error));
            }
            self.tell_once(&trouble, &error);
            sleep(PAUSE).await;
        }
    }

    /// Whoever waits for a cluster need not read the same again and again.
    fn tell_once(&self, trouble: &Trouble, error: &MirrorError) {
        let what = if let MirrorError::Cluster { doing, .. } = error { doing.clone() } else { error.to_string() };
        if trouble.replace(what.clone()) != what {
            self.output.note(&format!("{error}; this goes on once it can"));
        }
    }

    async fn switch_over(&self, args: &SwitchArgs) -> Result<Exit, Failure> {
        let pair = self.pair(&args.source)?;
        let only = self.chosen(&args.keyspaces.only)?;
        let tied = standbys(&self.client, &only).await.map_err(failed)?;
        let is_tidied = self.end_takeovers(&tied).await?;
        if only.is_empty() && !tied.iter().any(Standby::follows) {
            return if is_tidied {
                Ok(Exit::Ok)
            } else {
                Err(Failure::no("REFUSED", "no keyspace follows another cluster"))
            };
        }
        // All of the source unless some are named: one that does not follow is refused, and not left behind unnoticed.
        let Found { keyspaces: sources, sealed } = pair.followed(&only).await.map_err(failed)?;
        for name in sealed {
            self.output.note(&format!("the values of keyspace {name} are sealed: it stays with the other cluster"));
        }
        let frozen = || {
            let why = "interrupted: the other cluster may take no writes now";
            let advice =
                "the same command again goes on; kvctl replicate promote, asked of the other cluster, takes it back";
            self.if_stopped(Failure::interrupted(why).advise(advice));
        };
        let reached = switch(&pair, &sources, args.force, frozen).await.map_err(failed)?;
        let one = |(name, at): &(String, kv_client::Timestamp)| json!({ "name": name, "timestamp": at.0.to_string() });
        self.output.show(json!({ "keyspaces": reached.iter().map(one).collect::<Vec<_>>() }), |_| {
            let names: Vec<_> = sources.iter().map(|keyspace| values::show(keyspace.name.as_bytes())).collect();
            let names = names.join(", ");
            format!(
                "this cluster takes the writes of {names}, and the other one none any more; all that it had of these is here"
            )
        })?;
        Ok(Exit::Ok)
    }

    /// Ends what was cut short when keyspaces took over; whether anything was left to do.
    async fn end_takeovers(&self, found: &[Standby]) -> Result<bool, Failure> {
        let mut is_tidied = false;
        for standby in found.iter().filter(|standby| standby.link.role() == LinkRole::TookOver) {
            is_tidied |= tidy_up(&self.client, &standby.name).await.map_err(failed)?;
        }
        Ok(is_tidied)
    }

    async fn promote(&self, args: &PromoteArgs) -> Result<Exit, Failure> {
        let only = self.chosen(&args.keyspaces.only)?;
        let mut found = standbys(&self.client, &only).await.map_err(failed)?;
        let is_tidied = self.end_takeovers(&found).await?;
        found.retain(|standby| standby.follows() || (!only.is_empty() && standby.link.role() == LinkRole::HandedOver));
        if found.is_empty() && is_tidied {
            return Ok(Exit::Ok);
        }
        if found.is_empty() {
            let failure = Failure::no("REFUSED", "no keyspace follows another cluster");
            return Err(failure.advise("--only names one that was handed over, to take it back"));
        }
        if let Some(partial) = found.iter().find(|standby| standby.follows() && !standby.is_whole() && !args.force) {
            let why = format!("keyspace {} is no whole copy: {}", partial.name, what_is_there(partial.state.as_ref()));
            return Err(Failure::no("REFUSED", why).advise("--force has it take over all the same"));
        }
        if !args.yes {
            let names: Vec<_> = found.iter().map(|standby| values::show(standby.name.as_bytes())).collect();
            let names = names.join(", ");
            let question = format!("Take writes of {names}, whatever the other cluster still does? Type yes:");
            self.confirm_that(&question, ("this may lose what the other cluster has", "nothing was changed")).await?;
        }
        let mut done = Vec::new();
        for standby in found {
            let doing = promote(&self.client, &standby, args.force);
            let state = self.writing("promote", doing).await.map_err(failed)?;
            done.push(Standby { state, ..standby });
        }
        let now_ms = human::now_ms();
        let json = json!({ "keyspaces": done.iter().map(|one| to_json(one, now_ms)).collect::<Vec<_>>() });
        self.output.show(json, |_| {
            let line = |standby: &Standby| {
                let name = values::show(standby.name.as_bytes());
                let what =
                    if standby.follows() { what_is_there(standby.state.as_ref()) } else { "it is taken back".into() };
                format!("keyspace {name} takes writes: {what}")
            };
            done.iter().map(line).collect::<Vec<_>>().join("\n")
        })?;
        Ok(Exit::Ok)
    }
}

/// What a copy has of its source, exactly.
fn what_is_there(state: Option<&State>) -> String {
    let Some(state) = state else { return "nothing has come yet".to_owned() };
    let (at, whole) = (human::moment(state.place.reached.millis()), human::moment(state.whole.millis()));
    match state.phase() {
        Phase::Following => format!("everything is there that was committed up to {at}, and nothing that came later"),
        Phase::Copying => "its first copy is not complete, keys are missing".to_owned(),
        Phase::CatchingUp => {
            format!(
                "everything is there that was committed up to {at}, and of what came later only parts, also of transactions"
            )
        }
        Phase::Comparing => format!("it was whole as of {whole}, and of what came later only parts are there"),
    }
}

/// Of all keyspaces that this process brings changes.
fn summary(shown: &BTreeMap<String, News>) -> String {
    let mut oldest = None;
    for news in shown.values() {
        match news {
            News::Shows(Phase::Following, at) => oldest = Some(oldest.map_or(*at, |other| at.min(&other).to_owned())),
            News::Shows(phase, _) => return word(*phase).to_owned(),
            News::Waits => {}
        }
    }
    let text =
        |at: kv_client::Timestamp| format!("all that was committed up to {} is there", human::moment(at.millis()));
    oldest.map_or_else(|| "waiting".to_owned(), text)
}

fn word(phase: Phase) -> &'static str {
    match phase {
        Phase::Copying => "copying",
        Phase::Comparing => "comparing",
        Phase::CatchingUp => "catching up",
        Phase::Following => "following",
    }
}

fn state_word(standby: &Standby) -> &'static str {
    match (standby.link.role(), &standby.state) {
        (LinkRole::TookOver, _) => "took over",
        (LinkRole::HandedOver, _) => "handed over",
        (LinkRole::Follows | LinkRole::Merges | LinkRole::Unspecified, None) => "waiting",
        (LinkRole::Follows | LinkRole::Merges | LinkRole::Unspecified, Some(state)) => word(state.phase()),
    }
}

/// The last moment that all of a copy was as the source had been; None if there was none.
fn as_of(standby: &Standby) -> Option<kv_client::Timestamp> {
    standby.state.as_ref().map(|state| state.whole).filter(|at| at.0 > 0)
}

fn to_json(standby: &Standby, now_ms: u64) -> Value {
    let at = as_of(standby);
    json!({
        "name": standby.name,
        "state": state_word(standby),
        "cluster_id": standby.link.cluster_id,
        "address": standby.link.address,
        "conflicts": if standby.link.role() == LinkRole::Merges { "overwrite" } else { "refuse" },
        "timestamp": at.map(|at| at.0.to_string()),
        "as_of_ms": at.map(|at| at.millis()),
        "behind_ms": at.map(|at| now_ms.saturating_sub(at.millis())),
    })
}

fn table(found: &[Standby], now_ms: u64) -> Grid {
    let mut grid = Grid::new(&["KEYSPACE", "STATE", "OTHER CLUSTER", "AS OF", ">BEHIND"]);
    for standby in found {
        let at = as_of(standby);
        let word = state_word(standby);
        let tone = if standby.follows() && !standby.is_whole() { Tone::Warn } else { Tone::Good };
        grid.row(vec![
            values::show(standby.name.as_bytes()).into(),
            toned(word, tone),
            standby.link.address.as_str().into(),
            at.map_or_else(|| human::NOTHING.to_owned(), |at| human::moment(at.millis())).into(),
            at.map_or_else(|| human::NOTHING.to_owned(), |at| human::age(now_ms, at.millis())).into(),
        ]);
    }
    grid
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
    fn what_is_there_is_said_exactly() {
        let whole = State { whole: Timestamp::from_millis(1_767_225_600_123), ..State::default() };
        let place = whole.place.clone().with_all_up_to(whole.whole);
        let following = State { place, ..whole };
        let said = what_is_there(Some(&following));
        assert!(said.contains("up to 2026-01-01T00:00:00.123Z, and nothing that came later"), "{said}");
        let torn = State { is_torn: true, ..following.clone() };
        assert!(what_is_there(Some(&torn)).contains("only parts, also of transactions"));
        let copying = State { compared: Some("k".into()), whole: Timestamp(0), ..following };
        assert!(what_is_there(Some(&copying)).contains("keys are missing"));
        assert_eq!(what_is_there(None), "nothing has come yet");
    }

    #[test]
    fn the_keyspace_that_is_furthest_behind_is_shown() {
        let follows = |ms| News::Shows(Phase::Following, Timestamp::from_millis(ms));
        let shown = |news: &[News]| summary(&news.iter().enumerate().map(|(n, news)| (n.to_string(), *news)).collect());
        assert_eq!(shown(&[follows(9000), follows(5000)]), shown(&[follows(5000), News::Waits]));
        assert_eq!(shown(&[follows(9000), News::Shows(Phase::Copying, Timestamp(0))]), "copying");
        assert_eq!(shown(&[News::Waits]), "waiting");
    }
}
