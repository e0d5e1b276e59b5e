//! `kvctl settings`: shows node settings, and overrides them for the whole cluster at runtime.

use clap::Subcommand;
use kv_proto::duration;
use kv_proto::pb::admin::v1::{ListSettingsRequest, Setting, UpdateSettingsRequest};
use kv_view::human;
use kv_view::settings::{SettingChangeView, SettingView};
use serde_json::json;

use crate::commands::cluster::dry_run::DryRun;
use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::{Grid, Text, toned};
use crate::io::style::Tone;
use crate::io::values;

/// Arguments of `settings`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct SettingsArgs {
    #[command(subcommand)]
    command: Option<SettingsCommand>,
}

#[derive(Clone, Debug, Subcommand)]
enum SettingsCommand {
    /// List the settings that can change at runtime (default)
    #[command(visible_alias = "ls")]
    List {
        /// Include settings that require a restart, with the values of the responding node
        #[arg(long)]
        all: bool,
    },
    /// Print the value of a setting
    Get {
        /// Setting name, from `settings list`
        name: String,
    },
    /// Change settings on all nodes, overriding their startup configuration
    Set {
        /// For example slow_request=20ms; a single setting can also be given as NAME VALUE
        #[arg(required = true, value_name = "NAME=VALUE")]
        settings: Vec<String>,
        #[command(flatten)]
        trial: DryRun,
    },
    /// Return settings to each node's startup configuration
    #[command(visible_alias = "unset")]
    Reset {
        /// Setting names, from `settings list`
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        trial: DryRun,
    },
}

impl Context {
    /// Runs `settings`.
    pub(crate) async fn settings(&self, args: &SettingsArgs) -> Result<Exit, Failure> {
        match args.command.clone().unwrap_or(SettingsCommand::List { all: false }) {
            SettingsCommand::List { all } => {
                let (node, mut settings) = self.settings_of_node().await?;
                settings.retain(|setting| all || setting.live);
                let heading = if all { format!("settings of node {node}:\n") } else { String::new() };
                self.output.show(json!({ "node": node, "settings": settings }), |style| {
                    format!("{heading}{}", table(&settings).render(style))
                })?;
                if !all {
                    self.output.note(&format!("values that the cluster does not set are those of node {node}"));
                }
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
                    self.output.note(&format!("value on node {node}"));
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

    /// Returns the ID and the settings of the responding node.
    pub(crate) async fn settings_of_node(&self) -> Result<(u64, Vec<SettingView>), Failure> {
        let listed = self.admin().list_settings(ListSettingsRequest {}).await;
        let listed = listed.map_err(|error| error.read("list settings"))?;
        Ok((listed.node_id, listed.settings.iter().map(SettingView::of).collect()))
    }

    /// Warns about duration settings that were given with the unit `M`.
    async fn warn_about_months(&self, assigned: &[Setting]) {
        for Setting { name, value } in assigned {
            let Some(warning) = duration::months_warning(value) else { continue };
            // `30M` is also a valid size. The setting's default shows which of the two it takes.
            let (_, settings) = self.settings_of_node().await.unwrap_or_default();
            let setting = settings.iter().find(|setting| setting.name == name.replace('-', "_"));
            if setting.is_some_and(|setting| setting.default != "0" && duration::parse(&setting.default).is_ok()) {
                self.output.alert(&format!("warning: {warning}"));
            }
        }
    }

    async fn update_settings(&self, request: UpdateSettingsRequest, trial: DryRun) -> Result<(), Failure> {
        let admin = self.placement(trial).await?;
        // A user may be allowed to change settings but not to list them.
        let (_, earlier) = self.settings_of_node().await.unwrap_or_default();
        let changed = self.submit_change(trial, "change settings", admin.update_settings(request.clone())).await?;
        self.warn_about_months(&request.set).await;
        let changes: Vec<_> = changed.changes.iter().map(SettingChangeView::of).collect();
        self.output.show(json!({ "dry_run": trial.dry_run, "changes": changes }), |_| {
            let nothing = trial.dry_run.then(|| "nothing was changed".to_owned());
            describe_changes(&request, &changes, &earlier).into_iter().chain(nothing).collect::<Vec<_>>().join("\n")
        })
    }
}

/// Returns one result line for each setting in the request. Without an override, a change has only the value of the
/// node that leads the catalog, and other nodes may have been started with other values.
fn describe_changes(
    request: &UpdateSettingsRequest,
    changes: &[SettingChangeView],
    earlier: &[SettingView],
) -> Vec<String> {
    let line = |name: &str, value: Option<&str>| {
        let name = name.replace('-', "_");
        let had_override = earlier.iter().any(|setting| setting.name == name && setting.origin == "cluster");
        let change = changes.iter().find(|change| change.name == name);
        match (change.map(|change| (shown(&change.before), shown(&change.after))), value) {
            (Some((before, after)), Some(_)) if had_override => format!("{name}: {before} -> {after}"),
            (Some((before, after)), Some(_)) => {
                format!(
                    "{name}: {before} -> {after} on the catalog's leader; all nodes use {after} instead of their own values"
                )
            }
            (Some((before, after)), None) => {
                format!("{name}: {before} -> each node's own value ({after} on the catalog's leader)")
            }
            (None, Some(value)) => format!("{name} is {} already", shown(value)),
            (None, None) => format!("{name} has no cluster-wide override"),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_of_one_node_is_not_shown_as_that_of_the_cluster() {
        let changes = [SettingChangeView { name: "log".into(), before: "info".into(), after: "warn".into() }];
        let reset = UpdateSettingsRequest { set: Vec::new(), reset: vec!["log".into()] };
        let lines = describe_changes(&reset, &changes, &[]);
        assert_eq!(lines, ["log: info -> each node's own value (warn on the catalog's leader)"]);
        let set = UpdateSettingsRequest {
            set: vec![Setting { name: "log".into(), value: "warn".into() }],
            reset: Vec::new(),
        };
        assert!(describe_changes(&set, &changes, &[])[0].starts_with("log: info -> warn on the catalog's leader;"));
    }
}
