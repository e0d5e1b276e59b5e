//! Renders the console's charts as SVG that stretches to any width. Labels are HTML text outside the SVG.

use std::fmt::Write as _;

use kv_view::activity::ActivityView;
use kv_view::human;
use maud::{Markup, html};

/// The number of shades in a heat map, excluding the empty cell.
const SHADES: u64 = 5;

/// Rounds the axis maximum up to 2, 4, 6, 8, 10, 20 and so on, so that its midpoint is also a round number.
fn ceiling(highest: f64) -> f64 {
    let step = 2.0 * 10_f64.powf(highest.max(1.0).log10().floor());
    (highest / step).ceil().max(1.0) * step
}

fn times(activity: &ActivityView) -> Markup {
    let minutes = activity.step_seconds as usize * activity.points.len() / 60;
    let ago =
        |minutes: usize| if minutes > 90 { format!("{} h ago", minutes / 60) } else { format!("{minutes} min ago") };
    html! { div.x { span { (ago(minutes)) } span { (ago(minutes / 2)) } span { "now" } } }
}

/// Renders a line chart with one or two series. The second is dashed.
pub(super) fn lines(
    title: &str,
    activity: &ActivityView,
    series: &[(&str, Vec<f64>)],
    show: fn(f64) -> String,
) -> Markup {
    let highest = series.iter().flat_map(|(_, values)| values).copied().fold(0.0, f64::max);
    let top = ceiling(highest);
    let end = activity.points.len().saturating_sub(1);
    let points = |values: &[f64]| {
        values
            .iter()
            .enumerate()
            .map(|(x, value)| format!("{x},{:.1} ", 100.0 - 100.0 * value / top))
            .collect::<String>()
    };
    html! {
        figure.chart {
            figcaption {
                h3 { (title) }
                @for (name, values) in series { span { b { (show(values.last().copied().unwrap_or(0.0))) } " " i { (name) } } }
            }
            div.y { span { (show(top)) } span { (show(top / 2.0)) } span { "0" } }
            svg viewBox={ "0 0 " (end) " 100" } preserveAspectRatio="none" role="img" aria-label={ (title) ": at most " (show(highest)) } {
                path d={ "M0 0H" (end) "M0 50H" (end) "M0 100H" (end) } {}
                @for (_, values) in series { g {
                    polygon points={ "0,100 " (points(values)) (end) ",100" } {}
                    polyline points=(points(values)) {}
                } }
            }
            (times(activity))
        }
    }
}

/// Renders a heat map with one row per part of the keyspace. Darker cells had more requests.
pub(super) fn heat(activity: &ActivityView) -> Markup {
    let counts = || activity.heat.iter().flat_map(|row| &row.requests);
    let highest = counts().copied().max().unwrap_or(0).max(1);
    let all = counts().map(|count| *count as f64).sum::<f64>();
    let cells = |requests: &[u64], shade| {
        let own =
            requests.iter().enumerate().filter(|(_, count)| count.saturating_mul(SHADES).div_ceil(highest) == shade);
        own.fold(String::new(), |mut path, (x, _)| {
            let _ = write!(path, "M{x} .5h.9");
            path
        })
    };
    html! {
        div.heat {
            @for row in &activity.heat {
                span { (row.part) }
                svg viewBox={ "0 0 " (row.requests.len()) " 1" } preserveAspectRatio="none" aria-hidden="true" {
                    @for shade in 1..=SHADES { path d=(cells(&row.requests, shade)) opacity=(shade as f64 / SHADES as f64) {} }
                }
                span { (human::percent(row.requests.iter().map(|count| *count as f64).sum::<f64>() / all)) }
            }
            (times(activity))
        }
        footer { "The hottest cell represents about " (human::rate(highest as f64 / f64::from(activity.step_seconds))) " requests per second." }
    }
}
