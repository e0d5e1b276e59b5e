//! `kvctl apply`: makes settings, tenants, keyspaces, roles, users and backup schedules match a YAML or TOML file.
//!
//! The file (`manifest`) and the cluster (`state`) are both reduced to objects with fields (`schema`). The pure
//! planner (`plan`) compares them, and each change becomes ordinary admin calls (`requests`, `execute`).
//!
//! Invariants: nothing changes until the whole file is valid; passwords are never printed.

mod execute;
mod validate;
mod plan;
mod effects;
mod requests;
mod change;
mod passwords;
mod state;
pub(crate) mod manifest;
mod schema;
mod value;
mod problem;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use kv_view::human;
use serde_json::{Map, Value, json};

use self::change::{Action, Change};
use self::manifest::Manifest;
use crate::commands::cluster::dry_run::DryRun;
use crate::context::Context;
use crate::io::exit::{Exit, Failure};
use crate::io::input::Input;

/// Maximum size of the file: enough for as many users and roles as a cluster can hold.
const FILE_BYTES_MAX: usize = 16 << 20;

const EXAMPLE: &str = "\
Example (docs/apply.md lists all fields):
  settings:
    slow_request: 20ms
  keyspaces:
    orders: {kind: range, retention: 1h}
  roles:
    shop: {grants: ['read,write:orders']}
  users:
    web: {roles: [shop], password_env: WEB_PASSWORD}";

/// Arguments of `apply`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = EXAMPLE)]
pub(crate) struct ApplyArgs {
    /// A YAML, JSON or TOML file, or - for standard input
    file: PathBuf,
    /// Accepted for users of `kubectl apply -f FILE`
    #[arg(short = 'f', hide = true)]
    _file_follows: bool,
    /// Delete objects that a section of the file does not list, including keyspaces with their data
    #[arg(long)]
    prune: bool,
    /// Do not prompt before deleting objects or discarding data
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    trial: DryRun,
}

impl Context {
    /// Runs `apply`.
    pub(crate) async fn apply_file(&self, args: &ApplyArgs) -> Result<Exit, Failure> {
        let (manifest, changes) = self.plan_file(args).await?;
        let is_dry = args.trial.dry_run;
        if !self.output.is_json() {
            let diff: String = changes.iter().map(|change| change.render(self.output.style)).collect();
            self.output.raw(diff.as_bytes())?;
        }
        if !is_dry {
            if !args.yes {
                self.confirm_changes(&changes).await?;
            }
            for (done, change) in changes.iter().enumerate() {
                self.execute_change(change).await.map_err(|failure| {
                    let details = Map::from_iter([("applied".to_owned(), done.into())]);
                    failure.at(&format!("stopped after {done} of {} changes", changes.len())).with_details(details)
                })?;
                if change.may_set_retention() {
                    self.keep_without_retention(&manifest, change).await?;
                }
            }
        }
        let json = json!({ "dry_run": is_dry, "changes": changes.iter().map(Change::json).collect::<Value>() });
        self.output.show(json, |_| match changes.len() {
            0 => "the cluster matches the file".to_owned(),
            count if is_dry => format!("{} planned; nothing was changed", human::count(count, "change")),
            count => format!("{} applied", human::count(count, "change")),
        })?;
        if !is_dry && changes.iter().any(Change::affects_restore_needs) {
            self.show_future_restore_needs(&[]).await;
        }
        Ok(Exit::Ok)
    }

    /// Warns about all data that the changes discard, and prompts once. Without a terminal, only deletions are refused.
    async fn confirm_changes(&self, changes: &[Change]) -> Result<(), Failure> {
        let warnings: Vec<String> = changes.iter().flat_map(Change::warnings).collect();
        let deletions = changes.iter().filter(|change| change.action == Action::Delete).count();
        self.confirm_losses(&warnings, deletions > 0).await?;
        if deletions == 0 {
            return Ok(());
        }
        let objects = human::count(deletions, "object");
        let data = if warnings.is_empty() { "" } else { " and discard this data" };
        let question = format!("Delete {objects}{data}? Type yes:");
        self.confirm_that(&question, &format!("--prune deletes {objects}"), "nothing was changed").await
    }

    /// Returns the file and the changes that it calls for. Reports its own problems without contacting the cluster.
    async fn plan_file(&self, args: &ApplyArgs) -> Result<(Manifest, Vec<Change>), Failure> {
        let name = Input::name(&args.file);
        let mut problems = Vec::new();
        let mut manifest = Manifest::parse(read(&args.file).await?, &args.file, &mut problems);
        passwords::load(&mut manifest, &args.file, &mut problems);
        problem::refuse_any(&name, problems)?;

        let mut state = self.applied_state().await?;
        self.compare_passwords(&manifest, &mut state).await?;
        let dry_run = self.placement(DryRun { dry_run: true }).await?;
        let mut problems = validate::canonicalize_settings(&dry_run, &mut manifest, &state).await?;
        let mut changes = plan::plan(&manifest, &state, args.prune, &mut problems);
        for change in &mut changes {
            change.keyspace = state.identities.get(&change.id).copied();
        }
        problems.extend(validate::rehearse(&dry_run, &manifest, &state, &changes).await?);
        problem::refuse_any(&name, problems)?;
        Ok((manifest, changes))
    }
}

async fn read(file: &Path) -> Result<Vec<u8>, Failure> {
    let name = Input::name(file);
    let failed = |error| Failure::local("read", Path::new(&name), &error);
    let bytes = Input::open(file).await.map_err(failed)?.take(None, FILE_BYTES_MAX + 1).await.map_err(failed)?;
    if bytes.len() > FILE_BYTES_MAX {
        return Err(Failure::usage(format!("{name} is larger than {}: split it", human::size(FILE_BYTES_MAX as u64))));
    }
    Ok(bytes)
}
