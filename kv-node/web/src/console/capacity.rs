//! The console's Capacity page: the report of `kvctl capacity`.

use kv_view::capacity::{CapacityFigure, CapacityScenario, CapacityView, LoadFactor, Pressure};
use maud::{Html, html};

use super::PageResult;
use super::context::PageContext;
use super::parts::{Tone, card, facts, share, state};
use super::table::Table;
use crate::problem::invalid;

pub(super) async fn page(context: &PageContext) -> PageResult {
    let summary = context.summary()?;
    let times = match context.text("times") {
        "" => LoadFactor::default(),
        text => text.parse::<LoadFactor>().map_err(|why| invalid("times", why))?,
    };
    let view = summary.capacity(&context.call, times).await?;
    let notes =
        Table::new("notes", &view.notes).text("Note", |note| note.kind).prose("Effect", |note| note.what.clone());
    let basis = Table::new("basis", &view.basis)
        .text("Resource", |basis| basis.resource.name())
        .text("Window", |basis| basis.window)
        .prose("Source", |basis| basis.source.clone());
    Ok(html! {
        (sizing(&view))
        div.scenarios { @for (name, title, one) in view.scenarios() {
            (card(title, html! { span.dim { @if name == "now" { "measured" } @else { "computed" } } }, scenario(name, one, context)))
        } }
        @if !view.notes.is_empty() { (card("Limits of this report", html! {}, notes.render(context, ""))) }
        (card("Basis", html! {}, basis.render(context, "")))
    })
}

fn sizing(view: &CapacityView) -> Html {
    let sizing = &view.sizing;
    let form = html! { form.bar.factor {
        input type="number" name="times" value=(view.times) min="1" max="1000" step="any" required aria-label="Times the load";
        span.dim aria-hidden="true" { "times the load" }
        button.primary { "Plan" }
    } };
    let counts: Vec<_> = sizing.counts().map(|(title, count)| (title, html! { (count.to_string()) })).collect();
    let content = html! {
        div.padded #sizing { p { b { (sizing.summary) } } p.dim { (sizing.assumptions) } }
        (facts(&counts))
    };
    card("Nodes for more load", form, content)
}

fn scenario(name: &'static str, scenario: &CapacityScenario, context: &PageContext) -> Html {
    let table = Table::new(name, &scenario.figures)
        .text("Resource", |figure| figure.resource.name())
        .text("State", |figure| state(tone(figure), figure.state.name()))
        .right("Headroom", |figure| share(figure.headroom.max(0.0)))
        .text("Use where fullest", |figure| html! { (figure.usage()) p.dim { (figure.location()) } });
    html! {
        @if let Some(outage) = &scenario.outage { div.padded { p.notice { (state(Tone::Bad, "Outage")) " " (outage) } } }
        (table.render(context, "No node is left."))
    }
}

fn tone(figure: &CapacityFigure) -> Tone {
    match figure.state {
        Pressure::Ok => Tone::Good,
        Pressure::Tight => Tone::Warn,
        Pressure::Exceeded => Tone::Bad,
    }
}
