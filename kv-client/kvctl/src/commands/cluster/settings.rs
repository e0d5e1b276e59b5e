//! `settings`: what nodes go by, and changing that for all of them while they run.

use clap::Subcommand;
use kv_proto::pb::admin::v1::{ListSettingsRequest, Setting, UpdateSettingsRequest};
use kv_view::human;
use kv_view::settings::{SettingChangeView, SettingView};
use serde_json::json;

use crate::commands::cluster::dry_run::DryRun;
use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::{Grid, Text, Tone, toned};
use crate::io::values;

/// `settings`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct SettingsArgs {
    #[command(subcommand)]
    command: Option<SettingsCommand>,
}

#[derive(Clone, Debug, Subcommand)]
enum SettingsCommand {
    /// List those that can change while nodes run (the default)
    #[command(visible_alias = "ls")]
    List {
        /// Also those that take a restart, as the node has them that answers
        #[arg(long)]
        all: bool,
    },
    /// Print the value of one
    Get {
        /// As the list shows it
        name: String,
    },
    /// Change some on all nodes, whatever those were started with
    Set {
        /// As in slow_request=20ms; for one setting NAME VALUE will do
        #[arg(required = true, value_name = "NAME=VALUE")]
        settings: Vec<String>,
        #[command(flatten)]
        trial: DryRun,
    },
    /// Have each node go by what it was started with again
    #[command(visible_alias = "unset")]
    Reset {
        /// As the list shows them
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        trial: DryRun,
    },
}

impl Context {
    /// `settings ...`.
    pub(crate) async fn settings(&self, args: &SettingsArgs) -> Result<Exit, Failure> {
        match args.command.clone().unwrap_or(SettingsCommand::List { all: false }) {
            SettingsCommand::List { all } => {
                let (node, mut settings) = self.settings_of_node().await?;
                settings.retain(|setting| all || setting.live);
                let whose = if all { format!("as node {node} has them:\n") } else { String::new() };
                self.output.show(json!({ "node": node, "settings": settings }), |look| {
                    format!("{whose}{}", table(&settings).render(look))
                })?;
            }
            SettingsCommand::Get { name } => {
                let (node, settings) = self.settings_of_node().await?;
                let setting =
                    settings.iter().find(|setting| setting.name == name.replace('-', "_")).ok_or_else(|| {
                        Failure::no("NOT_FOUND", format!("setting {} does not exist", values::show(name.as_bytes())))
                            .advise("kvctl settings list --all shows the settings")
                    })?;
                self.output.show(json!({ "node": node, "settings": [setting] }), |_| setting.value.clone())?;
                if setting.origin != "cluster" {
                    self.output.note(&format!("as node {node} has it"));
                }
            }
            SettingsCommand::Set { settings, trial } => {
                self.update_settings(UpdateSettingsRequest { set: pairs(&settings)?, reset: Vec::new() }, trial)
                    .await?;
            }
            SettingsCommand::Reset { names, trial } => {
                self.update_settings(UpdateSettingsRequest { set: Vec::new(), reset: names }, trial).await?;
            }
        }
        Ok(Exit::Ok)
    }

    /// The node that answered, and its settings.
    pub(crate) async fn settings_of_node(&self) -> Result<(u64, Vec<SettingView>), Failure> {
        let listed = self.admin().list_settings(ListSettingsRequest {}).await;
        let listed = listed.map_err(|error| error.read("list settings"))?;
        Ok((listed.node_id, listed.settings.iter().map(SettingView::of).collect()))
    }

    async fn update_settings(&self, request: UpdateSettingsRequest, trial: DryRun) -> Result<(), Failure> {
        let admin = self.placement(trial).await?;
        let changed = self.place(trial, "change settings", admin.update_settings(request.clone())).await?;
        let changes: Vec<_> = changed.changes.iter().map(SettingChangeView::of).collect();
        self.output.show(json!({ "dry_run": trial.dry_run, "changes": changes }), |_| {
            let nothing = trial.dry_run.then(|| "nothing was changed".to_owned());
            told(&request, &changes).into_iter().chain(nothing).collect::<Vec<_>>().join("\n")
        })
    }
}

/// A line for each setting that was named.
fn told(request: &UpdateSettingsRequest, changes: &[SettingChangeView]) -> Vec<String> {
    let line = |name: &str, value: Option<&str>| {
        let name = name.replace('-', "_");
        match (changes.iter().find(|change| change.name == name), value) {
            (Some(SettingChangeView { before, after, .. }), _) if before != after => {
                format!("{name}: {} -> {}", shown(before), shown(after))
            }
            (Some(same), Some(_)) => format!("{name} is {} already; this sets it for the cluster", shown(&same.after)),
            (Some(same), None) => format!("{name} stays {}; this leaves it to each node", shown(&same.after)),
            (None, Some(value)) => format!("{name} is {} already", shown(value)),
            (None, None) => format!("{name} is left to each node already"),
        }
    };
    let set = request.set.iter().map(|setting| line(&setting.name, Some(&setting.value)));
    set.chain(request.reset.iter().map(|name| line(name, None))).collect()
}

fn pairs(words: &[String]) -> Result<Vec<Setting>, Failure> {
    let setting = |(name, value): (&str, &str)| Setting { name: name.to_owned(), value: value.to_owned() };
    let lacks =
        |word: &str| Failure::usage(format!("{} has no value: write NAME=VALUE", values::show(word.as_bytes())));
    match words {
        [name, value] if !name.contains('=') => Ok(vec![setting((name, value))]),
        _ => words.iter().map(|word| word.split_once('=').map(setting).ok_or_else(|| lacks(word))).collect(),
    }
}

fn shown(value: &str) -> String {
    if value.is_empty() { human::NOTHING.to_owned() } else { values::show(value.as_bytes()) }
}

fn table(settings: &[SettingView]) -> Grid {
    let mut grid = Grid::new(&["NAME", "VALUE", "SET BY", "DEFAULT", "CHANGES=live", "MEANING?"]);
    for setting in settings {
        grid.row(vec![
            Text::from(&setting.name),
            shown(&setting.value).into(),
            toned(setting.origin, if setting.origin == "default" { Tone::Dim } else { Tone::Strong }),
            shown(&setting.default).into(),
            if setting.live { "live" } else { "at start" }.into(),
            Text::from(&setting.help),
        ]);
    }
    grid
}
