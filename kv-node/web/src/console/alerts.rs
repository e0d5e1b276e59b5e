//! The console's Alerts page: the findings of `kvctl doctor`, when each was first seen, and the state of the
//! alert webhook.

use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::admin::v1::GetAlertWebhookRequest;
use kv_view::doctor::{Finding, Severity};
use kv_view::human;
use kv_view::text::shorten;
use kv_view::webhook::WebhookView;
use maud::{Html, html};

use super::PageResult;
use super::context::PageContext;
use super::form::{Form, button};
use super::parts::{Tone, ago, card, command, empty, facts, known, node_link, state};
use crate::summary::Summary;

const FINDINGS_MAX: usize = 20;
/// A finding may name hundreds of nodes, and a command for each.
const WHAT_CHARS_MAX: usize = 600;
const HELP_MAX: usize = 4;

pub(super) async fn page(context: &PageContext) -> PageResult {
    let summary = context.summary()?;
    let seen = format!(
        "{} and {}",
        human::count(summary.members().count(), "node"),
        human::count(summary.facts.shards.len(), "shard")
    );
    let webhook = if context.may(Verb::Manage) {
        Some(webhook(&WebhookView::of(&context.call.ask(GetAlertWebhookRequest {}).await?)))
    } else {
        None
    };
    Ok(html! {
        @if summary.findings.is_empty() { section.card { (empty(state(Tone::Good, format!("No problems found in {seen}.")))) } }
        @for one in summary.findings.iter().take(FINDINGS_MAX) { (finding(one, summary, HELP_MAX)) }
        @if summary.findings.len() > FINDINGS_MAX {
            p.dim { (summary.findings.len() - FINDINGS_MAX) " more of equal or lower severity: " code { "kvctl doctor" } " lists all." }
        }
        p.dim { "Only " code { "kvctl doctor" } " also checks the values of Redis databases and encrypted tenants." }
        @if let Some(webhook) = webhook { (webhook) }
    })
}

/// Renders the state of the webhook, without any part of its URL.
fn webhook(view: &WebhookView) -> Html {
    if view.origin.is_none() {
        let help = html! { div.padded {
            p.dim { "No webhook is set. The cluster can send each problem to a receiver of Alertmanager's format:" }
            (command("kvctl webhook set URL"))
        } };
        return card("Webhook", html! {}, help);
    }
    let delivery = match &view.failure {
        Some(failure) => state(Tone::Bad, failure),
        None => state(Tone::Good, "no failure"),
    };
    let about = facts(&[
        ("Delivery", delivery),
        ("Sending node", known(view.sender.map(node_link))),
        ("Firing", html! { (view.alerts.iter().filter(|alert| alert.status == "firing").count()) }),
        ("Not delivered", html! { (view.alerts.iter().filter(|alert| !alert.delivered).count()) }),
    ]);
    card("Webhook", button("Send a test", "webhook/test", ""), about)
}

pub(super) fn form(verb: &str) -> Option<Form> {
    let effect = "The receiver will get an alert named test, and its resolution.";
    (verb == "test").then(|| Form::new("Send a test alert", "POST /v1/webhook/test", effect))
}

/// Renders a finding with at most `commands` suggested commands.
pub(super) fn finding(finding: &Finding, summary: &Summary, commands: usize) -> Html {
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
