//! The frame around every console page (navigation and health badge), and the login form that replaces it for
//! unauthenticated users.

use axum::http::StatusCode;
use kv_view::doctor::Severity;
use kv_view::human::count;
use maud::{DOCTYPE, Html, html};

use super::PageResult;
use super::context::PageContext;
use super::parts::{Tone, refusal, state};
use crate::summary::Summary;

const PAGES: [(&str, &[(&str, &str)]); 4] = [
    (
        "Cluster",
        &[
            ("overview", "Overview"),
            ("alerts", "Alerts"),
            ("events", "Events"),
            ("map", "Map"),
            ("nodes", "Nodes"),
            ("shards", "Shards"),
            ("capacity", "Capacity"),
            ("disk", "Disk usage"),
        ],
    ),
    ("Data", &[("keys", "Keys"), ("keyspaces", "Keyspaces"), ("slow", "Slow requests"), ("backups", "Backups")]),
    ("Coordination", &[("locks", "Locks"), ("leases", "Leases"), ("consumers", "Consumers")]),
    (
        "Administration",
        &[("settings", "Settings"), ("users", "Users and tenants"), ("audit", "Audit log"), ("api", "REST API")],
    ),
];

pub(super) fn page(name: &str, context: &PageContext, shown: PageResult) -> Html {
    let title = PAGES
        .iter()
        .flat_map(|(_, pages)| *pages)
        .find(|(own, _)| *own == name)
        .map_or("Not found", |(_, title)| title);
    let status = shown.as_ref().err().map(|problem| problem.status());
    // Pages that scan keys, files or the audit log never refresh automatically.
    let is_live = !matches!(name, "keys" | "locks" | "leases" | "consumers" | "audit" | "disk" | "api")
        && status.is_none_or(|status| status.is_server_error());
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · kv" }
                link rel="icon" href=(context.link("console/icon.svg"));
                link rel="stylesheet" href=(context.link("console/console.css"));
                script type="module" src=(context.link("console/console.js")) {}
            }
            body {
                div #page data-live[is_live] {
                    @if status == Some(StatusCode::UNAUTHORIZED) { (login(context)) } @else {
                        a.skip href="#main" { "Skip to content" }
                        (navigation(name, context))
                        main #main tabindex="-1" {
                            header { h1 { (title) } @if let (Ok(summary), true) = (context.summary(), is_live) { (health(summary, context)) } }
                            (shown.unwrap_or_else(|problem| refusal(&problem)))
                        }
                    }
                }
                dialog aria-labelledby="change" {}
                p #stale role="alert" hidden {}
                p #toast role="status" hidden {}
            }
        }
    }
}

fn brand(context: &PageContext) -> Html {
    html! { img src=(context.link("console/icon.svg")) alt="" width="22" height="22"; b { "kv" } }
}

fn navigation(name: &str, context: &PageContext) -> Html {
    html! {
        aside {
            div.brand {
                (brand(context))
                @if let Ok(Summary { cluster_id, .. }) = context.summary() {
                    code title={ "Cluster " (cluster_id) } { (cluster_id.get(..8).unwrap_or(cluster_id)) }
                }
            }
            nav { @for (group, pages) in PAGES {
                span { (group) }
                @for (own, title) in pages { a href={ (context.link("console/")) (own) } aria-current=[(*own == name).then_some("page")] { (title) } }
            } }
            footer {
                @if context.summary().is_ok() { button.quiet data-download="/console/bundle.json" { "Support bundle" } }
                @if let Some(user) = context.caller().ok().filter(|caller| caller.kind == "user") {
                    button.quiet data-logout { "Log out " (user.name) }
                }
                button.quiet data-theme { "Toggle theme" }
            }
        }
    }
}

fn health(summary: &Summary, context: &PageContext) -> Html {
    let problems = summary.findings.iter().filter(|finding| finding.severity < Severity::Note).count();
    let said = match summary.findings.first().map(|worst| worst.severity) {
        Some(Severity::Critical) => state(Tone::Bad, count(problems, "problem")),
        Some(Severity::Warning) => state(Tone::Warn, count(problems, "warning")),
        Some(Severity::Note) | None => state(Tone::Good, "Healthy"),
    };
    html! { a.health href=(context.link("console/alerts")) { (said) } }
}

fn login(context: &PageContext) -> Html {
    html! {
        main.login { form.card method="post" data-login {
            div.brand { (brand(context)) }
            h1 { "Log in" }
            label { span { "User" } input name="user" autocomplete="username" autofocus; }
            label { span { "Password" } input name="password" type="password" autocomplete="current-password" required; }
            p.dim { "To use an API key or a token, enter it as the password and leave the user empty." }
            p.notice role="alert" hidden {}
            button.primary { "Log in" }
        } }
    }
}
