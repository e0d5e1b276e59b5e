//! `kvctl capacity`: shows the cluster's headroom, and the nodes that it needs for more load.
//!
//! Not here: the model and its wording (kv-view's `capacity`).

use kv_proto::pb::admin::v1::{GetCatalogRequest, ListLoadsRequest};
use kv_view::capacity::{CapacityScenario, CapacityView, LoadFactor, Observations, Pressure, plan};
use kv_view::human;
use serde_json::json;

use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::layout::wrap;
use crate::io::output::{Grid, facts, toned};
use crate::io::style::{Style, Tone};

/// Arguments of `capacity`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct CapacityArgs {
    /// Plan for N times the present requests, data and connections, from 1 to 1000 [default: 2]
    #[arg(long, value_name = "N")]
    times: Option<LoadFactor>,
}

impl Context {
    /// Runs `capacity`.
    pub(crate) async fn capacity(&self, args: &CapacityArgs) -> Result<Exit, Failure> {
        let admin = self.admin();
        let catalog = admin.get_catalog(GetCatalogRequest {}).await.map_err(|error| error.read("show the capacity"))?;
        let keyspaces = catalog.catalog.unwrap_or_default().keyspaces;
        let (nodes, shards, loads) =
            tokio::join!(self.nodes(), self.shards("", 0), admin.list_loads(ListLoadsRequest::default()));
        let loads = loads.map_err(|error| error.read("list shard loads"))?.shards;
        let observations = Observations { nodes: &nodes?, shards: &shards?, keyspaces: &keyspaces, loads: &loads };
        let view = plan(observations, args.times.unwrap_or_default());
        self.output.show(json!(view), |style| report(&view, style))?;
        Ok(Exit::Ok)
    }
}

fn report(view: &CapacityView, style: Style) -> String {
    let section = |title: &str, body: String| format!("{}{}", paragraph(title, Tone::Strong, style), body.trim_end());
    let mut sections: Vec<String> =
        view.scenarios().map(|(_, title, one)| section(&title, scenario(one, style))).collect();
    let sizing = &view.sizing;
    let counts: Vec<_> = sizing.counts().map(|(title, count)| (title, count.to_string(), Tone::Plain)).collect();
    sections.push(section(&sizing.summary, facts(&counts, style) + &paragraph(&sizing.assumptions, Tone::Dim, style)));
    if !view.notes.is_empty() {
        let notes: Vec<_> = view.notes.iter().map(|note| (note.kind, note.what.clone(), Tone::Plain)).collect();
        sections.push(section("Notes", facts(&notes, style)));
    }
    let basis =
        view.basis.iter().map(|one| (one.resource.name(), format!("({}) {}", one.window, one.source), Tone::Dim));
    sections.push(section("Basis", facts(&basis.collect::<Vec<_>>(), style)));
    sections.join("\n\n")
}

fn paragraph(text: &str, tone: Tone, style: Style) -> String {
    style.paint(&wrap(text, style.width, 0).join("\n"), tone) + "\n"
}

fn scenario(scenario: &CapacityScenario, style: Style) -> String {
    let outage = scenario.outage.as_ref().map(|what| paragraph(what, Tone::Bad, style)).unwrap_or_default();
    if scenario.figures.is_empty() {
        return outage;
    }
    let mut grid = Grid::new(&["RESOURCE", ">HEADROOM", "USE", "FULLEST"]);
    for figure in &scenario.figures {
        let percent = human::percent(figure.headroom);
        let headroom = match figure.state {
            Pressure::Ok => toned(percent, Tone::Good),
            Pressure::Tight => toned(format!("{} {percent}", figure.state.name()), Tone::Warn),
            Pressure::Exceeded => toned(figure.state.name(), Tone::Bad),
        };
        grid.row(vec![figure.resource.name().into(), headroom, figure.usage().into(), figure.location().into()]);
    }
    outage + &grid.render(style)
}
