//! The console's card of request charts: for the cluster, by node, or for one node.
//!
//! Not here: drawing a chart (`chart`).

use std::cmp::Reverse;

use kv_proto::pb::admin::v1::GetActivityRequest;
use kv_view::activity::{ActivityView, NodeActivityView, PointView};
use kv_view::human;
use maud::{Markup, html};

use super::PageResult;
use super::chart::{self, Line};
use super::context::PageContext;
use super::parts::{card, tabs};

const WINDOWS: [(&str, &str); 3] = [("600", "10 min"), ("3600", "1 hour"), ("86400", "1 day")];
/// The style sheet has a colour and a dash pattern for this many lines.
const LINES_MAX: usize = 5;
/// Two minutes at the finest resolution, so that the three labels of the time axis differ.
const POINTS_MIN: usize = 13;

/// The nodes that the charts show.
#[derive(Clone, Copy)]
pub(super) enum ChartScope {
    Cluster,
    EachNode,
    Node(u64),
}

/// Renders the card, with `controls` in its header.
pub(super) async fn charts(context: &PageContext, scope: ChartScope, controls: Markup) -> PageResult {
    let window_seconds = context.text("window").parse().unwrap_or(0);
    let mut activity =
        ActivityView::of(&context.call.ask(GetActivityRequest { window_seconds, ..Default::default() }).await?);
    trim_start(&mut activity);
    let content = match scope {
        ChartScope::Cluster => totals(&activity, &activity.points, "slowest node"),
        ChartScope::EachNode => by_node(&activity),
        ChartScope::Node(id) => {
            let points = activity.nodes.iter().find(|node| node.node == id).map(|node| node.points.as_slice());
            totals(&activity, points.unwrap_or_default(), "all requests")
        }
    };
    Ok(card("Requests", html! { (controls) (tabs(context, "window", &WINDOWS)) }, content))
}

/// Drops the steps before the history begins, so that a new cluster's lines fill the charts.
fn trim_start(activity: &mut ActivityView) {
    let spare = activity.points.len().saturating_sub(POINTS_MIN);
    let empty = activity.points.iter().take(spare).take_while(|point| !point.recorded).count();
    for points in activity.nodes.iter_mut().map(|node| &mut node.points).chain([&mut activity.points]) {
        points.drain(..empty.min(points.len()));
    }
}

type Measure = fn(&PointView) -> u64;

fn line(name: &str, points: &[PointView], measure: Measure, divisor: u32) -> Line {
    let value = |point: &PointView| point.recorded.then(|| measure(point) as f64 / f64::from(divisor.max(1)));
    Line { name: name.to_owned(), values: points.iter().map(value).collect() }
}

fn totals(activity: &ActivityView, points: &[PointView], latency_name: &str) -> Markup {
    let rate = |name: &str, measure: Measure| line(name, points, measure, activity.step_seconds);
    render(
        activity,
        &[rate("reads", |point| point.reads), rate("writes", |point| point.writes)],
        &[line(latency_name, points, |point| point.p99_us, 1000)],
        &[rate("attempts", |point| point.failures)],
    )
}

fn by_node(activity: &ActivityView) -> Markup {
    let lines = |measure: Measure, divisor: u32| -> Vec<Line> {
        let mut nodes: Vec<&NodeActivityView> = activity.nodes.iter().collect();
        nodes.sort_by_cached_key(|node| Reverse(node.points.iter().map(measure).max()));
        nodes.truncate(LINES_MAX);
        nodes.sort_by_key(|node| node.node);
        nodes.iter().map(|node| line(&format!("node {}", node.node), &node.points, measure, divisor)).collect()
    };
    let requests = lines(|point| point.reads.saturating_add(point.writes), activity.step_seconds);
    let latency = lines(|point| point.p99_us, 1000);
    let failures = lines(|point| point.failures, activity.step_seconds);
    html! {
        (render(activity, &requests, &latency, &failures))
        @if activity.nodes.len() > LINES_MAX {
            footer { "Each chart shows the " (LINES_MAX) " nodes with the highest peaks. Every node has charts on its own page." }
        }
    }
}

fn render(activity: &ActivityView, requests: &[Line], latency_ms: &[Line], failures: &[Line]) -> Markup {
    html! { div.charts {
        (chart::lines("Requests per second", activity, requests, human::rate))
        (chart::lines("Latency, 99th percentile", activity, latency_ms, |ms| human::micros(human::whole(ms * 1000.0))))
        (chart::lines("Failures per second", activity, failures, human::rate))
    } }
}
