//! `kvctl advise`: prints the costly patterns among recent requests, each with its evidence and remedies.
//!
//! Not here: the rules (kv-view's `advise`); the health of the cluster itself (`doctor`).

use std::time::Duration;

use kv_proto::pb::admin::v1::GetQueryStatsRequest;
use kv_view::advise::{AdviceReport, AdviceView};
use kv_view::gather::Source as _;
use kv_view::human;
use kv_view::text::show;
use serde_json::json;

use crate::context::Context;
use crate::io::duration;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::layout::wrap;
use crate::io::style::{Style, Tone};

/// The findings of one rule that the text shows.
const SHOWN_PER_RULE: usize = 3;

/// Arguments of `advise`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct AdviseArgs {
    /// How far back to look, from 10s to 10m
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = duration::parse_timer)]
    window: Duration,
}

impl Context {
    /// Runs `advise`.
    pub(crate) async fn advise(&self, args: &AdviseArgs) -> Result<Exit, Failure> {
        let window_seconds = u32::try_from(args.window.as_secs().max(1)).unwrap_or(u32::MAX);
        let stats = self.admin().get_query_stats(GetQueryStatsRequest { window_seconds, only_own: false }).await;
        let stats = stats.map_err(|error| error.read("read the query statistics"))?;
        let source = self.admin_source();
        let report = AdviceReport::with_merges(&stats, source.balance()).await;
        self.output.show(json!(report), |style| render(&report, style))?;
        Ok(Exit::Ok)
    }
}

fn render(report: &AdviceReport, style: Style) -> String {
    let mut sections = Vec::new();
    for of_rule in report.advice.chunk_by(|left, right| left.rule == right.rule) {
        sections.extend(of_rule.iter().take(SHOWN_PER_RULE).map(|advice| section(advice, style)));
        if let Some(next) = of_rule.get(SHOWN_PER_RULE) {
            sections.push(format!("{}: {} more, which -o json lists", next.rule, of_rule.len() - SHOWN_PER_RULE));
        }
    }
    let verdict = match report.advice.len() {
        0 => style.paint("no advice", Tone::Good),
        number => style.paint(&human::count(number, "finding"), Tone::Warn),
    };
    let mut summary = vec![verdict, labelled("examined ", &report.examined, style)];
    summary.extend(report.gaps.iter().map(|gap| labelled("not examined: ", gap, style)));
    sections.push(summary.join("\n"));
    sections.join("\n\n")
}

fn section(advice: &AdviceView, style: Style) -> String {
    let last_seen = match advice.idle_seconds {
        0 => "just now".to_owned(),
        seconds => format!("{} ago", human::duration(Duration::from_secs(seconds.into()))),
    };
    let clients: Vec<_> = advice.clients.iter().map(|client| show(client.as_bytes())).collect();
    let mut lines = vec![
        format!("{} in keyspace {}, last seen {last_seen}", style.paint(&advice.rule, Tone::Warn), advice.keyspace),
        labelled("  evidence  ", &advice.what, style),
    ];
    lines.extend((!clients.is_empty()).then(|| labelled("  clients   ", &clients.join(", "), style)));
    lines.extend(advice.remedies.iter().map(|remedy| labelled("  remedy    ", remedy, style)));
    lines.join("\n")
}

/// Wraps text to the right of a label.
fn labelled(label: &str, text: &str, style: Style) -> String {
    let lines = wrap(text, style.width, label.len());
    style.paint(label, Tone::Dim) + &lines.join(&format!("\n{}", " ".repeat(label.len())))
}
