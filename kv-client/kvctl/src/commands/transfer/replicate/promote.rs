//! `kvctl replicate promote`: a failover to the standby, or on the primary the abort of a switchover.
//!
//! Invariants: an incomplete copy is promoted only with `--rollback` or `--force`. A keyspace that was handed over becomes
//! writable only after its standby is fenced, or with `--force`.
//!
//! Not here: the protocols (kv-mirror, `standby` and `abort`).

use futures::future::join_all;
use kv_client::latest::admin::LinkRole;
use kv_mirror::abort::{FencedStandby, fence_standby};
use kv_mirror::error::MirrorError;
use kv_mirror::pair::{Pair, Site};
use kv_mirror::standby::{PromoteOptions, Standby, promote_with, standbys};
use kv_mirror::state::{Phase, State};
use kv_proto::timestamp;
use kv_view::human;
use serde_json::json;

use super::view::{rollback_note, to_json};
use super::{OnlyArgs, failed};
use crate::commands::transfer::source_cluster::SourceArgs;
use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::values;

/// Arguments of `replicate promote`.
#[derive(Clone, Debug, clap::Args)]
#[command(mut_arg("from", optional_standby))]
pub(crate) struct PromoteArgs {
    #[command(flatten)]
    keyspaces: OnlyArgs,
    #[command(flatten)]
    standby: SourceArgs,
    /// Also promote keyspaces whose copy is incomplete, or whose standby is unreachable or has taken over
    #[arg(long)]
    force: bool,
    /// Return an incomplete copy to its last consistent state, discarding the writes after it
    #[arg(long)]
    rollback: bool,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    yes: bool,
}

/// Adapts `--from` to `promote`.
fn optional_standby(from: clap::Arg) -> clap::Arg {
    from.required_unless_present(clap::builder::Resettable::Reset)
        .help("To abort a switchover: addresses of the standby's nodes. Default: those that the switchover used")
}

impl Context {
    /// Runs `replicate promote`.
    pub(super) async fn promote(&self, args: &PromoteArgs) -> Result<Exit, Failure> {
        let only = self.chosen(&args.keyspaces.only)?;
        let mut found = standbys(&self.client, &only).await.map_err(failed)?;
        let is_tidied = self.end_takeovers(&found).await?;
        found.retain(|standby| standby.follows() || (!only.is_empty() && standby.link.role() == LinkRole::HandedOver));
        if found.is_empty() && is_tidied {
            return Ok(Exit::Ok);
        }
        if found.is_empty() {
            let failure = Failure::no("REFUSED", "no keyspace is replicated from another cluster");
            return Err(failure.advise("to reclaim a keyspace that was handed over, name it with --only"));
        }
        let mut notes = Vec::new();
        for partial in found.iter().filter(|standby| standby.follows() && !standby.is_whole()) {
            let can_roll_back =
                (args.rollback || !args.force) && partial.can_roll_back(&self.client).await.map_err(failed)?;
            if args.rollback && can_roll_back {
                notes.push(rollback_note(partial));
            } else if !args.force {
                let copy = describe_copy(partial.state.as_ref());
                let why = format!("keyspace {} is an incomplete copy: {copy}", partial.name);
                let rollback = if can_roll_back { "--rollback restores its last consistent state; " } else { "" };
                return Err(Failure::no("REFUSED", why).advise(format!("{rollback}--force promotes it anyway")));
            }
        }
        notes.iter().for_each(|note| self.output.note(note));
        if !args.yes {
            let names: Vec<_> = found.iter().map(|standby| values::show(standby.name.as_bytes())).collect();
            let names = names.join(", ");
            let question = format!("Accept writes to {names}, even if the primary still accepts them too? Type yes:");
            self.confirm_that(&question, "this may lose the primary's latest writes", "nothing was changed").await?;
        }
        let mut fenced = Vec::new();
        let done = self.fence_and_promote(args, found, &mut fenced).await;
        let resumed = join_all(fenced.into_iter().map(FencedStandby::resume_replication)).await;
        for error in resumed.into_iter().filter_map(Result::err) {
            self.output.note(&format!("{error}; replication will compare all its keys"));
        }
        let done = done?;
        let now_ms = timestamp::now_ms();
        let json = json!({ "keyspaces": done.iter().map(|one| to_json(one, now_ms)).collect::<Vec<_>>() });
        self.output.show(json, |_| {
            let line = |standby: &Standby| {
                let name = values::show(standby.name.as_bytes());
                let what =
                    if standby.follows() { describe_copy(standby.state.as_ref()) } else { "it was reclaimed".into() };
                format!("keyspace {name} accepts writes: {what}")
            };
            done.iter().map(line).collect::<Vec<_>>().join("\n")
        })?;
        Ok(Exit::Ok)
    }

    /// Makes keyspaces writable, once the standbys of all handed-over ones are fenced. Adds those standbys to `fenced`.
    async fn fence_and_promote(
        &self,
        args: &PromoteArgs,
        found: Vec<Standby>,
        fenced: &mut Vec<FencedStandby>,
    ) -> Result<Vec<Standby>, Failure> {
        for frozen in found.iter().filter(|standby| !standby.follows()) {
            match self.fence(&args.standby, frozen).await {
                Ok(standby) => fenced.extend(standby),
                Err(failure) if args.force => {
                    let name = values::show(frozen.name.as_bytes());
                    self.output.alert(&format!("warning: both clusters may accept writes to {name}: {failure}"));
                }
                Err(failure) => return Err(failure),
            }
        }
        let options = PromoteOptions { force: args.force, rolls_back: args.rollback };
        let mut done = Vec::new();
        for standby in found {
            let doing = promote_with(&self.client, &standby, options);
            let state = self.writing("promote", doing).await.map_err(failed)?;
            done.push(Standby { state, ..standby });
        }
        Ok(done)
    }

    /// Keeps the standby of a handed-over keyspace from taking over.
    async fn fence(&self, args: &SourceArgs, frozen: &Standby) -> Result<Option<FencedStandby>, Failure> {
        let source = Site { client: self.client.clone(), address: self.global.endpoints.join(",") };
        let pair = Pair { source, target: self.source_or(args, &frozen.link.address)? };
        let force = "if no client can write to the standby, --force makes this cluster writable anyway";
        fence_standby(&pair, frozen).await.map_err(|error| match error {
            MirrorError::Refused { why, advice } => Failure::no("REFUSED", why).advise(format!("{advice}; {force}")),
            MirrorError::Cluster { error, .. } => {
                let doing = format!("fence the standby at {}", pair.target.address);
                error.read(&doing).advise(format!("the --from options give its address and credentials; {force}"))
            }
            MirrorError::NotYet(_) | MirrorError::Overtaken(_) => failed(error),
        })
    }
}

/// Describes exactly which of the primary's commits the standby has.
fn describe_copy(state: Option<&State>) -> String {
    let Some(state) = state else { return "nothing has been replicated yet".to_owned() };
    let at = human::datetime(state.place.reached.millis());
    let whole = human::datetime(state.whole.millis());
    match state.phase() {
        Phase::Following => format!("it has all commits up to {at}, and no later ones"),
        Phase::Copying => "the initial copy has not finished, so keys are missing".to_owned(),
        Phase::CatchingUp => {
            format!("it has all commits up to {at} and some later writes, including partial transactions")
        }
        Phase::Comparing => format!("it was complete as of {whole}, and has only some later writes"),
    }
}

#[cfg(test)]
mod tests {
    use kv_client::Timestamp;

    use super::*;

    #[test]
    fn the_description_of_a_copy_states_exactly_which_writes_it_has() {
        let whole = State { whole: Timestamp::from_millis(1_767_225_600_123), ..State::default() };
        let place = whole.place.clone().with_all_up_to(whole.whole);
        let following = State { place, ..whole };
        let said = describe_copy(Some(&following));
        assert!(said.contains("up to 2026-01-01T00:00:00.123Z, and no later ones"), "{said}");
        let torn = State { is_torn: true, ..following.clone() };
        assert!(describe_copy(Some(&torn)).contains("some later writes, including partial transactions"));
        let copying = State { compared: Some("k".into()), whole: Timestamp(0), ..following };
        assert!(describe_copy(Some(&copying)).contains("keys are missing"));
        assert_eq!(describe_copy(None), "nothing has been replicated yet");
    }
}
