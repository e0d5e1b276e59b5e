//! Renders the console's charts as SVG that stretches to any width. Labels are HTML text outside the SVG.

use std::fmt::Write as _;

use kv_view::activity::ActivityView;
use kv_view::human;
use maud::{Html, html};

use super::parts::clock;

/// The number of shades in a heat map, excluding the empty cell.
const SHADES: u64 = 5;

/// Rounds the axis maximum up to 2, 4, 6, 8, 10, 20 and so on, so that its midpoint is also a round number.
fn ceiling(highest: f64) -> f64 {
    let step = 2.0 * 10_f64.powf(highest.max(1.0).log10().floor());
    (highest / step).ceil().max(1.0) * step
}

/// Renders the time axis. A point is drawn at the end of its step.
fn times(activity: &ActivityView) -> Html {
    let span_ms = u64::from(activity.step_seconds) * 1000 * activity.points.len().saturating_sub(1) as u64;
    html! { div.x { @for age_ms in [span_ms, span_ms / 2, 0] { (clock(activity.until_ms.saturating_sub(age_ms), "minute")) } } }
}

/// One line of a chart. A missing value leaves a gap.
pub(super) struct Line {
    pub(super) name: String,
    pub(super) values: Vec<Option<f64>>,
}

impl Line {
    fn path(&self, top: f64) -> String {
        let mut path = String::new();
        let mut command = 'M';
        for (x, value) in self.values.iter().enumerate() {
            if let Some(value) = value {
                // The empty segment draws a dot for a value between two gaps.
                let dot = if command == 'M' { "h0" } else { "" };
                let _ = write!(path, "{command}{x} {:.1}{dot}", 100.0 - 100.0 * value / top);
            }
            command = if value.is_some() { 'L' } else { 'M' };
        }
        path
    }
}

/// Renders a line chart. Its legend has the latest values, and all others for the script to show on hover.
pub(super) fn lines(title: &str, activity: &ActivityView, lines: &[Line], show: fn(f64) -> String) -> Html {
    let highest = lines.iter().flat_map(|line| &line.values).flatten().copied().fold(0.0, f64::max);
    let top = ceiling(highest);
    let end = activity.points.len().saturating_sub(1);
    let text = |value: Option<f64>| value.map_or_else(|| "–".to_owned(), show);
    html! {
        figure.chart tabindex="0" data-until=(activity.until_ms) data-step=(activity.step_seconds) {
            figcaption {
                h3 { (title) }
                @for line in lines {
                    span data-values=(line.values.iter().copied().map(text).collect::<Vec<_>>().join("|")) {
                        b { (text(line.values.last().copied().flatten())) } " " i { (line.name) }
                    }
                }
            }
            div.y { span { (show(top)) } span { (show(top / 2.0)) } span { "0" } }
            svg viewBox={ "0 0 " (end) " 100" } preserveAspectRatio="none" role="img" aria-label={ (title) ": at most " (show(highest)) } {
                path d={ "M0 0H" (end) "M0 50H" (end) "M0 100H" (end) } {}
                g { @for line in lines { path d=(line.path(top)) {} } }
            }
            (times(activity))
        }
    }
}

/// Renders a heat map with one row per part of the keyspace. Darker cells had more requests.
pub(super) fn heat(activity: &ActivityView) -> Html {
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
