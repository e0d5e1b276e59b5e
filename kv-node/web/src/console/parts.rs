//! Small HTML components shared by the console's pages.

use kv_view::human;
use kv_view::text::{abbreviate, abbreviate_one, show};
use maud::{Html, ToHtml, html};

use super::context::PageContext;
use crate::problem::Problem;

/// Keys, names and values in lists are shortened to this length.
pub(super) const CHARS_SHOWN: usize = 56;
/// With more keyspaces, a text field replaces the drop-down list.
const KEYSPACE_CHOICES_MAX: usize = 200;

/// The severity of a status badge, worst first. Each has its own colour and shape.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tone {
    Bad,
    Warn,
    Good,
    Calm,
}

impl Tone {
    pub(super) fn class(self) -> &'static str {
        match self {
            Self::Bad => "bad",
            Self::Warn => "warn",
            Self::Good => "good",
            Self::Calm => "calm",
        }
    }
}

pub(super) fn state(tone: Tone, word: impl ToHtml) -> Html {
    html! { span.state.(tone.class()) { (word) } }
}

pub(super) fn card(title: impl ToHtml, beside: Html, content: Html) -> Html {
    html! { section.card { header { h2 { (title) } div.beside { (beside) } } (content) } }
}

/// Renders the message of an empty state.
pub(super) fn empty(text: impl ToHtml) -> Html {
    html! { p.empty { (text) } }
}

/// Renders the text, or a dash if it is missing.
pub(super) fn known(text: Option<impl ToHtml>) -> Html {
    html! { @if let Some(text) = text { (text) } @else { span.dim { "–" } } }
}

/// Renders the keys of one list, shortened to the parts in which they differ. A shortened key has its whole text as a
/// tooltip.
pub(super) fn key_labels(keys: &[String], chars_max: usize) -> Vec<Html> {
    let label =
        |(key, short): (&String, String)| html! { @if *key == short { (key) } @else { abbr title=(key) { (short) } } };
    keys.iter().zip(abbreviate(keys, chars_max)).map(label).collect()
}

/// Shortens a key or a name that is shown alone.
pub(super) fn brief_name(name: &[u8]) -> String {
    abbreviate_one(&show(name), CHARS_SHOWN)
}

pub(super) fn seconds(seconds: u64) -> Html {
    known((seconds > 0).then(|| human::duration(std::time::Duration::from_secs(seconds))))
}

pub(super) fn ago(then_ms: u64) -> Html {
    let age_ms = human::now_ms().saturating_sub(then_ms);
    let words = if age_ms < 10_000 { "just now".to_owned() } else { format!("{} ago", human::micros(age_ms * 1000)) };
    known((then_ms > 0).then(|| html! { time title=(human::datetime(then_ms)) { (words) } }))
}

/// Renders a time in UTC, which the script converts to the browser's time zone. `format` is `minute` or `full`.
pub(super) fn clock(ms: u64, format: &str) -> Html {
    let utc = human::datetime(ms);
    html! { time datetime=(utc) title=(utc) data-format=(format) { (utc.get(11..16).unwrap_or_default()) " UTC" } }
}

/// Renders links that set a query parameter to one of several values. The first value is the default.
pub(super) fn tabs(context: &PageContext, name: &str, choices: &[(&str, &str)]) -> Html {
    let current = choices.iter().position(|(value, _)| *value == context.text(name)).unwrap_or(0);
    html! { div.tabs { @for (index, (value, label)) in choices.iter().copied().enumerate() {
        a href=(context.with(&[(name, value)])) aria-current=[(index == current).then_some("true")] { (label) }
    } } }
}

/// Renders a warning that a list lacks some of its rows.
pub(super) fn incomplete(why: impl ToHtml) -> Html {
    html! { p.notice.warn { (state(Tone::Warn, "Incomplete")) " " (why) } }
}

/// Renders a fraction as a bar and a percentage.
pub(super) fn share(part: f64) -> Html {
    let part = if part.is_finite() { part } else { 0.0 };
    html! { span.share { progress value=(format!("{part:.2}")) aria-hidden="true" {} (human::percent(part)) } }
}

pub(super) fn refresh() -> Html {
    html! { button data-refresh { "Refresh" } }
}

pub(super) fn command(line: &str) -> Html {
    html! { div.command { code { (line) } button.quiet type="button" data-copy { "Copy" } } }
}

pub(super) fn node_link(node: u64) -> Html {
    html! { a href={ "nodes?node=" (node) } { (node) } }
}

pub(super) fn shard_link(shard: u64) -> Html {
    html! { a href={ "shards?shard=" (shard) } { (shard) } }
}

pub(super) fn facts(facts: &[(&str, Html)]) -> Html {
    html! { dl.facts { @for (name, value) in facts { div { dt { (name) } dd { (value) } } } } }
}

pub(super) fn refusal(problem: &Problem) -> Html {
    html! { p.notice role="alert" { (state(Tone::Bad, problem.0.title)) " " (problem.0.detail) } }
}

/// Renders a search box that filters a table's rows.
pub(super) fn filter(context: &PageContext, hint: &str) -> Html {
    html! { form role="search" { input type="search" name="q" value=(context.text("q")) placeholder=(hint) aria-label=(hint); } }
}

/// Renders a drop-down list of the visible keyspaces, or a text field if there are none or too many.
pub(super) fn keyspace_choice(context: &PageContext) -> Html {
    html! {
        @if (1..=KEYSPACE_CHOICES_MAX).contains(&context.keyspaces().count()) {
            select name="keyspace" aria-label="Keyspace" {
                @for name in context.keyspaces() { option selected[name == context.keyspace()] { (name) } }
            }
        } @else {
            input name="keyspace" aria-label="Keyspace" value=(context.keyspace()) size="12";
        }
    }
}

/// Like [`keyspace_choice`], for a page that shows all keyspaces by default.
pub(super) fn keyspace_filter(context: &PageContext) -> Html {
    let selected = context.text("keyspace");
    html! {
        @if context.keyspaces().count() <= KEYSPACE_CHOICES_MAX && !context.has_unlisted_keyspaces() {
            select name="keyspace" aria-label="Keyspace" {
                option value="" { "All keyspaces" }
                @for name in context.keyspaces() { option selected[name == selected] { (name) } }
            }
        } @else {
            input name="keyspace" aria-label="Keyspace" value=(selected) placeholder="Keyspace" size="12";
        }
    }
}
