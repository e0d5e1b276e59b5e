//! The console's Alerts page: the findings of `kvctl doctor`, and when each was first seen.

use kv_view::doctor::{Finding, Severity};
use kv_view::human;
use kv_view::text::shorten;
use maud::{Markup, html};

use super::PageResult;
use super::context::PageContext;
use super::parts::{Tone, ago, command, empty, known, state};
use crate::summary::Summary;

const FINDINGS_MAX: usize = 20;
/// A finding may name hundreds of nodes, and a command for each.
const WHAT_CHARS_MAX: usize = 600;
const HELP_MAX: usize = 4;

pub(super) fn page(context: &PageContext) -> PageResult {
    let summary = context.summary()?;
    let seen = format!(
        "{} and {}",
        human::count(summary.members().count(), "node"),
        human::count(summary.facts.shards.len(), "shard")
    );
    Ok(html! {
        @if summary.findings.is_empty() { section.card { (empty(state(Tone::Good, format!("No problems found in {seen}.")))) } }
        @for one in summary.findings.iter().take(FINDINGS_MAX) { (finding(one, summary, HELP_MAX)) }
        @if summary.findings.len() > FINDINGS_MAX {
            p.dim { (summary.findings.len() - FINDINGS_MAX) " more of equal or lower severity: " code { "kvctl doctor" } " lists all." }
        }
    })
}

/// Renders a finding with at most `commands` suggested commands.
pub(super) fn finding(finding: &Finding, summary: &Summary, commands: usize) -> Markup {
    let tone = match finding.severity {
        Severity::Critical => Tone::Bad,
        Severity::Warning => Tone::Warn,
        Severity::Note => Tone::Calm,
    };
    html! {
        article.card.finding.(tone.class()) {
            header {
                (state(tone, finding.severity.name()))
                h2 { (shorten(&finding.subject, 60)) }
                span.beside.dim { span { (finding.problem) " · first seen " (known(summary.since_ms(finding).map(ago))) } }
            }
            p { (shorten(&finding.what, WHAT_CHARS_MAX)) }
            @for help in finding.help.iter().filter(|help| help.command.len() <= WHAT_CHARS_MAX).take(commands) {
                p.dim { (help.when) }
                (command(&help.command))
            }
        }
    }
}
