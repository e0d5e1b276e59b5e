//! The console's Overview page: the most severe finding, cluster totals, request charts and the least healthy nodes.

use kv_proto::pb::admin::v1::GetActivityRequest;
use kv_view::activity::{ActivityView, PointView};
use kv_view::doctor::Severity;
use kv_view::human;
use kv_view::shards::leader_of;
use maud::{Markup, html};

use super::PageResult;
use super::context::PageContext;
use super::parts::{Tone, card, facts, known};
use super::{alerts, chart, nodes, shards};
use crate::summary::Summary;

const WINDOWS: [(u32, &str); 3] = [(600, "10 min"), (3600, "1 hour"), (86_400, "1 day")];

pub(super) async fn page(context: &PageContext) -> PageResult {
    let summary = context.summary()?;
    let window_seconds = context.text("window").parse().unwrap_or(600);
    let activity =
        ActivityView::of(&context.call.ask(GetActivityRequest { window_seconds, ..Default::default() }).await?);
    let windows = html! { div.tabs { @for (seconds, name) in WINDOWS {
        a href={ "?window=" (seconds) } aria-current=[(seconds == window_seconds).then_some("true")] { (name) }
    } } };
    let worst = nodes::table(nodes::rows(summary).into_iter().take(5)).render(context, "");
    Ok(html! {
        div { @if let Some(worst) = summary.findings.first().filter(|worst| worst.severity < Severity::Note) {
            (alerts::finding(worst, summary, 1))
        } }
        (totals(summary))
        (card("Requests", windows, charts(&activity)))
        (card("Nodes", html! { a href="nodes" { "All " (summary.members().count()) } }, worst))
    })
}

fn totals(summary: &Summary) -> Markup {
    let all = &summary.facts.shards;
    let answering = || summary.members().filter_map(|listing| listing.status.as_ref());
    let serving = all.iter().filter(|listing| shards::condition(listing).0 != Tone::Bad).count();
    let data = all.iter().filter_map(leader_of).map(|leader| leader.data_bytes).sum();
    let of =
        |some: usize, all: usize| html! { (human::grouped(some as u64)) small { " of " (human::grouped(all as u64)) } };
    let fullest = answering().min_by_key(|status| status.disk_free_bytes);
    html! { section.card.totals { (facts(&[
        ("Nodes that answer", of(answering().count(), summary.members().count())),
        ("Available shards", of(serving, all.len())),
        ("Data on disk, one copy", html! { (human::size(data)) }),
        ("Lowest free disk space", known(fullest.map(|node| html! { (human::size(node.disk_free_bytes)) small { " on node " (node.node_id) } }))),
    ])) } }
}

fn charts(activity: &ActivityView) -> Markup {
    let step = f64::from(activity.step_seconds.max(1));
    let rate = |count: fn(&PointView) -> u64| activity.points.iter().map(|point| count(point) as f64 / step).collect();
    let served = [("reads", rate(|point| point.reads)), ("writes", rate(|point| point.writes))];
    let p99 = [("slowest node", activity.points.iter().map(|point| point.p99_us as f64 / 1000.0).collect())];
    html! { div.charts {
        (chart::lines("Requests per second", activity, &served, human::rate))
        (chart::lines("Latency, 99th percentile", activity, &p99, |millis| human::micros(human::whole(millis * 1000.0))))
        (chart::lines("Failures per second", activity, &[("attempts", rate(|point| point.failures))], human::rate))
    } }
}
