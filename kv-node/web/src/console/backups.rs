//! The console's Backups page: backup schedules, their status, and restore commands.

use kv_proto::pb::access::v1::Verb;
use kv_view::encryption::EncryptionView;
use kv_view::human;
use kv_view::restore_needs::{INTRODUCTION, RestoreNeeds};
use kv_view::schedules::ScheduleView;
use maud::{Markup, html};

use super::PageResult;
use super::context::PageContext;
use super::form::{Form, button, chosen};
use super::parts::{Tone, ago, card, command, seconds, state};
use super::table::Table;
use crate::url;

const DAY: u64 = 86_400;

fn status(schedule: &ScheduleView) -> Markup {
    match [&schedule.failure, &schedule.archive_failure].into_iter().find(|why| !why.is_empty()) {
        Some(why) => html! { (state(Tone::Bad, "failing")) p { (why) } },
        None if !schedule.warning.is_empty() => html! { (state(Tone::Warn, "incomplete")) p { (schedule.warning) } },
        None if schedule.last_backup_ms == 0 => state(Tone::Calm, "none yet"),
        None => state(Tone::Good, "healthy"),
    }
}

/// Renders the parts between backticks as code.
fn with_code(text: &str) -> Markup {
    html! { @for (index, part) in text.split('`').enumerate() { @if index % 2 == 1 { code { (part) } } @else { (part) } } }
}

pub(super) fn page(context: &PageContext) -> PageResult {
    let summary = context.summary()?;
    let facts = &summary.facts;
    let all = &facts.schedules;
    let may = context.may(Verb::Manage);
    let now_ms = human::now_ms();
    let table = Table::new("schedules", all.iter().map(ScheduleView::of))
        .prose("Name and target", |one| html! { (one.name) p.dim { code { (one.target) } } })
        .prose("State", status)
        .right("Every", |one| seconds(one.every_seconds))
        .right("Retention", |one| seconds(one.keep_seconds))
        .right("Last", |one| ago(one.last_backup_ms))
        .right("Next", |one| {
            if one.next_backup_ms > now_ms {
                format!("in {}", human::age(one.next_backup_ms, now_ms))
            } else {
                "now".to_owned()
            }
        })
        .right("Archived", |one| ago(one.archived_ms))
        .buttons(may, |one| html! { (button("Run now", "schedule/run", &one.name)) (button("Delete", "schedule/delete", &one.name)) });
    let target =
        all.first().map_or_else(|| "TARGET".to_owned(), |one| format!("'{}'", one.target.replace('\'', r"'\''")));
    let needs =
        RestoreNeeds::of_cluster(EncryptionView::of(0, &facts.nodes).enabled, &facts.tenants, summary.feature_level)
            .items();
    let restore = html! { div.padded {
        p.dim { "kvctl reads backups directly from their target, and restores them into this cluster or another one." }
        @for verb in ["list", "restore"] { (command(&format!("kvctl backup {verb} {target}"))) }
        @if !needs.is_empty() { p { (INTRODUCTION) } ul { @for item in &needs { li { (with_code(item)) } } } }
    } };
    let new = html! { @if may { (button("New schedule", "schedule/new", "")) } };
    Ok(
        html! { (card("Schedules", new, table.render(context, "No backups are scheduled."))) (card("Restore", html! {}, restore)) },
    )
}

pub(super) fn form(verb: &str, context: &PageContext) -> Option<Form> {
    let name = context.text("id");
    let description = html! { "All keyspaces will be backed up to " (chosen("target")) " now, and then every " (chosen("every_seconds")) "." };
    let form = match verb {
        "new" => Form::new("New schedule", "POST /v1/backup-schedules", description)
            .required("Name", "name")
            .required("Target: s3://BUCKET/PREFIX, or a directory under backup_folder", "target")
            .choice("Every", "every_seconds", [(DAY, "day"), (3600, "hour"), (7 * DAY, "week")])
            .choice("Keep", "keep_seconds", [(0, "all backups"), (7 * DAY, "a week"), (30 * DAY, "30 days")]),
        "run" => Form::new(
            format!("Run schedule {name} now"),
            format!("POST /v1/backup-schedules/{}/runs", url::encode(name)),
            "The cluster will take one extra backup, and this page will show its result. The regular times stay the same.",
        ),
        "delete" => Form::new(
            format!("Delete schedule {name}"),
            format!("DELETE /v1/backup-schedules/{}", url::encode(name)),
            "No further backups will be taken. Existing backups are kept.",
        ),
        _ => return None,
    };
    Some(form.dry_run())
}
