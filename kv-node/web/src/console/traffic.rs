//! The console's cards of charts: requests for the cluster, by node or for one node, and the nodes' use of resources.
//!
//! Not here: drawing a chart (`chart`).

use std::cmp::Reverse;
use std::collections::BTreeSet;

use kv_proto::pb::admin::v1::GetActivityRequest;
use kv_view::activity::{ActivityView, NodeActivityView, PointView};
use kv_view::human;
use maud::{Html, html};

use super::PageResult;
use super::chart::{self, Line};
use super::context::{PageContext, ROW_BYTES};
use super::parts::{card, tabs};
use crate::problem::Problem;

const WINDOWS: [(&str, &str); 3] = [("600", "10 min"), ("3600", "1 hour"), ("86400", "1 day")];
/// The style sheet has a colour and a dash pattern for this many lines, and for a limit.
const LINES_MAX: usize = 5;
/// Two minutes at the finest resolution, so that the three labels of the time axis differ.
const POINTS_MIN: usize = 13;
const MIB: u32 = 1 << 20;
const GIB: u32 = 1 << 30;

/// The nodes that the charts show.
#[derive(Clone, Copy)]
pub(super) enum ChartScope {
    Cluster,
    EachNode,
    Node(u64),
}

/// Renders the card of requests, with `controls` in its header.
pub(super) async fn charts(context: &PageContext, scope: ChartScope, controls: Html) -> PageResult {
    Ok(requests(context, &activity(context).await?, scope, controls))
}

/// Renders the cards of requests and of resources, for one node or for each.
pub(super) async fn node_charts(context: &PageContext, node: Option<u64>) -> PageResult {
    let activity = activity(context).await?;
    let scope = node.map_or(ChartScope::EachNode, ChartScope::Node);
    let bytes = activity.nodes.len() * activity.points.len() * ROW_BYTES;
    let render = move |context: &PageContext| {
        html! { (requests(context, &activity, scope, html! {})) (card("Resources", html! {}, resources(&activity, node))) }
    };
    context.render(bytes, render).await
}

async fn activity(context: &PageContext) -> Result<ActivityView, Problem> {
    let window_seconds = context.text("window").parse().unwrap_or(0);
    let mut activity =
        ActivityView::of(&context.call.ask(GetActivityRequest { window_seconds, ..Default::default() }).await?);
    trim_start(&mut activity);
    Ok(activity)
}

fn requests(context: &PageContext, activity: &ActivityView, scope: ChartScope, controls: Html) -> Html {
    let content = match scope {
        ChartScope::Cluster => totals(activity, &activity.points, "slowest node"),
        ChartScope::EachNode => by_node(activity),
        ChartScope::Node(id) => {
            let points = activity.nodes.iter().find(|node| node.node == id).map(|node| node.points.as_slice());
            totals(activity, points.unwrap_or_default(), "all requests")
        }
    };
    card("Requests", html! { (controls) (tabs(context, "window", &WINDOWS)) }, content)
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

fn totals(activity: &ActivityView, points: &[PointView], latency_name: &str) -> Html {
    let rate = |name: &str, measure: Measure| line(name, points, measure, activity.step_seconds);
    render(
        activity,
        &[rate("reads", |point| point.reads), rate("writes", |point| point.writes)],
        &[line(latency_name, points, |point| point.p99_us, 1000)],
        &[rate("attempts", |point| point.failures)],
    )
}

/// Keeps the nodes with the highest peaks, as many as a chart can show.
fn highest(mut nodes: Vec<&NodeActivityView>, measure: Measure) -> Vec<&NodeActivityView> {
    nodes.sort_by_cached_key(|node| Reverse(node.points.iter().map(measure).max()));
    nodes.truncate(LINES_MAX);
    nodes.sort_by_key(|node| node.node);
    nodes
}

fn resources(activity: &ActivityView, only: Option<u64>) -> Html {
    let draw = |title: &str, measure: Measure, divisor: u32, show: fn(f64) -> String| {
        let nodes = activity.nodes.iter().filter(|node| only.is_none_or(|id| id == node.node)).collect();
        // A step without a sample has no resident memory.
        let value = |point: &PointView| (point.resident_bytes > 0).then(|| measure(point) as f64 / f64::from(divisor));
        let line = |node: &NodeActivityView| Line {
            name: format!("node {}", node.node),
            values: node.points.iter().map(value).collect(),
        };
        chart::lines(title, activity, &highest(nodes, measure).into_iter().map(line).collect::<Vec<_>>(), show)
    };
    let bytes = |title: &str, measure: Measure| {
        let (unit, show) = size_unit(activity.points.iter().map(measure).max().unwrap_or(0));
        draw(title, measure, unit, show)
    };
    html! { div.charts {
        (draw("CPU, percent of one core", |point| point.cpu_millicores, 10, |percent| format!("{percent:.0}%")))
        (bytes("Resident memory", |point| point.resident_bytes))
        (memory_by_class(activity, only))
        (bytes("Disk space used", |point| point.disk_used_bytes))
        (draw("Log sync time", |point| point.log_sync_us, 1000, |ms| human::micros(human::whole(ms * 1000.0))))
        (bytes("Compaction debt", |point| point.compaction_debt_bytes))
        (draw("Files in level 0", |point| point.level0_files, 1, |files| format!("{files:.0}")))
    } }
}

/// Returns the unit of a chart of sizes and the format of its labels. The axis is rounded in that unit.
fn size_unit(highest_bytes: u64) -> (u32, fn(f64) -> String) {
    if highest_bytes >= u64::from(GIB) {
        (GIB, |gib| human::size(human::whole(gib * f64::from(GIB))))
    } else {
        (MIB, |mib| human::size(human::whole(mib * f64::from(MIB))))
    }
}

/// Charts the memory account's limit and its classes with the highest peaks, for one node or for the highest of any node.
fn memory_by_class(activity: &ActivityView, only: Option<u64>) -> Html {
    let (title, points) = match only {
        None => ("Memory by class, highest node", activity.points.as_slice()),
        Some(id) => {
            let node = activity.nodes.iter().find(|node| node.node == id);
            ("Memory by class", node.map(|node| node.points.as_slice()).unwrap_or_default())
        }
    };
    let used = |point: &PointView, name: &str| {
        point.memory_classes.iter().find(|class| class.name == name).map_or(0, |class| class.used_bytes)
    };
    let samples = || points.iter().flat_map(|point| &point.memory_classes);
    let mut names = Vec::from_iter(samples().map(|class| class.name.as_str()).collect::<BTreeSet<_>>());
    names.sort_by_cached_key(|name| Reverse(points.iter().map(|point| used(point, name)).max()));
    names.truncate(LINES_MAX);
    names.sort_unstable();
    if names.is_empty() {
        names.push("all classes");
    }
    let limits = || points.iter().map(|point| point.memory_account_limit_bytes);
    let (unit, show) = size_unit(samples().map(|class| class.used_bytes).chain(limits()).max().unwrap_or(0));
    let line = |name: &str| {
        let value = |point: &PointView| (point.resident_bytes > 0).then(|| used(point, name) as f64 / f64::from(unit));
        Line { name: name.replace('_', " "), values: points.iter().map(value).collect() }
    };
    let values = limits().map(|bytes| (bytes > 0).then(|| bytes as f64 / f64::from(unit))).collect();
    let limit = Line { name: "limit".to_owned(), values };
    chart::lines(title, activity, &names.into_iter().map(line).chain([limit]).collect::<Vec<_>>(), show)
}

fn by_node(activity: &ActivityView) -> Html {
    let lines = |measure: Measure, divisor: u32| -> Vec<Line> {
        let nodes = highest(activity.nodes.iter().collect(), measure);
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

fn render(activity: &ActivityView, requests: &[Line], latency_ms: &[Line], failures: &[Line]) -> Html {
    html! { div.charts {
        (chart::lines("Requests per second", activity, requests, human::rate))
        (chart::lines("Latency, 99th percentile", activity, latency_ms, |ms| human::micros(human::whole(ms * 1000.0))))
        (chart::lines("Failures per second", activity, failures, human::rate))
    } }
}
