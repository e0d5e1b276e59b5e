//! `kvctl action`: lists, cancels and waits for actions, which are multi-step cluster changes such as replica moves and
//! shard splits.
//!
//! Invariants: Ctrl-C stops the wait but never the action, and the message says so.
//!
//! Not here: the commands that start actions (`shard`, `node`).

use std::time::Duration;

use clap::Subcommand;
use kv_proto::pb::admin::v1::{Action, ActionState, CancelActionRequest};
use kv_proto::timestamp;
use kv_view::actions::{ActionView, kind_name, state_name};
use kv_view::human;
use kv_view::shards::{Kinds, SplitPoint};
use serde_json::json;

use crate::context::Context;
use crate::io::exit::{Exit, Failure};
use crate::io::output::{Grid, Text, toned};
use crate::io::progress::Progress;
use crate::io::style::Tone;
use crate::io::values::{self, Encoding};

/// Interval between polls of an action's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Maximum number of characters shown of a split key.
const SPLIT_KEY_CHARS_MAX: usize = 80;

/// Subcommands of `action`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ActionCommand {
    /// List actions, newest first
    #[command(visible_alias = "ls")]
    List {
        /// List only running actions
        #[arg(long)]
        running: bool,
    },
    /// Cancel an action before its next step; the learner of a cancelled move is removed
    Cancel {
        /// Action ID, from `action list`
        action: u64,
    },
    /// Wait until an action has ended
    Wait {
        /// Action ID, from `action list`
        action: u64,
    },
}

/// The `--no-wait` flag of commands that start an action.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(crate) struct WaitArgs {
    /// Return as soon as the action has started
    #[arg(long)]
    pub(crate) no_wait: bool,
}

impl Context {
    /// Runs `action`.
    pub(crate) async fn action(&self, command: &ActionCommand) -> Result<Exit, Failure> {
        match command {
            ActionCommand::List { running } => {
                let mut actions = self.actions(*running).await?;
                actions.sort_by_key(|action| std::cmp::Reverse(action.action_id));
                let kinds = self.kinds_of(&actions).await;
                let json = json!({ "actions": actions.iter().map(|action| ActionView::of(action, &kinds)).collect::<Vec<_>>() });
                self.output.show(json, |style| {
                    if actions.is_empty() {
                        return "no actions".to_owned();
                    }
                    let new_shard = |action: &Action| new_shard(action, &kinds, self.global.key_encoding);
                    table(&actions, new_shard, timestamp::now_ms()).render(style)
                })?;
                Ok(Exit::Ok)
            }
            ActionCommand::Cancel { action } => {
                let request = CancelActionRequest { action_id: *action };
                let doing = format!("cancel action {action}");
                let response = self.write(&doing, self.admin().cancel_action(request)).await?;
                let ended = response.action.unwrap_or_default();
                self.show_action(&ended, format!("action {action} will stop before its next step")).await
            }
            ActionCommand::Wait { action } => {
                let known = self.actions(false).await?.into_iter().find(|known| known.action_id == *action);
                let known = known.ok_or_else(|| {
                    Failure::no("NOT_FOUND", format!("action {action} does not exist"))
                        .advise("kvctl action list shows the actions")
                })?;
                self.finish_action(known, WaitArgs::default()).await
            }
        }
    }

    /// Waits for a newly started action, unless `--no-wait` is set, and prints the result.
    pub(crate) async fn finish_action(&self, action: Action, waiting: WaitArgs) -> Result<Exit, Failure> {
        if waiting.no_wait {
            let id = action.action_id;
            return self
                .show_action(&action, format!("action {id} has started; kvctl action wait {id} shows its progress"))
                .await;
        }
        let action = self.wait_for_action(action).await?;
        self.await_catalog().await;
        let took = human::duration(Duration::from_millis(action.ended_ms.saturating_sub(action.started_ms)));
        self.show_action(&action, format!("{} is done, after {took}", title(&action))).await
    }

    /// Prints an action, including the new shard if it is a split.
    async fn show_action(&self, action: &Action, text: String) -> Result<Exit, Failure> {
        let kinds = self.kinds_of(std::slice::from_ref(action)).await;
        let new_shard = new_shard(action, &kinds, self.global.key_encoding);
        let text = new_shard.map_or_else(|| text.clone(), |new_shard| format!("{text}\n{new_shard}"));
        self.output.show(json!({ "action": ActionView::of(action, &kinds) }), |_| text)?;
        Ok(Exit::Ok)
    }

    /// Prints the action that a dry run would have started.
    pub(crate) async fn show_planned(&self, doing: &str, action: &Action) -> Result<Exit, Failure> {
        let kinds = self.kinds_of(std::slice::from_ref(action)).await;
        let new_shard = new_shard(action, &kinds, self.global.key_encoding);
        let doing = new_shard.map_or_else(|| doing.to_owned(), |new_shard| format!("{doing}: {new_shard}"));
        self.show_dry_run(&doing, "action", ActionView::of(action, &kinds))
    }

    /// Fetches the keyspace kinds, which are needed to decode split keys. On failure, actions are shown without their
    /// split keys.
    async fn kinds_of(&self, actions: &[Action]) -> Kinds {
        let any = actions.iter().any(|action| !action.split_key.is_empty());
        if any { self.kinds().await.unwrap_or_default() } else { Kinds::default() }
    }

    /// Waits until an action has ended. Fails if it failed or was cancelled.
    async fn wait_for_action(&self, mut action: Action) -> Result<Action, Failure> {
        let progress = Progress::share(&self.output, 100);
        self.if_stopped(interrupted(action.action_id));
        while is_running(&action) {
            progress.set(share(&action).into(), format!("{}: {}", title(&action), action.progress));
            tokio::time::sleep(POLL_INTERVAL).await;
            match self.actions(false).await {
                Ok(listed) => refresh(&mut action, &listed)?,
                Err(failure) if failure.exit == Exit::Unavailable => {
                    progress.set(0, "waiting for the cluster to respond")
                }
                Err(failure) => return Err(failure),
            }
        }
        drop(progress);
        if action.state() == ActionState::Done { Ok(action) } else { Err(action_failure(&action)) }
    }
}

/// Updates an action from a node's list. A list without any later action comes from a node that does not know this one
/// yet. Otherwise an unlisted action has ended and was forgotten, and it may have failed.
fn refresh(action: &mut Action, listed: &[Action]) -> Result<(), Failure> {
    if let Some(newer) = listed.iter().find(|other| other.action_id == action.action_id) {
        action.clone_from(newer);
    } else if listed.iter().any(|other| other.action_id > action.action_id) {
        let why = format!("{} has ended, but the cluster no longer records its outcome", title(action));
        let advice = format!("kvctl shard describe {} shows the shard's current state", action.shard_id);
        return Err(Failure::no("OUTCOME_UNKNOWN", why).ending(Exit::Unknown).advise(advice));
    }
    Ok(())
}

fn interrupted(id: u64) -> Failure {
    Failure::interrupted(format!("no longer waiting; action {id} continues"))
        .advise(format!("kvctl action wait {id} resumes waiting; kvctl action cancel {id} cancels the action"))
}

fn action_failure(action: &Action) -> Failure {
    let (reason, how) = match action.state() {
        ActionState::Cancelled => ("CANCELLED", "was cancelled"),
        ActionState::Failed | ActionState::Unspecified | ActionState::Running | ActionState::Done => {
            ("FAILED", "failed")
        }
    };
    let why = if action.progress.is_empty() { String::new() } else { format!(": {}", action.progress) };
    Failure::no(reason, format!("{} {how}{why}", title(action)))
        .advise(format!("kvctl shard describe {} shows the shard's current state", action.shard_id))
}

fn is_running(action: &Action) -> bool {
    matches!(action.state(), ActionState::Running | ActionState::Unspecified)
}

fn share(action: &Action) -> u32 {
    if is_running(action) { action.percent.min(100) } else { 100 }
}

fn title(action: &Action) -> String {
    format!("action {} ({} of shard {})", action.action_id, kind_name(action.kind()), action.shard_id)
}

fn tone(state: ActionState) -> Tone {
    match state {
        ActionState::Running => Tone::Warn,
        ActionState::Done => Tone::Good,
        ActionState::Failed => Tone::Bad,
        ActionState::Cancelled | ActionState::Unspecified => Tone::Dim,
    }
}

/// Describes the shard that a split creates, as in `shard 9 begins at user:5000`. Returns `None` if the split failed or
/// was cancelled.
fn new_shard(action: &Action, kinds: &Kinds, encoding: Encoding) -> Option<String> {
    if matches!(action.state(), ActionState::Failed | ActionState::Cancelled) {
        return None;
    }
    let name = match action.new_shard_id {
        0 => "a new shard".to_owned(),
        shard => format!("shard {shard}"),
    };
    Some(match SplitPoint::of(&action.split_key, kinds) {
        Some(SplitPoint::Slot(slot)) => format!("{name} begins at slot {slot}"),
        Some(SplitPoint::Key(key)) => {
            format!("{name} begins at {}", values::shorten(&encoding.show(&key), SPLIT_KEY_CHARS_MAX))
        }
        None if action.new_shard_id == 0 => return None,
        None => format!("{name} is new"),
    })
}

fn table(actions: &[Action], new_shard: impl Fn(&Action) -> Option<String>, now_ms: u64) -> Grid {
    let columns = [">ACTION", "KIND", ">SHARD", "NODES", "STATE", ">%", ">AGE", "_PROGRESS=-", "_SPLIT=-", "_REASON=-"];
    let mut grid = Grid::new(&columns);
    for action in actions {
        let state = state_name(action.state());
        // The progress text of a finished action may only repeat its state.
        let cell = |text: &str| Text::from(if text.is_empty() || text == state { human::NOTHING } else { text });
        grid.row(vec![
            Text::from(action.action_id),
            kind_name(action.kind()).into(),
            action.shard_id.into(),
            nodes(action).into(),
            toned(state, tone(action.state())),
            share(action).into(),
            human::age(now_ms, action.started_ms).into(),
            cell(&action.progress),
            cell(&new_shard(action).unwrap_or_default()),
            cell(&action.reason),
        ]);
    }
    grid
}

fn nodes(action: &Action) -> String {
    match (action.from_node_id, action.to_node_id) {
        (0, 0) if action.voter_node_ids.is_empty() => human::NOTHING.to_owned(),
        (0, 0) => action.voter_node_ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(","),
        (from, 0) => format!("-{from}"),
        (0, to) => format!("+{to}"),
        (from, to) => format!("{from}->{to}"),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kv_proto::ids::KeyspaceId;
    use kv_proto::keys::{self, Layout};
    use kv_proto::pb::admin::v1::KeyspaceKind;
    use kv_proto::slot::Slot;

    use kv_proto::pb::admin::v1::ActionKind;

    use super::*;
    use crate::io::style::Style;

    fn action(id: u64, state: ActionState) -> Action {
        Action {
            action_id: id,
            kind: ActionKind::MoveReplica.into(),
            shard_id: 4,
            from_node_id: 1,
            to_node_id: 2,
            state: state.into(),
            progress: "catching up".into(),
            percent: 40,
            started_ms: 1000,
            ..Action::default()
        }
    }

    #[test]
    fn the_table_shows_the_source_target_and_progress_of_a_move() {
        let expected = "\
ACTION  KIND          SHARD  NODES  STATE      %  AGE  PROGRESS
     8  move replica      4  1->2   running   40  12s  catching up
     7  move replica      4  1->2   done     100  12s  catching up";
        let actions = [action(8, ActionState::Running), action(7, ActionState::Done)];
        assert_eq!(table(&actions, |_| None, 13_000).render(Style::default()), expected);
    }

    #[test]
    fn a_narrow_terminal_shows_the_progress_subject_and_reason_of_an_action() {
        let kinds = Kinds::from([(2, KeyspaceKind::Hash), (3, KeyspaceKind::Range)]);
        let split = |id, split_key: Bytes| Action {
            kind: ActionKind::Split.into(),
            from_node_id: 0,
            to_node_id: 0,
            split_key,
            new_shard_id: 9,
            progress: "done".into(),
            reason: "shard 4 holds 2.3 GiB, above the 2.0 GiB limit".into(),
            ..action(id, ActionState::Done)
        };
        let by_slot = split(8, keys::encode_at(KeyspaceId(2), Slot::new(8192), b""));
        let by_key = split(7, keys::encode(KeyspaceId(3), Layout::Range, b"user:5000"));
        let new_shard = |action: &Action| new_shard(action, &kinds, Encoding::Utf8);
        let expected = "\
ACTION  KIND          SHARD  NODES  STATE      %  AGE
     9  move replica      4  1->2   running   40  12s
    progress: catching up
     8  split             4  -      done     100  12s
    split: shard 9 begins at slot 8192
    reason: shard 4 holds 2.3 GiB, above the 2.0 GiB limit
     7  split             4  -      done     100  12s
    split: shard 9 begins at user:5000
    reason: shard 4 holds 2.3 GiB, above the 2.0 GiB limit";
        let style = Style { width: Some(60), colour: false };
        let actions = [action(9, ActionState::Running), by_slot.clone(), by_key.clone()];
        assert_eq!(table(&actions, new_shard, 13_000).render(style), expected);
        let json = serde_json::json!(ActionView::of(&by_slot, &kinds));
        assert_eq!((&json["new_shard"], &json["split_slot"]), (&json!(9), &json!(8192)));
        assert_eq!(serde_json::json!(ActionView::of(&by_key, &kinds))["split_key"], "user:5000");
    }

    #[test]
    fn a_failed_action_exits_with_one_and_prints_the_reason() {
        let failure = action_failure(&action(8, ActionState::Failed));
        assert_eq!(failure.exit, Exit::No);
        assert_eq!(failure.to_string(), "action 8 (move replica of shard 4) failed: catching up");
    }

    #[test]
    fn an_unlisted_action_has_an_unknown_outcome_once_a_later_one_is_listed() {
        let mut awaited = action(8, ActionState::Running);
        assert!(refresh(&mut awaited, &[action(7, ActionState::Done)]).is_ok());
        assert_eq!(awaited.state(), ActionState::Running);
        let forgotten = refresh(&mut awaited, &[action(9, ActionState::Done)]);
        assert_eq!(forgotten.unwrap_err().exit, Exit::Unknown);
    }

    #[test]
    fn ctrl_c_reports_that_the_action_continues() {
        assert_eq!(interrupted(8).to_string(), "no longer waiting; action 8 continues");
    }
}
